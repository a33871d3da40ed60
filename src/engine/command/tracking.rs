//! Key tracking for client-side caching: which clients may have cached a key, and which must be
//! notified of a change.
//!
//! The readers of a key are remembered until it changes, and are then notified once. Clients in
//! broadcasting mode are notified of every change under their prefixes. As in Redis, keys are
//! tracked by name regardless of the database.
//!
//! Invariant: `pending` holds the invalidations for the changes made so far. The code that drains
//! it sends them when those changes commit, never earlier.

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

/// The most bytes of the table on any plan. It keeps positions within 32 bits.
const TABLE_BYTES_MAX: usize = 2 << 30;

/// Bytes that the table of tracked keys takes.
pub fn table_bytes(tracking: &Tracking) -> usize {
    tracking.reads.bytes
}

/// How a client tracks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Options {
    pub broadcast: bool,
    /// Only reads that follow CLIENT CACHING YES are tracked.
    pub opt_in: bool,
    /// Reads that follow CLIENT CACHING NO are not tracked.
    pub opt_out: bool,
    /// It is not told of its own changes.
    pub no_loop: bool,
    /// The client that is told instead; 0: none.
    pub redirect: u64,
    /// What it is told of in broadcasting mode.
    pub prefixes: BTreeSet<Vec<u8>>,
}

/// A client to tell, and the client that is told instead (0: none).
pub type Recipient = (u64, u64);

/// Something that caches must forget.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Invalidation {
    /// `None`: all keys.
    pub keys: Option<Vec<Bytes>>,
    pub to: Vec<Recipient>,
}

/// A prefix that somebody broadcasts by: who, and the keys that changed with who changed them last.
#[derive(Default)]
struct Prefix {
    clients: BTreeSet<u64>,
    changed: BTreeMap<Bytes, u64>,
}

/// Everything that is tracked at this node.
pub struct Tracking {
    clients: BTreeMap<u64, Options>,
    reads: Reads,
    /// The limit of `reads`: an eighth of the plan. Beyond: random keys are invalidated.
    bytes_max: fn() -> usize,
    /// Bytes of the keys in `pending` that were invalidated for that limit.
    evicted_bytes: usize,
    prefixes: BTreeMap<Bytes, Prefix>,
    changed: bool,
    pending: Vec<Invalidation>,
    /// tracking-table-max-keys; 0: no bound.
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
    /// Clients that track.
    pub fn clients(&self) -> usize {
        self.clients.len()
    }

    /// Keys that are remembered.
    pub fn keys(&self) -> usize {
        self.reads.len()
    }

    /// Pairs of a key and a client that are remembered.
    pub fn items(&self) -> usize {
        self.reads.items
    }

    /// Prefixes that somebody broadcasts by.
    pub fn prefixes(&self) -> usize {
        self.prefixes.len()
    }

    /// How a client tracks, if it does.
    pub fn options(&self, client: u64) -> Option<&Options> {
        self.clients.get(&client)
    }

