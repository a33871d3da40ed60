//! The configuration keys. To add one, add an entry here and its validation in `check.rs`.
//!
//! `pontoon node --print-config` prints the keys in the order of this file. A key that is an
//! `Option` or has no sensible default is printed as a commented-out example.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use serde::Serialize;

use pontoon_common::limits;

use super::load::{Problem, take_key};
use super::types::{Durability, Eviction, Key, Kind, Member, Role, Secret, StandbyReads};

macro_rules! keys {
    (
        $( $(#[doc = $doc:literal])+ $name:ident: $type:ty, $kind:ident, $default:expr, $example:literal; )+
    ) => {
        /// The configuration of one node.
        #[derive(Debug, Clone, Serialize)]
        pub struct Node {
            $( $(#[doc = $doc])+ pub $name: $type, )+
        }

        impl Default for Node {
            fn default() -> Node {
                Node { $( $name: $default, )+ }
            }
        }

        /// Every configuration key, in the order in which `--print-config` prints them.
        pub const KEYS: &[Key] = &[
            $( Key { name: stringify!($name), doc: &[$($doc),+], kind: Kind::$kind, example: $example }, )+
        ];

        impl Node {
            /// Removes each known key from `table` and parses it. Reports invalid values in
            /// `problems`.
            pub(super) fn take_from(table: &mut toml::Table, problems: &mut Vec<Problem>) -> Node {
                let mut node = Node::default();
                $( take_key(table, stringify!($name), Kind::$kind, &mut node.$name, problems); )+
                node
            }
        }
    };
}

keys! {
    /// The ID of this node within its cluster, 1 or more. Never reuse an ID, neither for another
    /// node nor for this one after it has lost its disk.
    node_id: u64, Number, 0, "1";
    /// The name of the cluster: at most 40 lower-case letters, digits and hyphens. It is part of
    /// every peer certificate (node-<id>.<cluster_id>.pontoon). Messages from other clusters are
    /// rejected.
    cluster_id: String, Text, String::new(), "\"c-3f9a1b\"";
    /// The node's role, data or witness. It cannot be changed later. A witness votes and keeps the
    /// log but holds no data, so that two data nodes survive the loss of either one. It serves no
    /// clients. Run it on a third host, and list the data nodes in members.
    role: Role, Text, Role::Data, "";
    /// The directory for the log and the store. Do not share it with another node.
    data_dir: PathBuf, Text, PathBuf::new(), "\"/var/lib/pontoon/node-1\"";

    /// The address and port of the TLS listener for clients.
    client_addr: SocketAddr, Text, wildcard_addr(6379), "";
    /// The host:port reported to clients in -MOVED and CLUSTER replies. If empty, client_addr is
    /// used; with redirect on, that must not be an unspecified address such as 0.0.0.0.
    announced: String, Text, String::new(), "";
    /// The certificate chain presented to clients (PEM). It is reloaded when the file changes,
    /// without disconnecting clients.
    tls_cert: PathBuf, Text, PathBuf::new(), "\"/etc/pontoon/server.pem\"";
    /// The private key of tls_cert (PEM).
    tls_key: PathBuf, Text, PathBuf::new(), "\"/etc/pontoon/server.key\"";

    /// The address and port for other nodes, gateways and admin clients (mutual TLS).
    peer_addr: SocketAddr, Text, wildcard_addr(7379), "";
    /// The certificate presented to peers (PEM), issued for node-<node_id>.<cluster_id>.pontoon.
    peer_cert: PathBuf, Text, PathBuf::new(), "\"/etc/pontoon/node.pem\"";
    /// The private key of peer_cert (PEM).
    peer_key: PathBuf, Text, PathBuf::new(), "\"/etc/pontoon/node.key\"";
    /// The CA that signed this cluster's node and admin certificates (PEM). While the CA is being
    /// replaced, the file holds both. It is reloaded when it changes, like peer_cert.
    peer_ca: PathBuf, Text, PathBuf::new(), "\"/etc/pontoon/ca.pem\"";

    /// The initial members, each with id, peer_addr, client_addr, announced (see above) and data
    /// (false for a witness). The list is used only while the log is empty: the bootstrap node
    /// creates the cluster from it, and other nodes ask these members whether they are new or have
    /// lost their disk. A data node that is added later does not need it; a witness does.
    members: Vec<Member>, Tables, Vec::new(),
        "[{ id = 1, peer_addr = \"db1:7379\", client_addr = \"db1:6379\", announced = \"db1.example:6379\" }]";
    /// Set to true on exactly one node. That node creates the cluster once all members are
    /// reachable and their logs are empty; the others wait for it. Run `pontoon node --init` once
    /// before its first start.
    bootstrap: bool, Switch, false, "";

    /// The password of the user `default`. Prefer password_file, because other processes may be
    /// able to read flags and environment variables.
    password: Secret, Hidden, Secret::default(), "\"...\"";
    /// A file whose first line is the password.
    password_file: Option<PathBuf>, Text, None, "\"/etc/pontoon/password\"";

    /// The plan's memory in MiB. The client limit is 4 per MiB, and at least 10000.
    memory_mib: u64, Number, 1024, "";
    /// The address at which Prometheus metrics are served (/metrics, plain HTTP). Make it reachable
    /// by Prometheus only. Empty = disabled.
    metrics_addr: String, Text, String::new(), "\"127.0.0.1:9121\"";
    /// A key of 64 hexadecimal digits, shared with the gateways. They use it to sign the PROXY
    /// protocol (version 2) header that gives the allow-list and CLIENT LIST each client's real
    /// address. Without it, clients appear to come from the gateway.
    proxy_key_file: Option<PathBuf>, Text, None, "\"/etc/pontoon/proxy.key\"";
    /// maxmemory as a percentage of memory_mib. The rest is for buffers, RocksDB and the log.
    maxmemory_percent: u64, Number, MAXMEMORY_PERCENT, "";
    /// The eviction policy at maxmemory: noeviction, allkeys-lru, allkeys-lfu, allkeys-s3fifo,
    /// allkeys-random, volatile-lru, volatile-lfu, volatile-s3fifo, volatile-random or
    /// volatile-ttl.
    maxmemory_policy: Eviction, Text, Eviction::Noeviction, "";
    /// The number of databases available to SELECT.
    databases: u64, Number, 16, "";
    /// Allows all commands, overriding restricted_commands, lua_scripting and functions.
    unrestricted: bool, Switch, false, "";
    /// Commands, or subcommands such as config|set, that are refused with NOPERM. This also applies
    /// inside transactions and scripts.
    restricted_commands: Vec<String>, Texts, RESTRICTED.iter().map(ToString::to_string).collect(), "";
    /// Allows EVAL, EVAL_RO, EVALSHA, EVALSHA_RO and SCRIPT. If false, they are refused with
    /// NOPERM.
    lua_scripting: bool, Switch, true, "";
    /// Allows FUNCTION, FCALL and FCALL_RO. If false, they are refused with NOPERM.
    functions: bool, Switch, false, "";
    /// How a standby handles clients. If false, it forwards them to the primary. If true, it
    /// replies -MOVED with the primary's announced address, and the read-only subcommands of
    /// CLUSTER and COMMAND are allowed because cluster drivers need them.
    redirect: bool, Switch, false, "";
    /// The consistency of reads at a standby after READONLY. With stale, data is at most
    /// standby_staleness_ms old. With linearizable, the standby first checks with the primary,
    /// which costs a round trip but never misses an acknowledged synchronous write.
    standby_reads: StandbyReads, Text, StandbyReads::Stale, "";
    /// The maximum staleness of reads at a standby after READONLY, in milliseconds. The standby
    /// checks with the primary periodically, so clocks need not be synchronized. A read that would
    /// exceed the limit waits for the primary, and is refused after 2 seconds.
    standby_staleness_ms: u64, Number, 1000, "";
    /// Closes client connections that are idle for this many seconds. 0 = never.
    idle_timeout_s: u64, Number, 0, "";

    /// The interval between the primary's heartbeats, in milliseconds.
    heartbeat_ms: u64, Number, 100, "";
    /// The minimum time that a node waits before it starts an election, in milliseconds, after the
    /// primary has been unreachable for election_timeout_max_ms. If the primary's process has
    /// exited, the node waits only for its lease. A value above 300 lengthens the lease too.
    election_timeout_min_ms: u64, Number, 300, "";
    /// The maximum of that wait, and the time before it starts, in milliseconds. Use the same value
    /// on every node. To change it, restart the nodes one at a time while all are healthy.
    election_timeout_max_ms: u64, Number, 400, "";

    /// The number of threads that serve connections. 0 = half the number of cores, up to 16. A
    /// node without standbys uses at least two for clients on other machines, if it has two cores.
    io_threads: u64, Number, 0, "";
    /// A listener without TLS, for development. Only loopback addresses are accepted, and a warning
    /// is logged at every start.
    insecure_plaintext: Option<SocketAddr>, Text, None, "\"127.0.0.1:6380\"";

    /// The size of one log segment in bytes.
    log_segment_bytes: u64, Number, 64 << 20, "";
    /// The maximum size of the log on disk, in bytes. Above it, the node raises an alarm and stops
    /// retaining entries, first for the archive and then for lagging nodes.
    /// The default value stands for 8 GiB or a quarter of the disk (disk_mib), whichever is more.
    log_disk_cap_bytes: u64, Number, limits::LOG_CAP, "";
    /// The interval between scrubs, which read the whole log and store and verify their checksums,
    /// in seconds. 0 = no scrubbing while the node runs.
    scrub_interval_s: u64, Number, 86_400, "";
    /// The disk quota for all of the node's data, in MiB. Free space is measured against it. 0 =
    /// the size of the file system.
    disk_mib: u64, Number, 0, "";
    /// Commands that add data are refused when free disk space falls below this many MiB.
    /// Compaction temporarily needs as much space as the data, so `maxmemory` or more is best.
    disk_low_mib: u64, Number, limits::LOG_SPACE_LOW >> 20, "";
    /// Reserved disk space in MiB. It is released when the disk is nearly full, so that deletes and
    /// the log can continue. All writes are refused when less than a quarter of it is left.
    /// Unless this is 0, store_backlog_bytes is added, for the writes that were already accepted.
    /// So is the growth of the store's buffers, at most six times store_window_bytes.
    disk_ballast_mib: u64, Number, limits::LOG_BALLAST_LEN >> 20, "";
    /// The size of the buffer that collects committed changes before they are written to the store
    /// as one sorted run, in bytes. A larger buffer coalesces more writes and costs twice its size
    /// in memory. Some nodes use up to a quarter less, so that they do not all flush at once.
    /// While keys are overwritten, the buffer grows up to fourfold into unused `maxmemory`.
    store_window_bytes: u64, Number, limits::STORE_WINDOW_BYTES as u64, "";
    /// Writes wait when this many bytes of changes have not yet reached the store, not counting the
    /// growth of its buffers beyond store_window_bytes.
    store_backlog_bytes: u64, Number, limits::STORE_BACKLOG_BYTES as u64, "";
    /// The longest time before a change is written to the store, in milliseconds. This limits how
    /// much of the log is replayed at a restart.
    store_flush_interval_ms: u64, Number, 10_000, "";

    /// When a write is acknowledged. With sync, after a majority of the nodes has it on disk. With
    /// async, once it is executed, so a crash can lose the last writes. Use the same value on every
    /// node. CONFIG SET overrides it, and so can a user or a connection.
    durability: Durability, Text, Durability::Sync, "";
    /// Asynchronous replies wait while a write has been uncommitted for this many milliseconds,
    /// from 1 to 10000. This limits what a crash can lose.
    async_lag_ms: u64, Number, 100, "";
    /// Keeps rarely used values only on disk, so that the service holds four times memory_mib in
    /// data. The disk should have sixteen times memory_mib. Once a primary has started with this
    /// key, the whole service is tiered until CONFIG SET tiered no.
    tiered: bool, Switch, false, "";
    /// The IP addresses and CIDR blocks that may connect, separated by spaces, until CONFIG SET
    /// allow-list overrides them. Empty = all.
    allow_list: String, Text, String::new(), "";
    /// Also serves Upstash's REST protocol on the client port. Use the same value on every node.
    /// CONFIG SET overrides it.
    http: bool, Switch, false, "";
    /// Allows ROLE and serves reads at the replica endpoint without READONLY, as Sentinel clients
    /// expect. Use the same value on every node. CONFIG SET overrides it.
    sentinel: bool, Switch, false, "";
    /// The host:port at which clients reach the primary through a gateway. SENTINEL reports it.
    /// Empty = the primary's announced address.
    service_endpoint: String, Text, String::new(), "";
    /// The host:port at which clients reach the standbys through a gateway. SENTINEL reports it,
    /// and its clients see the role of a replica. Empty = none.
    replica_endpoint: String, Text, String::new(), "";
    /// The file that lists the service's shards, which the supervisor writes. Empty =
    /// shard-directory.json beside peer_ca, once that exists.
    shard_directory: PathBuf, Text, PathBuf::new(), "";
    /// A file with the key that encrypts data_dir: 64 hexadecimal digits. Keep it on another disk.
    /// To change the key while the node runs, add the new key as the first line. Encryption cannot
    /// be turned on or off for a directory that holds data. Empty = no encryption.
    disk_key: PathBuf, Text, PathBuf::new(), "";
    /// A shell command that prints what the disk_key file would contain, for example by asking a
    /// key service. It runs at startup and then every minute.
    disk_key_command: String, Text, String::new(), "";
}

/// The commands that are refused by default (`restricted_commands`).
pub const RESTRICTED: [&str; 16] = [
    "bgrewriteaof",
    "cluster",
    "command",
    "debug",
    "failover",
    "migrate",
    "role",
    "slaveof",
    "acl",
    "bgsave",
    "config",
    "lastsave",
    "monitor",
    "replicaof",
    "save",
    "shutdown",
];

fn wildcard_addr(port: u16) -> SocketAddr {
    SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), port)
}

impl Node {
    /// The memory limit of the data set, in bytes.
    #[must_use]
    pub fn maxmemory(&self) -> u64 {
        maxmemory(self.memory_mib, self.maxmemory_percent)
    }

    /// The `host:port` that is reported to clients.
    #[must_use]
    pub fn announced(&self) -> String {
        if self.announced.is_empty() {
            self.client_addr.to_string()
        } else {
            self.announced.clone()
        }
    }

    /// The number of threads that load the data: `io_threads`, or one per core.
    #[must_use]
    pub fn threads(&self) -> usize {
        match self.io_threads {
            0 => std::thread::available_parallelism().map_or(1, std::num::NonZero::get),
            n => n as usize,
        }
    }

    /// The number of threads for Raft's tasks: half of [`Node::threads`], and at most two. The
    /// tasks of a commit run one after another, so further threads only add wakeups.
    #[must_use]
    pub fn raft_threads(&self) -> usize {
        (self.threads() / 2).clamp(1, 2)
    }

    /// The number of threads that serve connections: `io_threads`, or half the cores. The default
    /// is at most sixteen, because all threads execute writes under one lock.
    #[must_use]
    pub fn client_threads(&self) -> usize {
        match self.io_threads {
            0 => (self.threads() / 2).clamp(1, 16),
            n => n as usize,
        }
    }
}

/// The default for `maxmemory`, as a percentage of the plan's memory.
pub const MAXMEMORY_PERCENT: u64 = 70;

/// The memory limit of the data set in bytes: `percent` of `memory_mib`.
pub fn maxmemory(memory_mib: u64, percent: u64) -> u64 {
    (memory_mib << 20) / 100 * percent
}

/// A tiered node holds this many times its memory in data, and should have this many times as much
/// disk space: for the store, a compaction of all of it, the log and a backup's checkpoint.
pub const TIERED_DATA_FACTOR: u64 = 4;
pub const TIERED_DISK_FACTOR: u64 = 16;
/// One part in this many of that space may be the reserve below which writes are refused.
const TIERED_RESERVE_SHARE: u64 = 8;

/// The disk size that a tiered node with the default `disk_low_mib` needs, in MiB.
#[must_use]
pub fn tiered_disk_mib(memory_mib: u64) -> u64 {
    let disk_mib = memory_mib * TIERED_DISK_FACTOR;
    let reserve_mib = limits::LOG_SPACE_LOW >> 20;
    disk_mib + reserve_mib.saturating_sub(disk_mib / TIERED_RESERVE_SHARE)
}

/// The part of a disk that counts for [`maxdata`], if writes stop at `reserve_bytes` of free space.
#[must_use]
pub fn usable_disk_bytes(disk_bytes: u64, reserve_bytes: u64) -> u64 {
    let free = disk_bytes.saturating_sub(reserve_bytes);
    disk_bytes.min(free.saturating_add(free / (TIERED_RESERVE_SHARE - 1)))
}

/// The default limit on the data of a tiered node in bytes. It is lower if a disk of `disk_bytes`
/// could not hold so much safely, but never below the node's memory.
#[must_use]
pub fn maxdata(memory_mib: u64, disk_bytes: u64) -> u64 {
    let memory = memory_mib << 20;
    (disk_bytes / (TIERED_DISK_FACTOR / TIERED_DATA_FACTOR))
        .clamp(memory, memory.saturating_mul(TIERED_DATA_FACTOR))
}

/// The client limit of a node with `memory_mib` MiB of memory.
#[must_use]
pub fn maxclients(memory_mib: u64) -> u64 {
    memory_mib.saturating_mul(4).max(10_000)
}
