//! The limits that several crates share, each with what happens when it is reached. Every other
//! limit is in the `limits.rs` of the crate that enforces it.

/// The largest bulk string that a client may send or build, in bytes (Redis's proto-max-bulk-len).
/// A larger one fails with "ERR Protocol error: invalid bulk length" or "ERR string exceeds maximum
/// allowed size".
pub const BULK_LEN_MAX: usize = 512 * 1024 * 1024;
/// The maximum number of arguments of a command; Redis 7 accepts 2^31 - 1. More fail with "ERR
/// Protocol error: invalid multibulk length".
pub const ARGS_MAX: usize = 1024 * 1024;
/// The largest log entry, in bytes. A larger batch is split into parts.
pub const ENTRY_LEN_MAX: usize = 8 * 1024 * 1024;
/// The largest batch, in bytes. A command that exceeds it is rolled back and refused.
pub const BATCH_LEN_MAX: usize = 1024 * 1024 * 1024;
/// The maximum bytes of changes that the primary has executed but not yet proposed to Raft. Further
/// requests wait until the batch is proposed. Plans with less than 2 GiB of memory have a lower
/// limit; see `memory::pending_bytes_max`.
pub const TURN_LEN_MAX: usize = 64 * 1024 * 1024;
/// The highest value of `databases`, in the configuration or as a setting.
pub const DATABASES_MAX: u32 = 16384;
/// The memory usage that an empty node reports, in bytes. It is a fixed allowance for the node's
/// internal data structures and the first client's buffers.
pub const MEMORY_BASE: u64 = 512 << 10;
/// The maximum bytes of one reply, or of all replies of an EXEC. A reply that is a single string is
/// exempt. The limit is needed because MGET, for example, can repeat a key a million times. A
/// command that exceeds it fails and changes nothing.
pub const REPLY_LEN_MAX: usize = 256 * 1024 * 1024;
/// The maximum bytes of commands queued in one MULTI. A larger transaction is discarded with an
/// error.
pub const QUEUED_BYTES_MAX: usize = 512 * 1024 * 1024;
/// The timeout of a TLS handshake, in seconds.
pub const HANDSHAKE_SECONDS_MAX: u64 = 10;
/// Idle seconds before keepalive probes start on peer and gateway connections. The connection is
/// closed if they go unanswered for as long again.
pub const PEER_SILENCE_SECONDS: u64 = 60;
/// An HTTP connection is closed if it is idle this long, or takes this long to send a request's
/// headers.
pub const HTTP_IDLE_MAX: std::time::Duration = std::time::Duration::from_secs(75);
/// Number of connections reserved for administrators in addition to maxclients, so that a service
/// at its connection limit can still be inspected.
pub const CLIENTS_RESERVED: u64 = 32;
/// Number of file descriptors reserved for the log, the store, peers and certificates. When only
/// these are left, new clients wait in the listen backlog.
pub const FILES_RESERVED: u64 = 1024;
/// The longest inline command or protocol header line, in bytes. A longer one fails with "ERR
/// Protocol error: too big inline request", "… mbulk count string" or "… bulk count string".
pub const LINE_LEN_MAX: usize = 64 * 1024;
/// The largest request, in bytes (Redis's client-query-buffer-limit). A larger one fails with "ERR
/// Protocol error: too big request".
pub const REQUEST_LEN_MAX: usize = 1024 * 1024 * 1024;
/// The size of a log segment in bytes. A background thread fills segments with zeros in advance.
pub const LOG_SEGMENT_LEN: u32 = 32 * 1024 * 1024;
/// The maximum bytes of old log entries in one read from disk, unless a single entry is larger.
pub const LOG_READ_LEN: u32 = 1024 * 1024;
/// With fewer free bytes on disk than this, commands that add data are refused.
pub const LOG_SPACE_LOW: u64 = 512 * 1024 * 1024;
/// The default maximum size of the Raft log, in bytes. A quarter of the disk applies instead if
/// that is more. Above the limit, the node deletes old entries even if they are still needed: first
/// those not yet archived, then those that lagging nodes lack.
pub const LOG_CAP: u64 = 8 << 30;
/// The size of the ballast file in bytes. It reserves space so that deletes and the log can
/// continue on a full disk. With less than a quarter of this space left, all writes are refused and
/// a standby accepts no entries.
pub const LOG_BALLAST_LEN: u64 = 64 * 1024 * 1024;
/// Once this many bytes of rows are buffered, the store writes them to disk as a sorted run.
pub const STORE_WINDOW_BYTES: usize = 16 * 1024 * 1024;
/// The store's write buffer can grow to this many times its configured size. A checkpoint, a
/// shutdown and a request that needs the memory all wait until it is written.
pub const STORE_WINDOW_FACTOR_MAX: usize = 4;
/// Maximum bytes of rows that wait to be written to the store. Above this, the primary waits before
/// it proposes more batches (`Store::is_backlog_full`).
pub const STORE_BACKLOG_BYTES: usize = 48 * 1024 * 1024;
/// The maximum number of large files queued for gradual deletion (`delete_scheduler`). The store
/// also keeps up to this many files open, to delete them gradually once RocksDB unlinks them. Both
/// count toward `FILES_RESERVED`. Any further deleted file is freed in one step.
pub const REMAINS_MAX: usize = 160;

