//! Key tracking for client-side caching: which clients may have cached a key, and which must be
//! notified of a change.
//!
//! The readers of a key are remembered until it changes, and are then notified once. Clients in
//! broadcasting mode are notified of every change under their prefixes. As in Redis, keys are
//! tracked by name regardless of the database.
//!
//! Invariant: invalidations are queued as soon as a change is executed, which may be before it
//! commits. The caller of [`Tracking::drain`] must hold them back until the commit, except for
//! clients with asynchronous durability.

mod reads;

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use rand::rngs::SmallRng;
use serde::{Deserialize, Serialize};

use pontoon_common::memory::{self, STEP};

use self::reads::{Read, Reads};
use super::Args;
use super::table::{self, Flags, Spec};
use crate::limits::TRACKING_FORGET_PER_COMMAND_MAX;

/// Maximum size in bytes of the table of tracked keys, however much memory the node has. It keeps
/// the table's indexes within 32 bits.
const TABLE_BYTES_MAX: usize = 2 << 30;

/// Returns the memory used by the table of tracked keys, in bytes.
pub fn table_bytes(tracking: &Tracking) -> usize {
    tracking.reads.bytes
}

/// A client's CLIENT TRACKING options.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Options {
    pub broadcast: bool,
    /// Only reads that follow CLIENT CACHING YES are tracked.
    pub opt_in: bool,
    /// Reads that follow CLIENT CACHING NO are not tracked.
    pub opt_out: bool,
    /// The client is not notified of its own changes.
    pub no_loop: bool,
    /// REDIRECT: the ID of the client that receives this client's invalidations; 0 for none.
    pub redirect: u64,
    /// The key prefixes that the client tracks in broadcasting mode.
    pub prefixes: BTreeSet<Vec<u8>>,
}

/// A tracking client's ID, and the ID of the client to which it redirects its invalidations (0 for
/// none).
pub type Recipient = (u64, u64);

/// Keys that some clients must drop from their caches.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Invalidation {
    /// The keys to invalidate, or `None` for all keys.
    pub keys: Option<Vec<Bytes>>,
    pub to: Vec<Recipient>,
}

/// The state of one BCAST key prefix: the clients that track it, and the keys changed since the
/// last broadcast, each with the ID of the client that last wrote it.
#[derive(Default)]
struct Prefix {
    clients: BTreeSet<u64>,
    changed: BTreeMap<Bytes, u64>,
}

/// This node's CLIENT TRACKING state: the tracking clients, their keys and prefixes, and the
/// invalidations not yet sent.
pub struct Tracking {
    clients: BTreeMap<u64, Options>,
    reads: Reads,
    /// Returns the maximum size of `reads` in bytes, which is an eighth of the plan's memory. Above
    /// that size, random keys are invalidated.
    bytes_max: fn() -> usize,
    /// Total size of the entries that were evicted from `reads` to meet `bytes_max` and whose
    /// invalidations are still in `pending`.
    evicted_bytes: usize,
    prefixes: BTreeMap<Bytes, Prefix>,
    changed: bool,
    pending: Vec<Invalidation>,
    /// tracking-table-max-keys: the maximum number of tracked keys; 0 is unlimited.
    pub keys_max: usize,
}

impl Default for Tracking {
    fn default() -> Self {
        Tracking {
            clients: BTreeMap::new(),
            reads: Reads::default(),
            bytes_max: || {
                memory::share_of_plan(8)
                    .unwrap_or(usize::MAX)
                    .min(TABLE_BYTES_MAX)
            },
            evicted_bytes: 0,
            prefixes: BTreeMap::new(),
            changed: false,
            pending: Vec::new(),
            keys_max: 1_000_000,
        }
    }
}

impl Tracking {
    /// The number of clients with tracking enabled.
    pub fn clients(&self) -> usize {
        self.clients.len()
    }

    /// The number of tracked keys.
    pub fn keys(&self) -> usize {
        self.reads.len()
    }

    /// The number of tracked (key, client) pairs.
    pub fn items(&self) -> usize {
        self.reads.items
    }

    /// The number of broadcast prefixes.
    pub fn prefixes(&self) -> usize {
        self.prefixes.len()
    }

    /// A client's options, if it has tracking enabled.
    pub fn options(&self, client: u64) -> Option<&Options> {
        self.clients.get(&client)
    }

    /// Enables tracking for a client, or replaces its options. Prefixes accumulate.
    pub fn enable(&mut self, client: u64, mut options: Options) {
        if options.broadcast {
            if options.prefixes.is_empty() {
                options.prefixes.insert(Vec::new());
            }
            if let Some(before) = self.clients.get(&client) {
                options.prefixes.extend(before.prefixes.iter().cloned());
            }
            for prefix in &options.prefixes {
                let prefix = Bytes::copy_from_slice(prefix);
                let entry = self.prefixes.entry(prefix).or_default();
                entry.clients.insert(client);
            }
        }
        self.clients.insert(client, options);
    }

