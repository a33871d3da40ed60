//! The limits of this crate, each with what happens when it is reached.

pub(crate) use pontoon_common::limits::*;

/// Parts of one batch that are proposed and not committed: each has up to `ENTRY_LEN_MAX` bytes.
pub const PARTS_IN_FLIGHT_MAX: usize = 2;
/// How long a linearizable read at a standby waits for the primary's read index, and to have applied it. Beyond: "STALE".
pub const READ_INDEX_WAIT_MAX: std::time::Duration = std::time::Duration::from_secs(2);
/// How long a node keeps its log for an archive that it hears nothing of: one that is filled once a day is late by an hour then.
/// Beyond: it is purged as if there was none.
pub const ARCHIVE_SILENCE_MAX: std::time::Duration = std::time::Duration::from_secs(25 * 3600);
/// Entries in one replication message, bytes; a single larger entry goes alone.
pub const APPEND_LEN: usize = 1024 * 1024;
/// TLS handshakes of peers and operators that run at once. Beyond: they wait in the listen backlog.
pub const PEER_HANDSHAKES_MAX: usize = 128;
/// gRPC connections of peers and operators. Beyond: closed after the handshake.
pub const PEER_CONNECTIONS_MAX: usize = 256;
/// The largest message between peers, bytes: an entry of `ENTRY_LEN_MAX` and its envelope.
pub const PEER_MESSAGE_LEN_MAX: usize = ENTRY_LEN_MAX + 8 * 1024 * 1024;
/// Bytes of entries that a follower has not yet acknowledged, for each follower. Beyond: sending waits.
pub const APPEND_INFLIGHT_BYTES: usize = 16 * 1024 * 1024;
/// Appends that a follower has not yet acknowledged, for each follower. Beyond: sending waits.
pub const APPEND_INFLIGHT: usize = 256;
/// Commits that wait to be applied at a node. Beyond: Raft answers nothing there until one is. Enough for the time in which a
/// snapshot of ten million keys is loaded.
pub const COMMITS_WAITING_MAX: u64 = 16 * 1024;
/// Bytes a second of a snapshot that is sent to another node, or of a base: what the disk and the cores have left is for clients.
pub const SNAPSHOT_RATE_MAX: f64 = 64.0 * 1024.0 * 1024.0;
/// The same of a snapshot while clients write.
pub const SNAPSHOT_RATE_BUSY: f64 = 32.0 * 1024.0 * 1024.0;
/// The same while that holds up their entries, and of a base while they write.
pub const SNAPSHOT_RATE_MIN: f64 = 8.0 * 1024.0 * 1024.0;
/// A base that would take longer at that rate goes faster: the log is archived every five minutes, and waits for it.
pub const BASE_TIME: std::time::Duration = std::time::Duration::from_secs(240);
/// Bytes a second of the log for a follower that is far behind, while clients write and that does not keep it from catching up.
pub const CATCH_UP_RATE: f64 = 12.0 * 1024.0 * 1024.0;
/// Bytes of it that are sent as one request.
pub const CATCH_UP_LEN: usize = 64 * 1024;
/// Bytes of a snapshot's file that its receiver leaves unsynced, at most.
pub const SNAPSHOT_SYNC_LEN: u64 = 512 * 1024;
/// Bytes of a snapshot's file that are sent as one message.
pub const SNAPSHOT_CHUNK_LEN: usize = 128 * 1024;
/// Messages of a snapshot that wait between disk and network at its sender.
pub const SNAPSHOT_QUEUE: usize = 8;
