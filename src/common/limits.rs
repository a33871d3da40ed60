//! The limits that several crates share, each with what happens when it is reached. Every other
//! limit is in the `limits.rs` of the crate that enforces it.

/// The largest bulk string that a client may send or build, in bytes (Redis's proto-max-bulk-len).
/// Beyond: "ERR Protocol error: invalid bulk length", or "ERR string exceeds maximum allowed size".
pub const BULK_LEN_MAX: usize = 512 * 1024 * 1024;
/// The most arguments of one command. Redis 7 accepts 2^31 - 1, whatever memory they need. Beyond:
/// "ERR Protocol error: invalid multibulk length".
pub const ARGS_MAX: usize = 1024 * 1024;
/// Log entries larger than this are split into parts, bytes.
pub const ENTRY_LEN_MAX: usize = 8 * 1024 * 1024;
/// The largest batch, in bytes. Beyond: the command is rolled back and refused.
pub const BATCH_LEN_MAX: usize = 1024 * 1024 * 1024;
/// Bytes executed but not yet proposed. Beyond: requests wait until the batch is proposed. Plans
/// below 2 GiB have a lower limit; `memory` has the limits that depend on the plan.
pub const TURN_LEN_MAX: usize = 64 * 1024 * 1024;
/// The highest value of `databases`, in the configuration or as a setting.
pub const DATABASES_MAX: u32 = 16384;
/// Bytes that an empty node counts as used: its tables and the first client's buffers.
pub const MEMORY_BASE: u64 = 512 << 10;
/// Bytes of one reply, or of all replies of an EXEC, unless it is a single string: MGET can name
/// one key a million times. Beyond: the command fails and changes nothing.
pub const REPLY_LEN_MAX: usize = 256 * 1024 * 1024;
/// Bytes of commands queued in one MULTI. Beyond: the transaction is discarded with an error.
pub const QUEUED_BYTES_MAX: usize = 512 * 1024 * 1024;
/// Seconds that a TLS handshake may take. Beyond: the connection is closed.
pub const HANDSHAKE_SECONDS_MAX: u64 = 10;
/// Idle seconds before keepalive probes start on peer and gateway connections. The connection is
/// closed if they go unanswered for as long again.
pub const PEER_SILENCE_SECONDS: u64 = 60;
/// How long an HTTP connection may be idle, or take to send a request's headers. Beyond: it is
/// closed.
pub const HTTP_IDLE_MAX: std::time::Duration = std::time::Duration::from_secs(75);
/// Connections reserved for administrators beyond maxclients, so that a full service can be
/// inspected.
pub const CLIENTS_RESERVED: u64 = 32;
/// File descriptors reserved for the log, the store, peers and certificates. Clients that would
/// need them, authenticated or not, wait in the listen backlog.
pub const FILES_RESERVED: u64 = 1024;
/// The longest inline command and protocol header line, bytes. Beyond: "ERR Protocol error: too big
/// inline request", "… mbulk count string" or "… bulk count string".
pub const LINE_LEN_MAX: usize = 64 * 1024;
/// The largest request as a whole, bytes (Redis's client-query-buffer-limit). Beyond: "ERR Protocol
/// error: too big request".
pub const REQUEST_LEN_MAX: usize = 1024 * 1024 * 1024;
/// The size of a log segment in bytes. A background thread fills segments with zeros in advance.
pub const LOG_SEGMENT_LEN: u32 = 32 * 1024 * 1024;
/// Old log entries are read from disk in pieces of at most this, or one entry, bytes.
pub const LOG_READ_LEN: u32 = 1024 * 1024;
/// Below this much free disk, commands that grow the data are refused, bytes.
pub const LOG_SPACE_LOW: u64 = 512 * 1024 * 1024;
/// The default limit of the log in bytes, unless a quarter of the disk is more. Beyond: entries are
/// no longer retained for the archive, and then for lagging nodes.
pub const LOG_CAP: u64 = 8 << 30;
/// Bytes reserved so that deletes and the log can continue on a full disk. With less than a quarter
/// left, all writes are refused and a standby accepts no entries.
pub const LOG_BALLAST_LEN: u64 = 64 * 1024 * 1024;
/// Bytes of buffered rows at which the store writes a sorted run.
pub const STORE_WINDOW_BYTES: usize = 16 * 1024 * 1024;
/// Bytes of unwritten rows above which the proposer waits (`Store::over_limit`).
pub const STORE_BACKLOG_BYTES: usize = 48 * 1024 * 1024;
/// Large files that await gradual deletion (`delete_scheduler`), and large store files watched for
/// it. Both count toward `FILES_RESERVED`. Beyond: a deleted file is freed at once.
pub const REMAINS_MAX: usize = 160;

// The largest entry fits a segment several times over, so that little of one is left unused.
const _: () = assert!(ENTRY_LEN_MAX * 4 <= LOG_SEGMENT_LEN as usize);

/// Forwarded connections that one node accepts. Beyond: closed after the handshake. This is Linux's
/// default ceiling on open files, so that maxclients is the effective limit.
pub const RELAYS_MAX: usize = 1024 * 1024;
/// Files of a snapshot. Beyond: refused.
pub const SNAPSHOT_FILES_MAX: usize = 100_000;
/// Members that a cluster may have, learners included.
pub const MEMBERS_MAX: usize = 64;
/// Connections of one gateway process, unless its open files allow fewer. One more is closed at
/// once.
pub const GATEWAY_CONNECTIONS_MAX: usize = 65_536;
/// A log file is replaced when it has grown to this, bytes; one older file is kept.
pub const LOG_FILE_LEN_MAX: u64 = 16 * 1024 * 1024;
/// File descriptors that a gateway needs in addition to two per connection.
pub const GATEWAY_FILES_RESERVED: u64 = 128;
/// Bytes of a replication source's changes that are applied in one step, unless one transaction is
/// larger.
pub const FOLLOW_BATCH_LEN: usize = 1024 * 1024;
/// The stack size of a client thread in bytes, allocated as it is used. JSON and script replies
/// nest up to `SCRIPT_REPLY_DEPTH_MAX`.
pub const THREAD_STACK_LEN: usize = 16 * 1024 * 1024;
/// Memory of the Lua VM in bytes. Beyond: the script fails with "not enough memory".
pub const SCRIPT_MEMORY_MAX: usize = 256 * 1024 * 1024;
/// The longest text that is compiled as a script or library, bytes. Beyond: "not enough memory".
pub const SCRIPT_CODE_MAX: usize = 16 * 1024 * 1024;
/// How long library code may run in one FUNCTION LOAD or RESTORE (500 ms in Redis). The engine is
/// locked meanwhile, so this plus a heartbeat must be below any election timeout. Beyond: "FUNCTION
/// LOAD timeout".
pub const LIBRARY_LOAD_MAX: std::time::Duration = std::time::Duration::from_millis(150);

/// The longest reply that an admin client reads, in bytes. Beyond: the command fails in the client.
pub const OPERATOR_REPLY_LEN_MAX: usize = 64 * 1024 * 1024;