    /// Disables tracking for a client.
    pub fn disable(&mut self, client: u64) {
        let Some(options) = self.clients.remove(&client) else {
            return;
        };
        // When the last tracking client leaves, free the table only if it is large. A small one is
        // kept so that INFO still counts its keys, as in Redis.
        if self.clients.is_empty() && self.reads.bytes > STEP {
            self.reads = Reads::default();
        }

        for prefix in &options.prefixes {
            if let Some(entry) = self.prefixes.get_mut(&prefix[..]) {
                entry.clients.remove(&client);
                if entry.clients.is_empty() {
                    self.prefixes.remove(&prefix[..]);
                }
            }
        }
    }

    fn add_reads(&mut self, client: u64, caching: bool, spec: &Spec, args: Args<'_>) {
        let Some(options) = self.clients.get(&client) else {
            return;
        };
        let untracked = options.opt_in && !caching || options.opt_out && caching;
        let reads = spec.has(Flags::READONLY) && !spec.has(Flags::PUBSUB);
        if options.broadcast || untracked || !reads {
            return;
        }

        let bytes_max = (self.bytes_max)();
        for key in table::keys(spec, args) {
            self.reads.insert(args[key.at], client, |readers| {
                // Remove the clients that have disconnected or disabled tracking. Otherwise they
                // would stay listed forever under a key that never changes.
                if readers.len() > 2 * self.clients.len() {
                    readers.retain(|id| self.clients.contains_key(id));
                }
            });

            // The table is far over its limit. Invalidating that many keys by name would take more
            // memory than tracking them, so invalidate all keys. The client gets that invalidation
            // after this command's reply, so the command's remaining keys need not be tracked.
            if self.reads.bytes > bytes_max + bytes_max / 8 {
                return self.touch_all();
            }
        }
    }

