//! The runtime settings that commands read. They are changed by CONFIG SET or through the service's
//! settings.

use pontoon_keyspace::evict;

/// Classes of keyspace notifications, as in notify-keyspace-events.
pub mod notify {
    pub const KEYSPACE: u32 = 1 << 0; // K
    pub const KEYEVENT: u32 = 1 << 1; // E
    pub const GENERIC: u32 = 1 << 2; // g
    pub const STRING: u32 = 1 << 3; // $
    pub const LIST: u32 = 1 << 4; // l
    pub const SET: u32 = 1 << 5; // s
    pub const HASH: u32 = 1 << 6; // h
    pub const ZSET: u32 = 1 << 7; // z
    pub const EXPIRED: u32 = 1 << 8; // x
    pub const EVICTED: u32 = 1 << 9; // e
    pub const STREAM: u32 = 1 << 10; // t
    pub const KEY_MISS: u32 = 1 << 11; // m
    pub const MODULE: u32 = 1 << 13; // d
    pub const NEW: u32 = 1 << 14; // n
    /// The class `A`: all event types except `m` and `n`.
    pub const ALL: u32 =
        GENERIC | STRING | LIST | SET | HASH | ZSET | EXPIRED | EVICTED | STREAM | MODULE;
}

/// Settings of a service that take effect without a restart.
#[derive(Debug, Clone)]
pub struct Settings {
    /// The data size in bytes above which eviction starts; 0 means no limit.
    pub maxmemory: u64,
    pub eviction: evict::Settings,
    /// The enabled classes of keyspace notifications; see [`notify`].
    pub notify: u32,
    /// proto-max-bulk-len: the maximum length in bytes of an argument, and of a string that a
    /// command builds.
    pub bulk_len_max: u64,
    /// hll-sparse-max-bytes: the size above which a sparse HyperLogLog becomes dense.
    pub hll_sparse_bytes_max: usize,
    /// Whether expired keys are deleted in the background. DEBUG SET-ACTIVE-EXPIRE 0 clears it.
    pub active_expire: bool,
    /// slowlog-log-slower-than, in microseconds. A negative value disables the slow log.
    pub slowlog_slower_than_us: i64,
    /// slowlog-max-len: the maximum number of slow log entries.
    pub slowlog_len_max: usize,
    /// latency-monitor-threshold, in milliseconds. 0 disables the latency monitor.
    pub latency_monitor_ms: u64,
    /// The end of CLIENT PAUSE, in cluster time. Until then writes, expiry and eviction are
    /// suspended.
    pub paused_until: u64,
    /// min-replicas-to-write: writes are refused while fewer standbys are healthy.
    pub replicas_to_write: usize,
    /// Whether the service replicates an external server (REPLICAOF). If so, expiry and eviction
    /// are left to that server.
    pub follows: bool,
    /// Whether the current CLIENT PAUSE applies to all commands, not only to writes.
    pub pause_all: bool,
    /// Each cluster member's node ID and the newest cluster version that it supports. The version
    /// is 0 if the node did not respond.
    pub known: Vec<(u64, u32)>,
    /// Settings without a field of their own, as text. Most are only stored for CONFIG GET.
    pub shown: std::collections::BTreeMap<String, String>,
}

impl Settings {
    /// The number of healthy standbys that a write requires. As in Redis, a min-replicas-max-lag of
    /// 0 disables the check.
    pub fn replicas_wanted(&self) -> usize {
        let lag = || self.shown.get("min-replicas-max-lag");
        if self.replicas_to_write > 0 && lag().is_some_and(|lag| lag == "0") {
            return 0;
        }
        self.replicas_to_write
    }

    /// Whether a setting in `shown` is `yes`.
    pub fn is_on(&self, name: &str) -> bool {
        self.shown.get(name).is_some_and(|value| value == "yes")
    }
}

impl Default for Settings {
    fn default() -> Self {
        Settings {
            maxmemory: 0,
            eviction: evict::Settings::default(),
            notify: 0,
            bulk_len_max: pontoon_common::limits::BULK_LEN_MAX as u64,
            hll_sparse_bytes_max: 3000,
            active_expire: true,
            slowlog_slower_than_us: 10_000,
            slowlog_len_max: 128,
            latency_monitor_ms: 0,
            paused_until: 0,
            replicas_to_write: 0,
            follows: false,
            pause_all: false,
            known: Vec::new(),
            shown: Default::default(),
        }
    }
}
