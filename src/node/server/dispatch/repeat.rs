//! Saves most checks for a request that has the same command as the one before it, as the requests
//! of a pipeline usually do.
//!
//! Invariant: a command is remembered only within one hold of the engine's lock, and only if it is
//! a plain data command. Such a command changes neither the session, nor the users, the settings or
//! the node's role. A check that does not depend on the arguments or the data would pass again.

use pontoon_engine::command::table::{Flags, Spec};
use pontoon_engine::command::{self, Args};
use pontoon_engine::{EngineState, indexes};

use super::hooks::ShardHooks;
use super::{Action, Request, Stop};

/// The command of the previous request, if that passed all checks and may be repeated.
#[derive(Default)]
pub(crate) struct LastCommand {
    spec: Option<&'static Spec>,
    has_slot_rules: bool,
}

impl LastCommand {
    /// Returns the command if `args` names it again, and otherwise forgets it.
    #[inline]
    pub(super) fn repeated_by(
        &mut self,
        core: &EngineState,
        args: Args<'_>,
    ) -> Option<&'static Spec> {
        let is_named = self
            .spec?
            .full_name
            .as_bytes()
            .eq_ignore_ascii_case(args[0]);
        // The previous request may have left documents to index, for which a write must wait.
        if !is_named || indexes::has_large_backlog(core) {
            self.forget();
        }
        self.spec
    }

    #[inline]
    pub(super) fn forget(&mut self) {
        self.spec = None;
    }

    /// Remembers the command of a request that the primary is about to execute.
    #[inline]
    pub(super) fn remember(&mut self, request: &Request<'_>) {
        let spec = request.spec;
        let is_plain = command::handler_of(spec).is_some()
            && spec.container.is_none()
            && spec.subcommands().is_empty();
        // The memory check also collects the invalidations of a client with CLIENT TRACKING.
        self.spec = (is_plain && !request.session.tracking.on).then_some(spec);
        self.has_slot_rules = request.server.has_slot_rules(request);
    }

    /// Runs those steps of [`Request::check`] that depend on the arguments or the data.
    #[inline]
    pub(super) fn check_again(&self, request: &mut Request<'_>) -> Result<Action, Stop> {
        request.check_arity()?;
        request.check_acl()?;
        if self.has_slot_rules {
            request.server.check_slots(request)?;
        }

        let flags = request.spec.flags;
        if !flags.intersects(Flags::READONLY) {
            request.check_memory(flags, false)?;
        }
        request.await_cold_values(flags)?;
        request.await_locks()
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::{TestNode, line, run, send};

    #[test]
    fn a_repeated_command_is_still_checked() {
        run(async {
            let node = TestNode::new(false);
            node.lead(1, 1);
            let mut client = node.client();
            let mut other = node.client();
            send(&mut other, "ACL SETUSER app on nopass ~a* +@all\r\n").await;
            node.apply(2, &node.proposal().await);

            let pipeline = [
                ("GET b", "$-1"),
                ("AUTH app any", "+OK"),
                ("GET b", "-NOPERM"),
                ("GET a", "$-1"),
                ("get b", "-NOPERM"),
                ("GET a", "$-1"),
                ("GET", "-ERR wrong number"),
                ("OBJECT ENCODING a", "$-1"),
                ("object|encoding a a", "-ERR unknown command"),
                ("GET a", "$-1"),
                ("MULTI", "+OK"),
                ("GET a", "+QUEUED"),
                ("GET a", "+QUEUED"),
            ];
            let requests = pipeline.map(|(request, _)| format!("{request}\r\n"));
            send(&mut client, &requests.concat()).await;

            for (request, expected) in pipeline {
                let reply = line(&mut client).await;
                assert!(reply.starts_with(expected), "{request}: {reply}");
            }
        });
    }
}