// A segment must hold several entries of the largest size, so that little space is wasted at its
// end.
const _: () = assert!(ENTRY_LEN_MAX * 4 <= LOG_SEGMENT_LEN as usize);

/// The maximum number of client connections that other nodes may forward to one node. Further ones
/// are closed after the handshake. The value equals Linux's default ceiling on open files, so that
/// maxclients is the effective limit.
pub const RELAYS_MAX: usize = 1024 * 1024;
/// A snapshot with more files than this is refused.
pub const SNAPSHOT_FILES_MAX: usize = 100_000;
/// The maximum number of members of a cluster, including learners.
pub const MEMBERS_MAX: usize = 64;
/// The maximum number of connections of a gateway process, unless its open file limit allows fewer.
/// Further ones are closed immediately.
pub const GATEWAY_CONNECTIONS_MAX: usize = 65_536;
/// The size in bytes at which a log file is rotated. One older file is kept.
pub const LOG_FILE_LEN_MAX: u64 = 16 * 1024 * 1024;
/// File descriptors that a gateway needs in addition to two per connection.
pub(crate) const GATEWAY_FILES_RESERVED: u64 = 128;
/// Maximum bytes of changes from a replication source (REPLICAOF) that are applied in one step. A
/// single larger transaction is still applied whole.
pub const FOLLOW_BATCH_LEN: usize = 1024 * 1024;
/// The stack size of a client thread in bytes, allocated as it is used. It is large because JSON
/// and script replies are processed recursively, up to `SCRIPT_REPLY_DEPTH_MAX` levels deep.
pub const THREAD_STACK_LEN: usize = 16 * 1024 * 1024;
/// The memory limit of the Lua VM, in bytes. A script that exceeds it fails with "not enough
/// memory".
pub const SCRIPT_MEMORY_MAX: usize = 256 * 1024 * 1024;
/// The longest script or library, in bytes. A longer one fails with "not enough memory".
pub const SCRIPT_CODE_MAX: usize = 16 * 1024 * 1024;
/// How long library code may run in one FUNCTION LOAD or RESTORE before it fails with "FUNCTION
/// LOAD timeout" (500 ms in Redis). The engine is locked while the code runs, so this limit plus
/// the heartbeat interval must be below any election timeout.
pub const LIBRARY_LOAD_MAX: std::time::Duration = std::time::Duration::from_millis(150);

/// The longest reply that an admin client reads, in bytes. A longer one fails in the client.
pub const OPERATOR_REPLY_LEN_MAX: usize = 64 * 1024 * 1024;
