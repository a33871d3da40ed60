//! What the node tells the server about its Raft group, and how the server reaches the members.

use std::pin::Pin;

use pontoon_net::transport::Stream;

/// This node's view of the cluster, which follows Raft's state.
#[derive(Debug, Clone, Default)]
pub struct ClusterView {
    pub node_id: u64,
    pub cluster_id: String,
    /// The primary, if one is known. It may be this node.
    pub leader: Option<Peer>,
    /// All members that hold data, which excludes witnesses.
    pub members: Vec<Peer>,
    pub term: u64,
}

/// A cluster member as it is reported to clients.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Peer {
    pub id: u64,
    /// `host:port` for `-MOVED` and CLUSTER SLOTS.
    pub announced: String,
    pub voter: bool,
}

/// Statistics of the log, the store and Raft, for INFO and the metrics.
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
    /// The durations of the log's fdatasync calls, in microseconds.
    pub sync_us: Option<hdrhistogram::Histogram<u64>>,
    /// Free space on the log's disk, in bytes.
    pub disk_free: u64,
    /// The number of standbys that are guaranteed to have a log entry once it is committed.
    pub sure: usize,
    /// For each other member: its announced address, the last log index that it has replicated, and
    /// whether it is reachable.
    pub followers: Vec<(String, u64, bool)>,
}

/// The server's access to other nodes.
pub trait Dial: Send + Sync {
    /// Connects to a node.
    fn dial(&self, node: u64)
    -> Pin<Box<dyn Future<Output = std::io::Result<Stream>> + Send + '_>>;

    /// Requests a read index from the primary, and waits until this node has applied it. A read is
    /// linearizable after that.
    fn read_index(&self) -> Pin<Box<dyn Future<Output = Result<u64, String>> + Send + '_>>;
}
