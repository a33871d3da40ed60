//! Limits on replication, peer connections and snapshot transfers, and what happens when they are
//! reached.

pub(crate) use pontoon_common::limits::*;

/// The maximum number of proposed but uncommitted log entries of one batch, each of up to
/// `ENTRY_LEN_MAX` bytes. At the limit, the proposer waits.
pub(crate) const PARTS_IN_FLIGHT_MAX: usize = 2;
/// How long a linearizable read on a standby waits to get and apply the primary's read index. After
/// that it fails with `STALE`.
pub(crate) const READ_INDEX_WAIT_MAX: std::time::Duration = std::time::Duration::from_secs(2);
/// How long a node retains its log for an archiver that has stopped reporting: an hour more than a
/// daily schedule. After that the log is purged as if there were no archive.
pub(crate) const ARCHIVER_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(25 * 3600);
/// The maximum bytes of entries in one replication message. A larger entry is sent on its own.
pub(crate) const APPEND_LEN: usize = 1024 * 1024;
/// The maximum number of concurrent TLS handshakes on the peer port. Further connections wait in
/// the listen backlog.
pub(crate) const PEER_HANDSHAKES_MAX: usize = 128;
/// The maximum number of gRPC connections and append links on the peer port. Further connections
/// are closed after the handshake.
pub(crate) const PEER_CONNECTIONS_MAX: usize = 256;
/// The largest message between peers, in bytes: an entry of `ENTRY_LEN_MAX` and its envelope.
pub const PEER_MESSAGE_LEN_MAX: usize = ENTRY_LEN_MAX + 8 * 1024 * 1024;
/// The maximum bytes of unacknowledged entries per follower. At the limit, sending waits.
pub(crate) const APPEND_INFLIGHT_BYTES: usize = 16 * 1024 * 1024;
/// The maximum number of unacknowledged appends per follower. At the limit, sending waits.
pub(crate) const APPEND_INFLIGHT: usize = 256;
/// The maximum number of commits that wait to be applied. At the limit, Raft on this node blocks
/// until one is applied. The limit is large enough to cover loading a snapshot of ten million keys.
pub(crate) const COMMITS_WAITING_MAX: u64 = 16 * 1024;
/// The initial transfer rate of a snapshot or a full backup while no client writes, in bytes per
/// second. Despite the name, the rate may then rise above it.
pub(crate) const SNAPSHOT_RATE_MAX: f64 = 64.0 * 1024.0 * 1024.0;
/// The initial rate of a snapshot while clients write, in bytes per second.
pub(crate) const SNAPSHOT_RATE_BUSY: f64 = 16.0 * 1024.0 * 1024.0;
/// The lowest transfer rate, in bytes per second. A snapshot falls back to it if it slows down
/// replication, and a full backup uses it while clients write.
pub(crate) const SNAPSHOT_RATE_MIN: f64 = 8.0 * 1024.0 * 1024.0;
/// The target for the maximum duration of a full backup. A backup that would take longer at
/// `SNAPSHOT_RATE_MIN` is sent faster, because log archiving runs every five minutes and waits for
/// the backup.
pub(crate) const FULL_BACKUP_TIME: std::time::Duration = std::time::Duration::from_secs(240);
/// The initial rate at which the log is sent to a follower that is far behind, in bytes per second.
/// The limit applies only while clients write and the follower's lag keeps shrinking.
pub(crate) const CATCH_UP_RATE: f64 = 12.0 * 1024.0 * 1024.0;
/// The maximum bytes of entries per request to a follower whose catch-up is rate-limited. A larger
/// entry is sent on its own.
pub(crate) const CATCH_UP_LEN: usize = 64 * 1024;
/// The maximum bytes of a snapshot file in one message.
pub(crate) const SNAPSHOT_CHUNK_LEN: usize = 256 * 1024;
/// The maximum number of snapshot messages that the sender queues between the disk and the network.
pub(crate) const SNAPSHOT_QUEUE: usize = 4;
