//! Saves most checks for a request that has the same command as the one before it, as the requests
//! of a pipeline usually do.
//!
//! Invariant: a command is remembered only within one hold of the engine's lock, and only if it is
//! a plain data command. Such a command changes neither the session, nor the users, the settings or
//! the node's role. A check that does not depend on the arguments or the data would pass again.

use pontoon_engine::command::table::Spec;
use pontoon_engine::command::{self, Args};
use pontoon_engine::ext::EngineStateExt;
use pontoon_engine::indexes;

use super::Request;

/// The command of the previous request, if that passed all checks and may be repeated.
#[derive(Default)]
pub(crate) struct LastCommand(Option<&'static Spec>);

impl LastCommand {
    /// Forgets the command, and returns it if `args` names it again.
    #[inline]
    pub(super) fn take_if_repeated(&mut self, args: Args<'_>) -> Option<&'static Spec> {
        let is_named = |spec: &&Spec| spec.full_name.as_bytes().eq_ignore_ascii_case(args[0]);
        self.0.take().filter(is_named)
    }

    /// Puts back the command that [`Self::take_if_repeated`] has returned, if the request is for
    /// another shard. Routing it changes nothing that the checks depend on.
    pub(super) fn keep(&mut self, repeated: Option<&'static Spec>) {
        self.0 = repeated;
    }

    /// Remembers the command of a request that is about to be executed.
    #[inline]
    pub(super) fn remember(&mut self, request: &Request<'_>) {
        let spec = request.spec;
        let is_plain = command::handler_of(spec).is_some()
            && spec.container.is_none()
            && spec.subcommands().is_empty();
        // The memory check also collects the invalidations of a client with CLIENT TRACKING.
        let is_simple = request.core.is_primary()
            && !request.session.tracking.on
            && !indexes::has_large_backlog(request.core);
        self.0 = (is_plain && is_simple).then_some(spec);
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