    /// Returns those of `keys` that `client` would stop tracking unnoticed by changing them.
    pub(crate) fn no_loop_reads<'a>(
        &self,
        client: u64,
        keys: impl Iterator<Item = &'a [u8]>,
    ) -> Vec<&'a [u8]> {
        if !self.clients.get(&client).is_some_and(|own| own.no_loop) {
            return Vec::new();
        }
        keys.filter(|key| self.reads.has_reader(key, client))
            .collect()
    }

    /// Tracks the [`Tracking::no_loop_reads`] again after their change.
    pub(crate) fn restore_reads(&mut self, client: u64, keys: &[&[u8]]) {
        for key in keys {
            self.reads.insert(key, client, |_| {});
        }
    }

    /// Invalidates random keys until the table is within its limits.
    pub fn bound(&mut self, rng: &mut SmallRng) {
        for _ in 0..TRACKING_FORGET_PER_COMMAND_MAX {
            if self.keys_max == 0 || self.reads.len() <= self.keys_max {
                break;
            }
            let read = self.reads.remove_random(rng);
            self.invalidate(&read, 0);
        }

        let bytes_max = (self.bytes_max)();
        while self.reads.bytes > bytes_max && self.evicted_bytes < bytes_max / 16 {
            let read = self.reads.remove_random(rng);
            if self.invalidate(&read, 0) {
                self.evicted_bytes += read.bytes();
            }
        }
    }

    /// Invalidates a changed key. `by` is the client whose request is running, or 0.
    ///
    /// `sender` is the same client, or 0 if a script or expiry made the change. As in Redis, NOLOOP
    /// does not suppress the broadcast of such changes.
    #[inline]
    pub(crate) fn touch(&mut self, key: &[u8], by: u64, sender: u64) {
        if !self.reads.is_empty() || !self.prefixes.is_empty() {
            self.record_change(key, by, sender);
        }
    }

    fn record_change(&mut self, key: &[u8], by: u64, sender: u64) {
        for (prefix, entry) in &mut self.prefixes {
            if key.starts_with(prefix) {
                entry.changed.insert(Bytes::copy_from_slice(key), sender);
                self.changed = true;
            }
        }
        if let Some(read) = self.reads.remove(key) {
            self.invalidate(&read, by);
        }
    }

    /// Queues an invalidation for the readers of one key, which client `by` changed. Returns
    /// whether any client is notified.
    fn invalidate(&mut self, read: &Read, by: u64) -> bool {
        let recipient_of = |client: &u64| {
            let options = self.clients.get(client)?;
            let own = options.no_loop && *client == by;
            (!options.broadcast && !own).then_some((*client, options.redirect))
        };
        let to: Vec<Recipient> = read.readers().iter().filter_map(recipient_of).collect();
        if to.is_empty() {
            return false;
        }

        let keys = Some(vec![Bytes::copy_from_slice(&read.name)]);
        self.pending.push(Invalidation { keys, to });
        true
    }

    /// Invalidates all keys for every client, and clears the table.
    pub fn touch_all(&mut self) {
        self.reads = Reads::default();
        for prefix in self.prefixes.values_mut() {
            prefix.changed.clear();
        }
        self.changed = false;

        let to: Vec<Recipient> = self
            .clients
            .iter()
            .map(|(id, o)| (*id, o.redirect))
            .collect();

        // Send only one message when several databases are flushed in a row.
        let is_repeat = self
            .pending
            .last()
            .is_some_and(|last| last.keys.is_none() && last.to == to);
        if !to.is_empty() && !is_repeat {
            self.pending.push(Invalidation { keys: None, to });
        }
    }

    /// Whether no invalidation is pending.
    #[inline]
    pub(crate) fn is_quiet(&self) -> bool {
        self.pending.is_empty() && !self.changed
    }

    /// Removes and returns the pending invalidations. Those for BCAST clients are included only if
    /// `include_broadcasts` is set. Callers normally set it once per batch, so that one message
    /// carries many keys.
    pub(crate) fn drain(&mut self, include_broadcasts: bool) -> Vec<Invalidation> {
        if include_broadcasts && self.changed {
            self.broadcast();
        }
        self.evicted_bytes = 0;
        std::mem::take(&mut self.pending)
    }

    /// Removes `client` from the pending invalidations, and returns the keys that it must drop from
    /// its cache. Returns no keys if the client uses REDIRECT.
    pub fn take_own(&mut self, client: u64) -> Vec<Bytes> {
        let mut own = Vec::new();
        self.pending.retain_mut(|invalidation| {
            // Use a binary search: the recipients are sorted by ID, there may be thousands, and
            // this runs for each command.
            let at = invalidation.to.binary_search(&(client, 0));
            if let (Ok(at), Some(keys)) = (at, &invalidation.keys) {
                own.extend(keys.iter().cloned());
                invalidation.to.remove(at);
            }
            !invalidation.to.is_empty()
        });
        own
    }

    fn broadcast(&mut self) {
        self.changed = false;
        for prefix in self.prefixes.values_mut() {
            if prefix.changed.is_empty() {
                continue;
            }

            let changed = std::mem::take(&mut prefix.changed);
            let mut to = Vec::new();
            for id in &prefix.clients {
                let Some(options) = self.clients.get(id) else {
                    continue;
                };
                let recipient = (*id, options.redirect);
                if !options.no_loop {
                    to.push(recipient);
                    continue;
                }
                let others = changed.iter().filter(|(_, by)| *by != id);
                let keys: Vec<Bytes> = others.map(|(key, _)| key.clone()).collect();
                if !keys.is_empty() {
                    self.pending.push(Invalidation {
                        keys: Some(keys),
                        to: vec![recipient],
                    });
                }
            }

            if !to.is_empty() {
                let keys = Some(changed.into_keys().collect());
                self.pending.push(Invalidation { keys, to });
            }
        }
    }
}

