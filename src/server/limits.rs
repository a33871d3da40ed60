//! The limits of this crate, each with what happens when it is reached.

/// The most bytes of messages that a subscriber may leave unread, whatever client-output-buffer-limit says; 0, which is no bound in
/// Redis, is this here. Beyond: it is disconnected, as in Redis.
pub const SUBSCRIBER_BACKLOG_MAX: usize = 1024 * 1024 * 1024;
/// `maxmemory-clients` is no less than this, bytes, as in Redis: an operator who mistyped it can still connect and set it again.
pub const CLIENTS_MEMORY_LEAST: usize = 128 * 1024;
/// Reply bytes held for one connection above which no further request of it is run. What it sends is read on, as far as one
/// request may be long: many a driver sends a whole pipeline before it reads.
pub const REPLY_BACKLOG_MAX: usize = 1024 * 1024;
/// Commands of one connection run under one hold of the engine's lock.
pub const COMMANDS_PER_TURN_MAX: usize = 128;
/// Commands queued in one MULTI. Beyond: the transaction is discarded with an error.
pub const QUEUED_COMMANDS_MAX: usize = 1024 * 1024;
/// TLS handshakes under way at once, for each thread that serves clients. Beyond: who has begun one waits for its turn.
pub const HANDSHAKES_MAX: usize = 1024;
/// How long a client may go without logging in, where that takes a password. Beyond: it is disconnected, since others need its place.
pub const LOGIN_MAX: std::time::Duration = std::time::Duration::from_secs(60);
/// Connections of those who read a node's metrics. Beyond: they wait in the listen backlog.
pub const METRICS_CONNECTIONS_MAX: usize = 32;
/// Seconds that a command at a standby waits for a leader to relay to. Beyond: "CLUSTERDOWN".
pub const RELAY_WAIT_SECONDS_MAX: u64 = 5;
/// How long a standby tries to reach the primary for a command that it can answer itself. Beyond: it does.
pub const RELAY_TRY_MAX: std::time::Duration = std::time::Duration::from_secs(1);
/// Bytes of a relayed client's requests that a standby keeps until they are answered. Beyond: while so much is under way the
/// connection does not survive its primary.
pub const RELAY_TAIL_MAX: usize = 1024 * 1024;
/// Bytes of replies in one frame between nodes.
pub const RELAY_FRAME_LEN_MAX: usize = 64 * 1024;
/// Bytes of what a primary tells a standby of a relayed session. Beyond, which takes thousands of subscriptions: the connection
/// does not survive its primary.
pub const RELAY_NOTE_LEN_MAX: usize = 256 * 1024;
/// Reply bytes held for a client that has not authenticated above which no further request of it is run, and bytes of its
/// requests that are read on then. Beyond: nothing more is taken from it until it reads.
pub const UNAUTHENTICATED_BACKLOG_MAX: usize = 16 * 1024;
/// Error prefixes that INFO errorstats tells apart. Beyond: further ones are not counted.
pub const ERROR_KINDS_MAX: usize = 128;
/// Samples kept of each latency event, one a second. Beyond: the oldest is dropped.
pub const LATENCY_SAMPLES_MAX: usize = 160;
/// DEBUG SLEEP inside MULTI holds the engine's lock, which Raft needs, at most this long.
pub const DEBUG_SLEEP_LOCKED_MAX: std::time::Duration = std::time::Duration::from_millis(100);
/// Keys that one DEBUG POPULATE makes. Beyond: refused.
pub const DEBUG_POPULATE_MAX: u64 = 10_000_000;
/// MIGRATE commands under way at once. Beyond: refused.
pub const MIGRATIONS_MAX: usize = 16;
/// Clients that MONITOR at once. Beyond: refused.
pub const MONITORS_MAX: usize = 64;
/// Clients that read the replication stream at once. Beyond: SYNC and PSYNC are refused.
pub const REPLICAS_MAX: usize = 16;
/// Bytes of the replication stream that a client has not read. Beyond: it is disconnected, and begins anew.
pub const REPLICA_BACKLOG_MAX: usize = 256 * 1024 * 1024;
/// Memory of a service's data, bytes, above which SYNC and PSYNC are refused: the copy is made under the engine's lock.
pub const REPLICA_DATA_MAX: u64 = 1024 * 1024 * 1024;
/// Threads of a node that follow a Redis, one at work and those that wait for an address that was given up. Beyond: the next
/// REPLICAOF takes effect when one of them has ended.
pub const FOLLOWER_THREADS_MAX: usize = 4;
/// Between two attempts to follow a Redis, as in Redis.
pub const FOLLOW_PAUSE: std::time::Duration = std::time::Duration::from_secs(1);
/// The same where each attempt costs the source a copy of its data: twice the last, up to this.
pub const FOLLOW_PAUSE_MAX: std::time::Duration = std::time::Duration::from_secs(64);
/// Changes of a followed Redis, and their bytes, that are applied under one hold of the engine's lock, unless a transaction
/// of it has more. Beyond `QUEUED_BYTES_MAX`: it is followed no further.
pub const FOLLOW_BATCH_CHANGES: usize = 1000;
/// Bytes of mutations made under one hold of the engine's lock while a followed Redis's copy is loaded.
pub const FOLLOW_PIECE_LEN: usize = 512 * 1024;
/// How far the data of a followed Redis, which evicts for itself, may exceed maxmemory here, percent. Beyond: nothing more is
/// taken from it.
pub const FOLLOW_EXCESS_PERCENT: u64 = 25;
/// The longest name of a user, bytes. Beyond: ACL SETUSER is refused.
pub const USER_NAME_LEN_MAX: usize = 1024;
/// Bytes of a client's name, and of its library's. Beyond: refused. Each entry of the slow log and of ACL LOG has a copy, and
/// so has each node that relays the client.
pub const CLIENT_NAME_LEN_MAX: usize = 16 * 1024;
/// Users of a service. Beyond: ACL SETUSER makes no more.
pub const USERS_MAX: usize = 10_000;
/// Entries of ACL LOG, whatever acllog-max-len says. Beyond: the oldest is dropped.
pub const ACL_LOG_ENTRIES_MAX: usize = 10_000;
/// Bytes of a key, channel or name that an entry of ACL LOG keeps.
pub const ACL_LOG_OBJECT_LEN_MAX: usize = 1024;
/// Bytes of all prefixes that one client broadcasts by. Beyond: CLIENT TRACKING is refused.
pub const TRACKING_PREFIXES_LEN_MAX: usize = 64 * 1024;
/// Bytes of the reply to a command that a script calls. Beyond: an error, and the command has changed nothing.
pub const SCRIPT_CALL_REPLY_MAX: usize = 128 * 1024 * 1024;
/// How long a script may run before it is begun anew on a thread of its own, where it holds up nobody's connection.
pub const SCRIPT_INLINE_MAX: std::time::Duration = std::time::Duration::from_millis(20);
/// How long a script may run. Beyond: it is ended with an error, and what it changed is taken back.
pub const SCRIPT_RUN_MAX: std::time::Duration = std::time::Duration::from_secs(30);
/// Between two scripts that take long, others have the engine for this long.
pub const SCRIPT_GAP: std::time::Duration = std::time::Duration::from_millis(10);
/// Scripts that a service keeps for EVALSHA. Beyond: others are forgotten, and answer NOSCRIPT.
pub const SCRIPTS_MAX: usize = 10_000;
/// Bytes of such scripts. Beyond: others are forgotten; a script larger than this runs and is not kept.
pub const SCRIPTS_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Libraries of functions that a service keeps. Beyond: refused.
pub const LIBRARIES_MAX: usize = 1000;
/// Bytes of their code. Beyond: refused.
pub const LIBRARIES_BYTES_MAX: usize = 64 * 1024 * 1024;
/// As long for a library that was accepted once and is loaded again, perhaps by a slower node. Beyond: its functions are not there.
pub const LIBRARY_AGAIN_MAX: std::time::Duration = std::time::Duration::from_secs(2);
/// Operators' sessions at one node, beyond maxclients. Beyond: one more is closed.
pub const OPERATORS_MAX: usize = 32;
