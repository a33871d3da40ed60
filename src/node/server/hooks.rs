//! What the state of connections needs from features, and features from the connection's loop.
//!
//! [`crate::Server`] implements each trait in the layer that has the answer, so the calls are
//! static. `dispatch/hooks.rs` has the traits for the checks of a request.

use std::sync::Arc;

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite};

use pontoon_engine::EngineState;
use pontoon_net::shard_directory::Directory;
use pontoon_net::transport::Stream;

use crate::Session;
use crate::wait::Mark;

/// The place of this node among the service's shards. Implemented in `shards/hooks.rs`.
pub(crate) trait ShardMembership {
    /// Whether the service has several shards.
    fn has_shards(&self) -> bool;

    /// The number of this node's shard, which is 0 unless there are several.
    fn shard_number(&self) -> u16;

    /// The list of the shards, if there are several.
    fn shard_directory(&self) -> Option<Arc<Directory>>;

    /// Whether this node's shard holds the users and settings, and does not copy them.
    fn holds_rules(&self) -> bool;

    /// Sends the invalidation `message` of `client` to the shard of its `target`. Returns false if
    /// the target belongs to no other shard.
    fn redirect_to_shard(&self, client: u64, target: u64, message: &Bytes) -> bool;
}

/// The Redis replicas that a single server counts instead of standbys. Implemented in
/// `replicas/acks.rs`.
pub(crate) trait ReplicaAcks {
    /// Returns the end of the last committed write.
    fn last_write(&self) -> Mark;

    /// Counts the replicas that have the writes up to `mark`, in their AOF if `on_disk` is set.
    fn count_reached(&self, mark: Mark, on_disk: bool) -> usize;

    /// Counts the replicas that have acknowledged anything within min-replicas-max-lag.
    fn count_healthy(&self, core: &EngineState) -> usize;

    /// Asks the replicas to acknowledge now, unless they have been asked since `mark`. They would
    /// otherwise do so only once a second.
    fn request_acks(&self, core: &mut EngineState, mark: Mark);
}

/// The connection's loop, for the features that open sessions. Implemented in `conn.rs`.
pub(crate) trait ConnectionLoop {
    /// Serves a session on `stream` until that closes.
    fn run_session<S>(self: Arc<Self>, stream: S, session: Session) -> impl Future<Output = ()>
    where
        S: AsyncRead + AsyncWrite + Unpin;

    /// The same for a session whose forwarding node expects frames with the session's state.
    fn run_framed(self: Arc<Self>, stream: Stream, session: Session) -> impl Future<Output = ()>;
}
