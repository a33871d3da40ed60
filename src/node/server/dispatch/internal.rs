//! Dispatches the requests of other shards and of controllers, which `shards::requests` answers.
//! They are not commands, so no client, script or ACL rule can name them.
//!
//! Invariant: everything that a shard session sends ends here, so such a session runs no command.

use pontoon_engine::EngineState;
use pontoon_engine::command::Args;
use pontoon_engine::command::table::{self, Spec};
use pontoon_resp::ReplyBuffer;

use super::{DispatchResult, NOT_IN_MULTI, Request, Stop};
use super::{execute, paused_until, postpone_until, refuse};
use crate::{Server, Session, shards};

/// The command that the statistics and the slow log attribute these requests to.
fn accounted_as() -> &'static Spec {
    table::by_full_name(b"debug").expect("the command is declared")
}

/// Checks and runs a request for which [`shards::is_request`] holds.
#[cold]
pub(super) fn run(
    server: &Server,
    core: &mut EngineState,
    session: &mut Session,
    args: Args<'_>,
    out: &mut ReplyBuffer,
) -> DispatchResult {
    let spec = accounted_as();
    let mut request = Request {
        server,
        core,
        session,
        spec,
        args,
        proto: out.proto(),
    };
    match request.check_internal() {
        Ok(()) => execute(server, core, session, spec, args, out),
        Err(Stop::Refuse(error)) => refuse(server, session, None, out, &error),
        Err(Stop::Retry(result)) => result,
    }
}

impl Request<'_> {
    fn check_internal(&mut self) -> Result<(), Stop> {
        let flags = shards::flags_of(self.session, self.args, self.spec.flags)?;
        if self.session.multi.is_some() {
            return Err(NOT_IN_MULTI.into());
        }

        postpone_until(self.server.live.sleep_deadline())?;
        self.check_memory(flags, false)?;
        self.check_writable(flags)?;
        postpone_until(paused_until(self.core, flags))?;
        self.check_values(flags)
    }
}
