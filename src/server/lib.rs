//! The Redis-protocol server: connections, sessions, subscriptions, and the commands about them.
//!
//! A connection is a task on one of a few single-threaded runtimes. It reads the available
//! requests, runs them under one hold of the engine lock, and holds each reply until the batch it
//! depends on is committed.
//!
//! Invariant: replies are sent in request order, and never before their batch is committed. If a
//! batch's outcome is unknown, the connection is closed.
//!
//! Reading order: `listener`, `conn` (one connection), `dispatch` (the checks before a command),
//! `session`, `pending_replies`, `commands`; then `forward` (clients of a standby) and `scripts`.

pub mod acllog;
pub mod allowlist;
pub mod authorize;
pub mod client_eviction;
pub mod clients;
pub mod commands;
pub mod conn;
pub mod dispatch;
pub mod durability;
pub mod forward;
pub mod handoff;
pub mod invalidation;
pub mod limits;
pub mod listener;
mod memory_guard;
pub mod metrics;
pub mod monitor;
pub mod pending_replies;
pub mod pubsub;
pub mod replicaof;
pub mod replicas;
pub mod runtime_config;
pub mod scripts;
pub mod session;
pub mod staleness;
pub mod stats;
#[cfg(test)]
pub mod testing;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod tests_acl;
#[cfg(test)]
mod tests_durability;
#[cfg(test)]
mod tests_long;
#[cfg(test)]
mod tests_relay;
#[cfg(test)]
mod tests_replicas;
#[cfg(test)]
mod tests_scripts;
#[cfg(test)]
mod tests_tracking;
#[cfg(test)]
mod tests_waiting;
pub mod tls_policy;
pub mod wait;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use pontoon_engine::Engine;

pub use clients::Clients;
pub use monitor::Monitors;
pub use pubsub::PubSub;
pub use runtime_config::RuntimeConfig;
pub use session::Session;
pub use stats::Stats;

/// What the cluster looks like from here; the raft module keeps it up to date.
#[derive(Debug, Clone, Default)]
pub struct ClusterView {
    pub node_id: u64,
    pub cluster_id: String,
    /// The leader, if one is known; this node's own id where it leads.
    pub leader: Option<Peer>,
    /// All members with data.
    pub members: Vec<Peer>,
    pub term: u64,
}

/// A member as clients may be told of it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Peer {
    pub id: u64,
    /// `host:port` for `-MOVED` and CLUSTER SLOTS.
    pub announced: String,
    pub voter: bool,
}

/// Settings of the front end as its node's configuration has them; those of `RuntimeConfig` begin with them.
pub struct Options {
    pub password: Vec<u8>,
    /// Commands that policy refuses, lower case.
    pub restricted: std::collections::BTreeSet<String>,
    pub maxclients: usize,
    /// Standbys answer `-MOVED` instead of relaying.
    pub redirect: bool,
    /// The most that a standby's data may lag for a READONLY read, milliseconds.
    pub staleness_ms: u64,
    /// A READONLY read at a standby asks the primary how far it must be, and is linearizable.
    pub linearizable: bool,
    /// Port of the RESP listener, for INFO.
    pub port: u16,
    /// Whether EVAL and its kin are open.
    pub scripting: bool,
    /// Whether FUNCTION, FCALL and FCALL_RO are open.
    pub functions: bool,
    /// With it a gateway says who its clients are.
    pub proxy_key: Option<pontoon_net::tls::proxy::Key>,
    /// The files of its certificates, with what each is for: their ends are among the metrics.
    pub certificates: Vec<(&'static str, std::path::PathBuf)>,
}

/// Everything that connections share.
pub struct Server {
    pub engine: Arc<Engine>,
    pub options: Options,
    pub clients: Clients,
    pub hub: Arc<PubSub>,
    pub view: tokio::sync::watch::Receiver<ClusterView>,
    pub relay: Arc<dyn forward::Dial>,
    pub started: Instant,
    pub counters: Counters,
    pub stats: Stats,
    pub live: RuntimeConfig,
    pub monitors: Monitors,
    /// The Redis that the service follows.
    pub follow: replicaof::Follow,
    /// Clients that read the replication stream.
    pub replicas: replicas::Replicas,
    /// The users as they were last told of: for when a script has the engine.
    pub users: arc_swap::ArcSwap<pontoon_engine::command::acl::Users>,
    pub acl_log: parking_lot::Mutex<acllog::AclLog>,
    pub scripts: scripts::Scripts,
    pub slowlog: parking_lot::Mutex<commands::slowlog::Slowlog>,
    /// Facts for INFO that other modules own: `section -> lines`.
    pub facts: Arc<dyn Fn() -> RaftStats + Send + Sync>,
    /// Clients that wait for standbys.
    pub acks: wait::Acks,
    /// How fresh this node's data certainly is, where it does not lead.
    pub freshness: Arc<staleness::Freshness>,
    /// How much room the disk has.
    pub disk: Arc<pontoon_common::disk_space::DiskSpace>,
    /// Does what DEBUG RELOAD asks: drop memory and load it from store and log.
    pub reload: Arc<dyn Fn() -> Result<(), String> + Send + Sync>,
}

/// How old what is known of the standbys may be for a write that needs some.
const REACHABLE_FOR: Duration = Duration::from_millis(100);

impl Server {
    /// A front end that has seen no client yet. What log, store and Raft say and do for it, its node puts into `facts` and `reload`.
    pub fn new(
        engine: Arc<Engine>,
        options: Options,
        clients: Clients,
        view: tokio::sync::watch::Receiver<ClusterView>,
        relay: Arc<dyn forward::Dial>,
    ) -> Server {
        Server {
            engine,
            live: RuntimeConfig::new(&options),
            options,
            clients,
            hub: Arc::default(),
            view,
            relay,
            started: Instant::now(),
            counters: Counters::default(),
            stats: Stats::default(),
            monitors: Monitors::default(),
            follow: Default::default(),
            replicas: Default::default(),
            users: Default::default(),
            acl_log: Default::default(),
            scripts: Default::default(),
            slowlog: Default::default(),
            facts: Arc::new(RaftStats::default),
            acks: Default::default(),
            freshness: Arc::default(),
            disk: Arc::default(),
            reload: Arc::new(|| Ok(())),
        }
    }

