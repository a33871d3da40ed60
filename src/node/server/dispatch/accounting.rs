//! Decides which executions count as a client's command, where shards share the work of a request.
//!
//! Invariant: a request adds one call to the statistics of the whole service, and what shards send
//! each other for their own purposes appears in no statistics, log or MONITOR.

use pontoon_engine::command::Args;
use pontoon_engine::command::table::{Control, Routing, Spec};

use super::hooks::ShardHooks;
use crate::hooks::ShardMembership;
use crate::{Server, Session};

/// A router sends this before each part of a split request but the first. It is an empty request,
/// to which no release replies.
pub(crate) const FURTHER_PART: &[u8] = b"*0\r\n";

/// What an execution is of a client's request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Share {
    /// The whole request, or the part that stands for it.
    Call,
    /// Some further keys. They take time, and monitors see them.
    Keys,
    /// The same command as on shard 0. It only takes time.
    Duplicate,
    Internal,
}

impl Share {
    #[inline]
    pub(super) fn of(server: &Server, session: &Session, spec: &Spec, args: Args<'_>) -> Share {
        if session.client.operator && server.is_management(session, args) {
            return Share::Internal;
        }
        if !session.client.is_routed() {
            return Share::Call;
        }

        let is_first = || server.shard_number() == 0;
        match spec.routing {
            Routing::Split(_) if session.attempts.is_further_part => Share::Keys,
            _ if session.execution.is_nested => Share::Call,
            Routing::AllShards(_) if !is_first() => Share::Duplicate,
            Routing::AllShards(_) | Routing::Scan => Share::Call,
            _ if spec.has_keys() || spec.control == Control::Exec => Share::Call,
            // The client's own MULTI or CLIENT CACHING has run on its shard.
            _ => Share::Internal,
        }
    }
}
