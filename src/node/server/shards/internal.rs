//! Recognizes the requests that shards and controllers send beside commands. They are not in the
//! command table, so no client, script or ACL rule can name one.
//!
//! Invariant: everything that a shard session sends is an internal request, so such a session runs
//! no command.

use pontoon_engine::EngineState;
use pontoon_engine::command::{Args, table};
use pontoon_resp::ReplyBuffer;

use super::parts;
use super::steps::Step;
use crate::dispatch::{DispatchResult, NOT_IN_MULTI, REPLIED, Request, Stop, execute, refuse};
use crate::{Server, Session, shards};

/// The kinds of internal request.
#[derive(Clone, Copy)]
pub(crate) enum Internal {
    /// A router's step of a blocking command, or its change to the session.
    Step(Step),
    /// The UNWATCH with which a router starts each transaction. It is not the client's command, so
    /// the client's permissions do not apply.
    Unwatch,
    /// A request for this shard's part of a transaction across shards.
    Part,
    /// A request of another shard or of a controller, which `shards::requests` answers.
    Management,
}

impl Internal {
    #[inline]
    pub(crate) fn of(session: &Session, args: Args<'_>) -> Option<Internal> {
        if !session.client.is_internal() && !session.login.is_admin {
            None
        } else if let Some(step) = Step::of(session, args) {
            Some(Internal::Step(step))
        } else if args == [b"UNWATCH"] && session.client.is_routed() && session.multi.is_none() {
            Some(Internal::Unwatch)
        } else if shards::is_request(session, args) {
            Some(Internal::Management)
        } else {
            shards::participant::is_request(session, args).then_some(Internal::Part)
        }
    }

    #[inline(never)]
    pub(super) fn serve(
        self,
        server: &Server,
        core: &mut EngineState,
        session: &mut Session,
        args: Args<'_>,
        out: &mut ReplyBuffer,
    ) -> DispatchResult {
        match self {
            Internal::Step(step) => step.run(server, core, session, args, out),
            Internal::Unwatch => {
                session.unwatch();
                out.ok();
                REPLIED
            }
            Internal::Part => parts::serve(server, core, session, args, out),
            Internal::Management => serve_management(server, core, session, args, out),
        }
    }
}

fn serve_management(
    server: &Server,
    core: &mut EngineState,
    session: &mut Session,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> DispatchResult {
    // These requests borrow the declaration of DEBUG.
    let spec = table::by_full_name(b"debug").expect("the command is declared");
    let mut request = Request {
        server,
        core,
        session,
        spec,
        args,
        proto: out.proto(),
    };

    match request.check_management() {
        Ok(()) => execute(server, core, session, spec, args, out),
        Err(Stop::Refuse(error)) => refuse(server, session, None, out, &error),
        Err(Stop::Retry(result)) => result,
    }
}

impl Request<'_> {
    fn check_management(&mut self) -> Result<(), Stop> {
        let flags = shards::flags_of(self.session, self.args, self.spec.flags)?;
        if self.session.multi.is_some() {
            return Err(NOT_IN_MULTI.into());
        }

        if !shards::ignores_pause(self.session, self.args) {
            self.check_admission(flags, false)?;
        }
        self.await_cold_values(flags)
    }
}