    /// Standbys that answer this primary, as of a moment ago: each write may ask, and holds the engine meanwhile.
    pub fn followers_reachable(&self) -> usize {
        let mut seen = self.acks.reachable.lock();
        if let Some((at, count)) = *seen
            && at.elapsed() < REACHABLE_FOR
        {
            return count;
        }
        let facts = (self.facts)();
        let count = facts.followers.iter().filter(|f| f.2).count();
        *seen = Some((Instant::now(), count));
        count
    }
}

/// What the log, the store and Raft have to say in INFO.
#[derive(Debug, Clone, Default)]
pub struct RaftStats {
    pub last_log: u64,
    pub applied: u64,
    pub committed: u64,
    pub durable: u64,
    pub log_bytes: u64,
    pub log_syncs: u64,
    pub sync_p50_us: u64,
    pub sync_p99_us: u64,
    pub store_backlog_bytes: u64,
    pub store_disk_bytes: u64,
    pub term: u64,
    /// How long the log's fdatasyncs took, microseconds.
    pub sync_us: Option<hdrhistogram::Histogram<u64>>,
    /// Free space of the log's disk, bytes.
    pub disk_free: u64,
    /// So many standbys have all that is committed, whichever they are.
    pub sure: usize,
    /// Per other member: announced address, matched log index, reachable.
    pub followers: Vec<(String, u64, bool)>,
}

/// Counters of INFO that connections move.
#[derive(Default)]
pub struct Counters {
    pub connections: AtomicU64,
    pub rejected: AtomicU64,
    /// Clients that were disconnected for `maxmemory-clients`.
    pub evicted: AtomicU64,
    pub commands: AtomicU64,
    pub bytes_in: AtomicU64,
    pub bytes_out: AtomicU64,
    /// Bytes from the Redis that the service follows, and, of `bytes_out`, those to readers of the replication stream.
    pub source_bytes: AtomicU64,
    pub replica_bytes: AtomicU64,
    pub errors: AtomicU64,
    pub relayed: AtomicU64,
    /// Relayed sessions that went on when their primary was one no more.
    pub returned: AtomicU64,
    /// Reads and writes of sockets.
    pub reads: AtomicU64,
    pub writes: AtomicU64,
    /// Copies that were made for readers of the replication stream; those of them who had asked to go on where they were.
    pub full_syncs: AtomicU64,
    pub refused_syncs: AtomicU64,
    /// Refused passwords, and commands, keys and channels refused by policy or by the user's rules.
    pub denied_auth: AtomicU64,
    pub denied_command: AtomicU64,
    pub denied_key: AtomicU64,
    pub denied_channel: AtomicU64,
    /// Clients that wait: held back by CLIENT PAUSE, or in a blocking command. A gauge.
    pub blocked: AtomicU64,
    pub calls: CommandCounters,
}

/// Calls per command, by its dense number: calls, microseconds, failures, refusals.
pub struct CommandCounters(Vec<[AtomicU64; 4]>);

impl Default for CommandCounters {
    fn default() -> Self {
        CommandCounters(
            (0..pontoon_engine::command::table::COUNT)
                .map(|_| Default::default())
                .collect(),
        )
    }
}

impl CommandCounters {
    /// The counters of a command: calls, microseconds, failed calls, rejected calls.
    pub fn of(&self, id: pontoon_engine::command::table::CommandId) -> &[AtomicU64; 4] {
        &self.0[id as usize]
    }

    fn reset(&self) {
        self.0.iter().flatten().for_each(|n| n.store(0, Relaxed));
    }
}

impl Counters {
    /// Commands, bytes in and bytes out: what rates are made of.
    pub fn rated(&self) -> [u64; 3] {
        [&self.commands, &self.bytes_in, &self.bytes_out].map(|n| n.load(Relaxed))
    }

    /// Back to zero, as CONFIG RESETSTAT does; the gauge stays, and so does what was refused, as in Redis.
    pub fn reset(&self) {
        let all = [
            &self.connections,
            &self.rejected,
            &self.evicted,
            &self.commands,
            &self.bytes_in,
            &self.bytes_out,
            &self.source_bytes,
            &self.replica_bytes,
            &self.errors,
            &self.relayed,
            &self.returned,
            &self.reads,
            &self.writes,
            &self.full_syncs,
            &self.refused_syncs,
        ];
        all.into_iter().for_each(|n| n.store(0, Relaxed));
        self.calls.reset();
    }
}