/// Tracks the keys that a client's command has read. `caching` is set after CLIENT CACHING.
pub fn track_reads(
    tracking: &mut Tracking,
    client: u64,
    caching: bool,
    spec: &Spec,
    args: Args<'_>,
) {
    tracking.add_reads(client, caching, spec, args);
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    fn options(change: impl FnOnce(&mut Options)) -> Options {
        let mut options = Options::default();
        change(&mut options);
        options
    }

    fn read(tracking: &mut Tracking, client: u64, request: &str) {
        let args: Vec<&[u8]> = request.split(' ').map(str::as_bytes).collect();
        let spec = table::resolve(&args).expect("a command");
        tracking.add_reads(client, false, spec, &args);
    }

    fn drain_as_text(tracking: &mut Tracking) -> Vec<String> {
        let text = |i: Invalidation| {
            let keys = i.keys.map(|keys| {
                let keys: Vec<_> = keys.iter().map(|k| String::from_utf8_lossy(k)).collect();
                keys.join(",")
            });
            let to: Vec<u64> = i.to.iter().map(|(id, _)| *id).collect();
            format!("{} to {to:?}", keys.unwrap_or("*".into()))
        };
        tracking.drain(true).into_iter().map(text).collect()
    }

    #[test]
    fn readers_are_notified_once() {
        let mut tracking = Tracking::default();
        tracking.enable(1, Options::default());
        tracking.enable(2, options(|o| o.no_loop = true));
        tracking.enable(3, options(|o| o.opt_in = true));
        for client in [1, 2, 3, 4] {
            read(&mut tracking, client, "mget a b");
        }
        read(&mut tracking, 1, "set w x");
        assert_eq!((tracking.keys(), tracking.items()), (2, 4));

        tracking.touch(b"a", 2, 2);
        tracking.touch(b"a", 1, 1);
        assert_eq!(drain_as_text(&mut tracking), ["a to [1]"]);
        tracking.touch(b"b", 0, 0);
        assert_eq!(drain_as_text(&mut tracking), ["b to [1, 2]"]);
        assert_eq!(
            (tracking.keys(), tracking.items(), table_bytes(&tracking)),
            (0, 0, 0)
        );

        read(&mut tracking, 1, "get a");
        tracking.disable(1);
        tracking.touch(b"a", 0, 0);
        assert!(tracking.is_quiet(), "no reader is left");
    }

    #[test]
    fn disconnected_readers_are_pruned_from_unchanged_keys() {
        let mut tracking = Tracking::default();
        tracking.enable(1, Options::default());
        read(&mut tracking, 1, "get a");
        for client in 2..1000 {
            tracking.enable(client, Options::default());
            read(&mut tracking, client, "get a");
            tracking.disable(client);
            assert!(
                tracking.items() <= 4,
                "{} readers of two that track",
                tracking.items()
            );
        }
        tracking.touch(b"a", 0, 0);
        assert_eq!(drain_as_text(&mut tracking), ["a to [1]"]);
        assert_eq!((tracking.keys(), tracking.items()), (0, 0));
    }

    #[test]
    fn prefixes() {
        let mut tracking = Tracking::default();
        let with = |prefixes: &[&str], no_loop| {
            options(|o| {
                o.broadcast = true;
                o.no_loop = no_loop;
                o.prefixes = prefixes.iter().map(|p| p.as_bytes().to_vec()).collect();
            })
        };

        tracking.enable(1, with(&["a", "b"], false));
        tracking.enable(2, with(&["a"], true));
        tracking.enable(3, with(&[], false));
        assert_eq!(tracking.prefixes(), 3);

        for (key, by) in [("a1", 2), ("b1", 2), ("c1", 2), ("a2", 1)] {
            tracking.touch(key.as_bytes(), by, by);
        }
        assert!(
            tracking.drain(false).is_empty(),
            "broadcasts wait for the proposal"
        );
        assert_eq!(
            drain_as_text(&mut tracking),
            [
                "a1,a2,b1,c1 to [3]",
                "a2 to [2]",
                "a1,a2 to [1]",
                "b1 to [1]"
            ]
        );

        tracking.disable(1);
        assert_eq!(tracking.prefixes(), 2);
        tracking.touch(b"a1", 2, 0);
        assert_eq!(
            drain_as_text(&mut tracking),
            ["a1 to [3]", "a1 to [2]"],
            "a script of client 2 did it"
        );

        tracking.touch(b"b1", 0, 0);
        tracking.touch_all();
        tracking.touch_all();
        assert_eq!(drain_as_text(&mut tracking), ["* to [2, 3]"]);
    }

    #[test]
    fn the_table_is_bounded() {
        let mut tracking = Tracking {
            keys_max: 3,
            ..Tracking::default()
        };
        tracking.enable(1, Options::default());
        let mut rng = SmallRng::seed_from_u64(1);
        read(&mut tracking, 1, "mget a b c d e f");
        tracking.bound(&mut rng);
        assert_eq!((tracking.keys(), tracking.items()), (3, 3));
        assert_eq!(drain_as_text(&mut tracking).len(), 3);
    }

    #[test]
    fn keys_beyond_the_byte_limit_are_invalidated() {
        let mut tracking = Tracking {
            bytes_max: || 5000,
            ..Tracking::default()
        };
        tracking.enable(1, Options::default());
        let mut rng = SmallRng::seed_from_u64(1);

        let mut invalidated = BTreeSet::new();
        for n in 0..300 {
            read(&mut tracking, 1, &format!("get {n}"));
            tracking.bound(&mut rng);
            invalidated.extend(drain_as_text(&mut tracking));
        }
        assert_eq!((tracking.keys(), invalidated.len()), (100, 200));

        let names: Vec<String> = (300..900).map(|n| n.to_string()).collect();
        read(&mut tracking, 1, &format!("mget {}", names.join(" ")));
        assert_eq!(drain_as_text(&mut tracking), ["* to [1]"]);
        assert_eq!(table_bytes(&tracking), 0);
    }
}