    /// A client tracks from now on, or in another way; prefixes are added to those it has.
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
                let known = self.prefixes.entry(prefix).or_default();
                known.clients.insert(client);
            }
        }
        self.clients.insert(client, options);
    }

    /// A client tracks no more.
    pub fn disable(&mut self, client: u64) {
        let Some(options) = self.clients.remove(&client) else {
            return;
        };
        // A small table stays, because INFO counts its keys as Redis does.
        if self.clients.is_empty() && self.reads.bytes > STEP {
            self.reads = Reads::default();
        }

        for prefix in &options.prefixes {
            if let Some(known) = self.prefixes.get_mut(&prefix[..]) {
                known.clients.remove(&client);
                if known.clients.is_empty() {
                    self.prefixes.remove(&prefix[..]);
                }
            }
        }
    }

    /// A client has run a command: what it read is remembered. `caching`: CLIENT CACHING was given.
    pub fn read(&mut self, client: u64, caching: bool, spec: &Spec, args: Args<'_>) {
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
                // A key may never change, so clients that have left are removed here.
                if readers.len() > 2 * self.clients.len() {
                    readers.retain(|id| self.clients.contains_key(id));
                }
            });

            // Naming this many keys would take more memory than tracking them. The flush follows
            // the reply, so it also covers the command's remaining keys.
            if self.reads.bytes > bytes_max + bytes_max / 8 {
                return self.touch_all();
            }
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

    /// A key was changed while a client's request ran (0: nobody's). `sender`: that client, where a command that it sent changed
    /// the key; 0, where a script did, or the key's time had come: NOLOOP keeps no broadcast of that back, as in Redis.
    #[inline]
    pub fn touch(&mut self, key: &[u8], by: u64, sender: u64) {
        if !self.reads.is_empty() || !self.prefixes.is_empty() {
            self.tell(key, by, sender);
        }
    }

    fn tell(&mut self, key: &[u8], by: u64, sender: u64) {
        for (prefix, known) in &mut self.prefixes {
            if key.starts_with(prefix) {
                known.changed.insert(Bytes::copy_from_slice(key), sender);
                self.changed = true;
            }
        }
        if let Some(read) = self.reads.remove(key) {
            self.invalidate(&read, by);
        }
    }

    /// Returns whether any client is notified.
    fn invalidate(&mut self, read: &Read, by: u64) -> bool {
        let told = |client: &u64| {
            let options = self.clients.get(client)?;
            let own = options.no_loop && *client == by;
            (!options.broadcast && !own).then_some((*client, options.redirect))
        };
        let to: Vec<Recipient> = read.readers().iter().filter_map(told).collect();
        if to.is_empty() {
            return false;
        }

        let keys = Some(vec![Bytes::copy_from_slice(&read.name)]);
        self.pending.push(Invalidation { keys, to });
        true
    }

    /// Everything may have changed: every client is told so, and nothing is remembered.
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
        // Said once where several databases are flushed one after the other.
        let again = self
            .pending
            .last()
            .is_some_and(|last| last.keys.is_none() && last.to == to);
        if !to.is_empty() && !again {
            self.pending.push(Invalidation { keys: None, to });
        }
    }

    /// Whether somebody is to be told of something.
    #[inline]
    pub fn is_quiet(&self) -> bool {
        self.pending.is_empty() && !self.changed
    }

    /// What is to be told, broadcasts included where `all`: as a rule they wait until the turn is over, so that a
    /// client is told of many keys at once.
    pub fn drain(&mut self, all: bool) -> Vec<Invalidation> {
        if all && self.changed {
            self.broadcast();
        }
        self.evicted_bytes = 0;
        std::mem::take(&mut self.pending)
    }

    /// Takes out what this client itself is to be told of keys that it read.
    pub fn take_own(&mut self, client: u64) -> Vec<Bytes> {
        let mut own = Vec::new();
        self.pending.retain_mut(|told| {
            // In the order of their ids. Thousands may have read a key, and each of their commands asks.
            let at = told.to.binary_search(&(client, 0));
            if let (Ok(at), Some(keys)) = (at, &told.keys) {
                own.extend(keys.iter().cloned());
                told.to.remove(at);
            }
            !told.to.is_empty()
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

#[cfg(test)]
mod tests {
    use rand::SeedableRng;

    use super::*;

    fn options(change: impl FnOnce(&mut Options)) -> Options {
        let mut options = Options::default();
        change(&mut options);
        options
    }

    fn read(t: &mut Tracking, client: u64, request: &str) {
        let args: Vec<&[u8]> = request.split(' ').map(str::as_bytes).collect();
        let spec = table::resolve(&args).expect("a command");
        t.read(client, false, spec, &args);
    }

    fn told(t: &mut Tracking) -> Vec<String> {
        let text = |i: Invalidation| {
            let keys = i.keys.map(|keys| {
                let keys: Vec<_> = keys.iter().map(|k| String::from_utf8_lossy(k)).collect();
                keys.join(",")
            });
            let to: Vec<u64> = i.to.iter().map(|(id, _)| *id).collect();
            format!("{} to {to:?}", keys.unwrap_or("*".into()))
        };
        t.drain(true).into_iter().map(text).collect()
    }

    #[test]
    fn readers_are_told_once() {
        let mut t = Tracking::default();
        t.enable(1, Options::default());
        t.enable(2, options(|o| o.no_loop = true));
        t.enable(3, options(|o| o.opt_in = true));
        for client in [1, 2, 3, 4] {
            read(&mut t, client, "mget a b");
        }
        read(&mut t, 1, "set w x");
        assert_eq!((t.keys(), t.items()), (2, 4));
        t.touch(b"a", 2, 2);
        t.touch(b"a", 1, 1);
        assert_eq!(told(&mut t), ["a to [1]"]);
        t.touch(b"b", 0, 0);
        assert_eq!(told(&mut t), ["b to [1, 2]"]);
        assert_eq!((t.keys(), t.items(), table_bytes(&t)), (0, 0, 0));
        read(&mut t, 1, "get a");
        t.disable(1);
        t.touch(b"a", 0, 0);
        assert!(t.is_quiet(), "nobody is left to be told");
    }

    #[test]
    fn readers_that_have_gone_are_forgotten_though_the_key_never_changes() {
        let mut t = Tracking::default();
        t.enable(1, Options::default());
        read(&mut t, 1, "get a");
        for client in 2..1000 {
            t.enable(client, Options::default());
            read(&mut t, client, "get a");
            t.disable(client);
            assert!(t.items() <= 4, "{} readers of two that track", t.items());
        }
        t.touch(b"a", 0, 0);
        assert_eq!(told(&mut t), ["a to [1]"]);
        assert_eq!((t.keys(), t.items()), (0, 0));
    }

    #[test]
    fn prefixes() {
        let mut t = Tracking::default();
        let with = |prefixes: &[&str], no_loop| {
            options(|o| {
                o.broadcast = true;
                o.no_loop = no_loop;
                o.prefixes = prefixes.iter().map(|p| p.as_bytes().to_vec()).collect();
            })
        };
        t.enable(1, with(&["a", "b"], false));
        t.enable(2, with(&["a"], true));
        t.enable(3, with(&[], false));
        assert_eq!(t.prefixes(), 3);
        for (key, by) in [("a1", 2), ("b1", 2), ("c1", 2), ("a2", 1)] {
            t.touch(key.as_bytes(), by, by);
        }
        assert!(t.drain(false).is_empty(), "not before the turn is over");
        assert_eq!(
            told(&mut t),
            [
                "a1,a2,b1,c1 to [3]",
                "a2 to [2]",
                "a1,a2 to [1]",
                "b1 to [1]"
            ]
        );
        t.disable(1);
        assert_eq!(t.prefixes(), 2);
        t.touch(b"a1", 2, 0);
        assert_eq!(
            told(&mut t),
            ["a1 to [3]", "a1 to [2]"],
            "a script of client 2 did it"
        );
        t.touch(b"b1", 0, 0);
        t.touch_all();
        t.touch_all();
        assert_eq!(told(&mut t), ["* to [2, 3]"]);
    }

    #[test]
    fn the_table_is_bounded() {
        let mut t = Tracking {
            keys_max: 3,
            ..Tracking::default()
        };
        t.enable(1, Options::default());
        let mut rng = SmallRng::seed_from_u64(1);
        read(&mut t, 1, "mget a b c d e f");
        t.bound(&mut rng);
        assert_eq!((t.keys(), t.items()), (3, 3));
        assert_eq!(told(&mut t).len(), 3);
    }

    #[test]
    fn keys_beyond_the_byte_limit_are_invalidated() {
        let mut t = Tracking {
            bytes_max: || 5000,
            ..Tracking::default()
        };
        t.enable(1, Options::default());
        let mut rng = SmallRng::seed_from_u64(1);

        let mut invalidated = BTreeSet::new();
        for n in 0..300 {
            read(&mut t, 1, &format!("get {n}"));
            t.bound(&mut rng);
            invalidated.extend(told(&mut t));
        }
        assert_eq!((t.keys(), invalidated.len()), (100, 200));

        let names: Vec<String> = (300..900).map(|n| n.to_string()).collect();
        read(&mut t, 1, &format!("mget {}", names.join(" ")));
        assert_eq!(told(&mut t), ["* to [1]"]);
        assert_eq!(table_bytes(&t), 0);
    }
}
