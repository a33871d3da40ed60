//! Run-time settings that connections read without the engine lock, and the stall that DEBUG SLEEP
//! causes.
//!
//! Invariant: each value equals what CONFIG GET shows, unless a built-in limit caps it.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use parking_lot::Mutex;

use pontoon_common::limits::{BULK_LEN_MAX, REQUEST_LEN_MAX};
use pontoon_engine::EngineState;
use pontoon_engine::command::table::{self, Spec};
use pontoon_keyspace::mutation::Mutation;
use pontoon_keyspace::system::Table;
use pontoon_net::allowlist::Allow;

use super::Options;
use super::tls_policy::TlsPolicy;
use crate::logins::Logins;

/// The default of tcp-keepalive. Azure's load balancer resets a connection after 240 idle seconds,
/// which is less than Redis's default.
const KEEPALIVE_S: u64 = 120;

/// The commands that `restricted-commands` denies to all users.
pub(crate) struct Restricted {
    /// The configured names, in lower case.
    names: Mutex<BTreeSet<String>>,
    /// For each command, whether it or its parent (CONFIG for CONFIG GET) is
    /// restricted. Every request checks this, and an atomic flag is cheaper to read than a table
    /// behind an `ArcSwap`.
    ids: Vec<AtomicBool>,
}

impl Restricted {
    /// Restricts the named commands.
    pub(crate) fn new(names: BTreeSet<String>) -> Restricted {
        let restricted = Restricted {
            names: Mutex::default(),
            ids: table::all().map(|_| AtomicBool::new(false)).collect(),
        };
        restricted.set(names);
        restricted
    }

    /// Replaces the set of restricted commands.
    pub(crate) fn set(&self, names: BTreeSet<String>) {
        self.set_except(names, &[]);
    }

    /// Replaces the set of restricted commands, and exempts the subcommands in `allowed`.
    pub(crate) fn set_except(&self, names: BTreeSet<String>, allowed: &[&str]) {
        let top = |spec: &Spec| spec.container.map(|id| id.spec().full_name);
        for (spec, flag) in table::all().zip(&self.ids) {
            // COMMANDLOG shows the slow log too, so restricting SLOWLOG restricts it as well.
            let is_named = |name: &str| {
                names.contains(name) || names.contains(&name.replace("commandlog", "slowlog"))
            };
            let named = is_named(spec.full_name) || top(spec).is_some_and(is_named);
            flag.store(named && !allowed.contains(&spec.full_name), Relaxed);
        }
        *self.names.lock() = names;
    }

    /// Returns the configured names, sorted.
    pub(crate) fn names(&self) -> Vec<String> {
        self.names.lock().iter().cloned().collect()
    }

    /// Whether a command is restricted.
    pub(crate) fn contains(&self, spec: &Spec) -> bool {
        self.ids[spec.id.index()].load(Relaxed)
    }
}

/// The settings for connections that can change at run time.
pub struct RuntimeConfig {
    pub(crate) restricted: Restricted,
    /// Whether SCRIPT and the EVAL family are enabled.
    pub(crate) scripting: AtomicBool,
    /// Whether FUNCTION, FCALL and FCALL_RO are enabled.
    pub(crate) functions: AtomicBool,
    /// Standbys reply with `-MOVED` instead of forwarding.
    pub(crate) redirect: AtomicBool,
    /// Subscribers are disconnected at a failover, so that their drivers know that messages may be
    /// lost.
    pub(crate) close_subscribers: AtomicBool,
    /// The addresses that may connect.
    pub allow: ArcSwap<Allow>,
    /// The TLS versions that clients may use.
    pub tls: TlsPolicy,
    pub(crate) maxclients: AtomicUsize,
    /// Idle clients are disconnected after this many seconds; 0: never.
    pub timeout_s: AtomicU64,
    /// tcp-keepalive for new connections: the idle seconds before the first probe. 0 disables it.
    pub(crate) keepalive_s: AtomicU64,
    /// proto-max-bulk-len: the maximum length of one argument, in bytes.
    pub(crate) bulk_len_max: AtomicUsize,
    /// client-query-buffer-limit: the maximum length of one request, in bytes.
    pub(crate) request_len_max: AtomicUsize,
    /// busy-reply-threshold: how long a script may run before other clients get BUSY. 0 means
    /// never.
    pub(crate) busy_after_ms: AtomicU64,
    /// DEBUG SET-DISABLE-DENY-SCRIPTS: scripts may call DEBUG PROTOCOL and DEBUG SLEEP.
    pub(crate) debug_in_scripts: AtomicBool,
    /// The `run_id` of INFO: 40 random hexadecimal digits, generated at each start.
    pub(crate) run_id: String,
    pub(crate) ordered_writes: AtomicBool,
    /// A copy of acllog-max-len, for a denial that happens without the engine's lock.
    pub(crate) acl_log_len_max: AtomicUsize,
    pub(crate) http: AtomicBool,
    pub(crate) sentinel: AtomicBool,
    /// Counts the changes of the users and of the write mode, from which routers cache conclusions.
    pub(crate) policy_version: AtomicU64,
    pub(crate) logins: Logins,
    started: Instant,
    /// The end of the current DEBUG SLEEP in milliseconds after `started`, or 0 if there is none.
    asleep_until: AtomicU64,
}

