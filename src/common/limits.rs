//! The limits that several crates share, each with what happens when it is reached. Every other
//! limit is in the `limits.rs` of the crate that enforces it.

/// The largest bulk string a client may send or build, bytes (Redis's proto-max-bulk-len).
/// Beyond: "ERR Protocol error: invalid bulk length", or "ERR string exceeds maximum allowed size".
pub const BULK_LEN_MAX: usize = 512 * 1024 * 1024;
/// The most arguments one command may have; Redis takes 2^31 - 1 since version 7, and the memory that they need. Beyond: "ERR
/// Protocol error: invalid multibulk length".
pub const ARGS_MAX: usize = 1024 * 1024;
/// Log entries larger than this are split into parts, bytes.
pub const ENTRY_LEN_MAX: usize = 8 * 1024 * 1024;
/// A batch above this is undone and refused before it is proposed, bytes.
pub const BATCH_LEN_MAX: usize = 1024 * 1024 * 1024;
/// Bytes of what is executed and not proposed yet. Beyond: requests wait until the log has taken it.
/// A plan below 2 GiB has a lower limit; `base::memory` has the limits that follow from the plan.
pub const TURN_LEN_MAX: usize = 64 * 1024 * 1024;
/// Databases of a service, at most: `databases`, by configuration or as a setting.
pub const DATABASES_MAX: u32 = 16384;
/// Bytes that a node counts as used before it holds a key: its tables and the buffers of a first client.
pub const MEMORY_BASE: u64 = 512 << 10;
/// Bytes of one command's reply, and of all of an EXEC's, if it is more than one string: MGET can name one key a million
/// times. Beyond: an error in place of that command's, and it has changed nothing.
pub const REPLY_LEN_MAX: usize = 256 * 1024 * 1024;
/// Bytes of commands queued in one MULTI. Beyond: the transaction is discarded with an error.
pub const QUEUED_BYTES_MAX: usize = 512 * 1024 * 1024;
/// Seconds that a TLS handshake may take. Beyond: the connection is closed.
pub const HANDSHAKE_SECONDS_MAX: u64 = 10;
/// Seconds of silence after which a node, or what is at the other end of a gateway, is asked whether it is there. Not
/// there for as long again: its connections are closed.
pub const PEER_SILENCE_SECONDS: u64 = 60;
/// How long a connection of HTTP may go without a request, or take to send the head of one. Beyond: it is closed.
pub const HTTP_IDLE_MAX: std::time::Duration = std::time::Duration::from_secs(75);
/// Connections that only the operator may use beyond maxclients, so that a full service can be looked at.
pub const CLIENTS_RESERVED: u64 = 32;
/// Files that a node needs besides those of its clients: log, store, peers, certificates. Sockets of clients that would take them,
/// logged in or not, wait in the listen backlog.
pub const FILES_RESERVED: u64 = 1024;
/// The longest inline command and protocol header line, bytes. Beyond: "ERR Protocol error: too big
/// inline request", "… mbulk count string" or "… bulk count string".
pub const LINE_LEN_MAX: usize = 64 * 1024;
/// The largest request as a whole, bytes (Redis's client-query-buffer-limit). Beyond: "ERR Protocol
/// error: too big request".
pub const REQUEST_LEN_MAX: usize = 1024 * 1024 * 1024;
/// A log segment's length, bytes. Filled with zeros ahead of time by a thread of its own.
pub const LOG_SEGMENT_LEN: u32 = 32 * 1024 * 1024;
/// Old log entries are read from disk in pieces of at most this, or one entry, bytes.
pub const LOG_READ_LEN: u32 = 1024 * 1024;
/// Below this much free disk, commands that grow the data are refused, bytes.
pub const LOG_SPACE_LOW: u64 = 512 * 1024 * 1024;
/// The most disk that a log uses unless it is told otherwise, bytes. Beyond: the archive, then nodes that hold back its purge are given up.
pub const LOG_CAP: u64 = 8 << 30;
/// Disk set aside so that deletes and the log can go on when the disk is full, bytes. With less than a quarter of it left, all writes
/// are refused, and a standby takes no entries.
pub const LOG_BALLAST_LEN: u64 = 64 * 1024 * 1024;
/// Submitted rows from which the store writes a run, bytes.
pub const STORE_WINDOW_BYTES: usize = 16 * 1024 * 1024;
/// Submitted rows not yet written above which the proposer waits (`store::Store::over_limit`), bytes.
pub const STORE_BACKLOG_BYTES: usize = 48 * 1024 * 1024;
/// Large removed files whose disk is not given back yet (`base::remains`), and such files of a store that are watched. Beyond:
/// a removed one is freed at once.
pub const REMAINS_MAX: usize = 512;

// The largest entry fits a segment several times over, so that little of one is left unused.
const _: () = assert!(ENTRY_LEN_MAX * 4 <= LOG_SEGMENT_LEN as usize);

/// Relayed sessions' connections that one node takes. Beyond: closed after the handshake. As many as Linux lets a process open by
/// default: it is maxclients that is to bound clients.
pub const RELAYS_MAX: usize = 1024 * 1024;
/// Files of a snapshot. Beyond: refused.
pub const SNAPSHOT_FILES_MAX: usize = 100_000;
/// Members that a cluster may have, learners included.
pub const MEMBERS_MAX: usize = 64;
/// Connections of one gateway process, unless its open files allow fewer. One more is closed at once.
pub const GATEWAY_CONNECTIONS_MAX: usize = 65_536;
/// A log file is replaced when it has grown to this, bytes; one older file is kept.
pub const LOG_FILE_LEN_MAX: u64 = 16 * 1024 * 1024;
/// Files that a gateway needs besides its connections' two each.
pub const GATEWAY_FILES_RESERVED: u64 = 128;
pub const FOLLOW_BATCH_LEN: usize = 1024 * 1024;
/// The stack of a thread that serves clients, bytes, taken as it is used: JSON and replies of scripts nest to
/// `SCRIPT_REPLY_DEPTH_MAX`.
pub const THREAD_STACK_LEN: usize = 16 * 1024 * 1024;
/// Memory of the machine that runs scripts, bytes. Beyond: the script ends with "not enough memory".
pub const SCRIPT_MEMORY_MAX: usize = 256 * 1024 * 1024;
/// The longest text that is compiled as a script or library, bytes. Beyond: "not enough memory".
pub const SCRIPT_CODE_MAX: usize = 16 * 1024 * 1024;
/// How long the code of libraries may run in one FUNCTION LOAD or RESTORE (Redis: half a second). The engine is held meanwhile: with
/// a heartbeat it is less than any node's election timeout. Beyond: "FUNCTION LOAD timeout".
pub const LIBRARY_LOAD_MAX: std::time::Duration = std::time::Duration::from_millis(150);

/// The longest reply that an operator's tool reads, bytes. Beyond: the command fails there.
pub const OPERATOR_REPLY_LEN_MAX: usize = 64 * 1024 * 1024;
