//! The limits of this crate, each with what happens when it is reached.

use pontoon_common::memory::share_of_plan;

/// The most unread message bytes of a subscriber, whatever client-output-buffer-limit says. A limit
/// of 0, unlimited in Redis, means this value. Beyond: it is disconnected, as in Redis.
pub const SUBSCRIBER_BACKLOG_MAX: usize = 1024 * 1024 * 1024;
/// The lowest effective `maxmemory-clients` in bytes, as in Redis, so that an administrator who
/// mistyped it can still connect and correct it.
pub const CLIENTS_MEMORY_LEAST: usize = 128 * 1024;
/// Pending reply bytes of one connection above which its requests are not run. Its input is still
/// read, up to the size limit of one request, because many drivers send a whole pipeline before
/// they read.
pub const REPLY_BACKLOG_MAX: usize = 1024 * 1024;
/// Capacity that an empty input or forwarding buffer keeps, in bytes. Beyond: it is freed.
pub(crate) const IDLE_BUFFER_MAX: usize = 8 * 1024;
/// Commands of one connection run under one hold of the engine's lock.
pub const COMMANDS_PER_TURN_MAX: usize = 128;
/// Commands queued in one MULTI. Beyond: the transaction is discarded with an error.
pub const QUEUED_COMMANDS_MAX: usize = 1024 * 1024;
/// Concurrent TLS handshakes per client thread. Beyond: further handshakes wait.
pub const HANDSHAKES_MAX: usize = 1024;
/// How long a client may stay unauthenticated if a password is required. Beyond: it is disconnected
/// to free its slot.
pub const LOGIN_MAX: std::time::Duration = std::time::Duration::from_secs(60);
/// Connections to a node's metrics endpoint. Beyond: they wait in the listen backlog.
pub const METRICS_CONNECTIONS_MAX: usize = 32;
/// Seconds that a command at a standby waits for a primary to forward to. Beyond: "CLUSTERDOWN".
pub const RELAY_WAIT_SECONDS_MAX: u64 = 5;
/// How long a standby tries to reach the primary for a command that it can run itself. Beyond: the
/// standby runs the command.
pub const RELAY_TRY_MAX: std::time::Duration = std::time::Duration::from_secs(1);
/// Bytes of a forwarded client's unanswered requests that a standby keeps. Beyond: while that much
/// is outstanding, the connection does not survive a failover.
pub const RELAY_TAIL_MAX: usize = 1024 * 1024;
/// Bytes of replies in one frame between nodes.
pub const RELAY_FRAME_LEN_MAX: usize = 64 * 1024;
/// Bytes of session state that the primary sends for a forwarded session. Beyond, which takes
/// thousands of subscriptions: the connection does not survive a failover.
pub const RELAY_NOTE_LEN_MAX: usize = 256 * 1024;
/// Pending reply bytes of an unauthenticated client above which its requests are not run, and the
/// input that is then still read. Beyond: nothing more is read until it reads its replies.
pub const UNAUTHENTICATED_BACKLOG_MAX: usize = 16 * 1024;
/// Error prefixes that INFO errorstats tells apart. Beyond: further ones are not counted.
pub const ERROR_KINDS_MAX: usize = 128;
/// Samples kept of each latency event, one a second. Beyond: the oldest is dropped.
pub const LATENCY_SAMPLES_MAX: usize = 160;
/// DEBUG SLEEP inside MULTI holds the engine's lock, which Raft needs, at most this long.
pub const DEBUG_SLEEP_LOCKED_MAX: std::time::Duration = std::time::Duration::from_millis(100);
/// Keys that one DEBUG POPULATE makes. Beyond: refused.
pub const DEBUG_POPULATE_MAX: u64 = 10_000_000;
/// Concurrent MIGRATE commands. Beyond: further ones are refused.
pub const MIGRATIONS_MAX: usize = 16;
/// Concurrent MONITOR clients. Beyond: further ones are refused.
pub const MONITORS_MAX: usize = 64;
/// Clients that read the replication stream or a copy of the data at once. Beyond: SYNC and PSYNC
/// are refused.
pub const REPLICAS_MAX: usize = 16;
/// Unread bytes of the replication stream in memory, per client. Beyond: it is disconnected and
/// must sync again.
pub const REPLICA_BACKLOG_MAX: usize = 256 * 1024 * 1024;
/// Memory of the data, in bytes, that a server without a store copies under the engine's lock.
/// Beyond: SYNC and PSYNC are refused. A node streams the copy from its store and has no limit.
pub const REPLICA_DATA_MAX: u64 = 1024 * 1024 * 1024;
/// Full copies that are sent at once. Beyond: a replica waits for its turn.
pub const REPLICA_COPIES_MAX: usize = 4;
/// Bytes of the replication stream that wait in memory for the end of a replica's full copy.
/// Beyond: they are moved to disk.
pub const REPLICA_HELD_MAX: usize = 4 * 1024 * 1024;
/// Bytes of the replication stream that wait on disk, per replica. Beyond, or when the disk is
/// nearly full: the replica is disconnected and must sync again.
pub const REPLICA_SPILL_MAX: u64 = 16 * 1024 * 1024 * 1024;
/// Bytes of key names that a full copy sorts in memory. Beyond: they are sorted on disk.
pub const REPLICA_SORT_MAX: usize = 4 * 1024 * 1024;
/// Replication threads per node: the active one, and those still connecting to a former source.
/// Beyond: the next REPLICAOF takes effect when one of them exits.
pub const FOLLOWER_THREADS_MAX: usize = 4;
/// The delay before reconnecting to a replication source, as in Redis.
pub const FOLLOW_PAUSE: std::time::Duration = std::time::Duration::from_secs(1);
/// The longest such delay. It doubles after each failed attempt that needed a full sync.
pub const FOLLOW_PAUSE_MAX: std::time::Duration = std::time::Duration::from_secs(64);
/// A source's changes that are applied under one hold of the engine lock, unless one transaction
/// has more. A transaction beyond `QUEUED_BYTES_MAX` makes replication fail.
pub const FOLLOW_BATCH_CHANGES: usize = 1000;
/// Bytes of mutations made under one hold of the engine lock during a full sync.
pub const FOLLOW_PIECE_LEN: usize = 512 * 1024;
/// How far a source's data may exceed maxmemory here, in percent; the source does its own eviction.
/// Beyond: replication fails.
pub const FOLLOW_EXCESS_PERCENT: u64 = 25;
/// Bytes of a user's name. Beyond: ACL SETUSER is refused.
pub const USER_NAME_LEN_MAX: usize = 1024;
/// Bytes of a client's name, and of its library's. Beyond: refused. Slow log entries, ACL LOG
/// entries and the forwarding node each keep a copy.
pub const CLIENT_NAME_LEN_MAX: usize = 16 * 1024;
/// Users of a service. Beyond: ACL SETUSER refuses to create more.
pub const USERS_MAX: usize = 10_000;
/// Entries of ACL LOG, whatever acllog-max-len says. Beyond: the oldest is dropped.
pub const ACL_LOG_ENTRIES_MAX: usize = 10_000;
/// Entries of COMMANDLOG's logs of large requests and replies, each, whatever their settings say.
/// Beyond: the oldest is dropped.
pub const SIZE_LOG_ENTRIES_MAX: usize = 10_000;
/// Bytes of a key, channel or name that an entry of ACL LOG keeps.
pub const ACL_LOG_OBJECT_LEN_MAX: usize = 1024;
/// Total bytes of one client's broadcast prefixes. Beyond: CLIENT TRACKING is refused.
pub const TRACKING_PREFIXES_LEN_MAX: usize = 64 * 1024;
/// Bytes of the reply to a command that a script calls. Beyond: an error, and the command has
/// changed nothing.
pub const SCRIPT_CALL_REPLY_MAX: usize = 128 * 1024 * 1024;
/// How long a script may run before it is restarted on the worker thread, where it does not stall
/// other connections.
pub const SCRIPT_INLINE_MAX: std::time::Duration = std::time::Duration::from_millis(20);
/// How long a script may run. Beyond: it fails and its changes are rolled back.
pub const SCRIPT_RUN_MAX: std::time::Duration = std::time::Duration::from_secs(30);
/// How long other clients get the engine between two slow scripts.
pub const SCRIPT_GAP: std::time::Duration = std::time::Duration::from_millis(10);
/// Scripts cached for EVALSHA. Beyond: others are evicted, and calling them returns NOSCRIPT.
pub const SCRIPTS_MAX: usize = 10_000;
/// Bytes of cached scripts. Beyond: others are evicted. A larger script runs but is not cached.
pub const SCRIPTS_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Libraries of functions that a service keeps. Beyond: refused.
pub const LIBRARIES_MAX: usize = 1000;
/// Total bytes of the function libraries' code. Beyond: loading a library is refused.
pub const LIBRARIES_BYTES_MAX: usize = 64 * 1024 * 1024;
/// How long an already accepted library may take to load again, possibly on a slower node. Beyond:
/// its functions are unavailable.
pub const LIBRARY_AGAIN_MAX: std::time::Duration = std::time::Duration::from_secs(2);
/// Admin sessions per node, in addition to maxclients. Beyond: a new one is closed.
pub const OPERATORS_MAX: usize = 32;

/// Bytes of the slow log, of each command log and of ACL LOG: 1/64 of the plan, from 4 to 256 MiB.
/// Beyond: the oldest entry is dropped.
pub(crate) fn log_bytes_max() -> usize {
    let share = share_of_plan(64).unwrap_or(usize::MAX);
    share.clamp(4 << 20, 256 << 20)
}

/// Bytes of compiled scripts: 1/16 of the plan, from 4 to 64 MiB. Beyond: the least recently used
/// are compiled again when they next run. While memory is low, it also limits the growth of script
/// sources and of function libraries.
pub(crate) fn script_share() -> usize {
    let share = share_of_plan(16).unwrap_or(usize::MAX);
    share.clamp(4 << 20, SCRIPTS_BYTES_MAX)
}