impl RuntimeConfig {
    /// Creates the settings at startup.
    pub(crate) fn new(options: &Options) -> RuntimeConfig {
        let id: [u8; 20] = rand::random();
        RuntimeConfig {
            restricted: Restricted::new(options.restricted.clone()),
            scripting: AtomicBool::new(options.scripting),
            functions: AtomicBool::new(options.functions),
            redirect: AtomicBool::new(options.redirect),
            close_subscribers: AtomicBool::new(true),
            allow: ArcSwap::default(),
            tls: TlsPolicy::default(),
            maxclients: AtomicUsize::new(options.maxclients),
            timeout_s: AtomicU64::new(0),
            keepalive_s: AtomicU64::new(KEEPALIVE_S),
            bulk_len_max: AtomicUsize::new(BULK_LEN_MAX),
            request_len_max: AtomicUsize::new(REQUEST_LEN_MAX),
            busy_after_ms: AtomicU64::new(5000),
            debug_in_scripts: AtomicBool::new(false),
            run_id: hex::encode(id),
            ordered_writes: AtomicBool::new(true),
            acl_log_len_max: AtomicUsize::new(128),
            http: AtomicBool::new(false),
            sentinel: AtomicBool::new(false),
            policy_version: AtomicU64::new(0),
            logins: Logins::default(),
            started: Instant::now(),
            asleep_until: AtomicU64::new(0),
        }
    }

    /// Whether the service speaks the protocol of Redis Cluster.
    pub(crate) fn redirects(&self) -> bool {
        self.redirect.load(Relaxed)
    }

    /// Whether a pipeline's writes run in order, and MSET and its relatives atomically, even if
    /// their keys are on different shards.
    #[inline]
    pub(crate) fn orders_writes(&self) -> bool {
        self.ordered_writes.load(Relaxed)
    }

    /// Whether the client port also serves Upstash's REST protocol.
    pub(crate) fn serves_http(&self) -> bool {
        self.http.load(Relaxed)
    }

    /// Whether the service behaves as Sentinel clients expect.
    pub(crate) fn acts_as_sentinel(&self) -> bool {
        self.sentinel.load(Relaxed)
    }

    /// Whether subscribers are disconnected by a failover.
    pub(crate) fn closes_subscribers(&self) -> bool {
        self.close_subscribers.load(Relaxed)
    }

    /// How long a script may run before other clients get BUSY. Zero means never.
    pub(crate) fn busy_after(&self) -> Duration {
        Duration::from_millis(self.busy_after_ms.load(Relaxed))
    }

    /// Stalls all commands until `deadline`, for DEBUG SLEEP. Raft and the log continue.
    pub(crate) fn sleep_until(&self, deadline: Instant) {
        let ms = deadline.saturating_duration_since(self.started).as_millis() as u64;
        // Round up, so that no other client resumes before the client that sent DEBUG SLEEP.
        self.asleep_until.fetch_max(ms + 1, Relaxed);
    }

    /// Returns the end of the current DEBUG SLEEP, if there is one.
    pub(crate) fn sleep_deadline(&self) -> Option<Instant> {
        let until = match self.asleep_until.load(Relaxed) {
            0 => return None,
            ms => self.started + Duration::from_millis(ms),
        };
        if until > Instant::now() {
            return Some(until);
        }
        self.asleep_until.store(0, Relaxed);
        None
    }
}

/// Applies the node's configuration keys `http` and `sentinel`, which are not in [`Options`].
pub fn set_protocols(live: &RuntimeConfig, http: bool, sentinel: bool) {
    live.http.store(http, Relaxed);
    live.sentinel.store(sentinel, Relaxed);
}

/// Stores an entry among the settings that no client has asked for. Does nothing unless this node
/// is the primary and can write, so the caller checks the result later.
pub fn store_entry(core: &mut EngineState, name: &str, value: &str) {
    if !core.is_serving() {
        return;
    }

    core.tick();
    let entry = Mutation::SystemPut {
        table: Table::Settings as u8,
        name: name.as_bytes(),
        value: value.as_bytes(),
    };
    if core.ctx(0).mutate(entry).is_ok() {
        core.refresh_settings();
    }
}

#[cfg(test)]
mod tests {
    use pontoon_engine::command::table::by_full_name;

    use super::*;

    #[test]
    fn a_command_removed_from_the_list_is_allowed_again() {
        let restricted = Restricted::new(["config".to_string()].into());
        let has = |name: &str| restricted.contains(by_full_name(name.as_bytes()).unwrap());
        assert!(has("config") && has("config|get") && !has("save"));
        restricted.set(["save".to_string()].into());
        assert!(!has("config") && !has("config|get") && has("save"));
        assert_eq!(restricted.names(), ["save"]);
        restricted.set(["slowlog|get".to_string()].into());
        assert!(has("commandlog|get") && !has("commandlog|len"));
    }
}
