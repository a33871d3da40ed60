//! The keys that transactions across shards have locked. A lock covers a name in all databases.
//!
//! A primary locks keys for its parts of transactions. Every node also marks the keys that the
//! stored intents will change, so that a standby does not serve their old values. A standby
//! region ignores both, and instead *masks* keys (`engine/region/visibility.rs`).
//!
//! A command that lists keys, such as KEYS, takes a [`prefix_lock`]. It is a shared lock with a
//! special name, and keeps other commands from changing or creating any key with that prefix.
//!
//! Invariant: a locked key is not changed, expired, evicted or cooled.

use std::collections::hash_map::Entry;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::Bound;

use smallvec::SmallVec;

use pontoon_common::fault_injection;

use crate::Keyspace;
use crate::region::Following;
use crate::transactions::{Intent, Ticket};

/// The estimated memory of a lock or a stored record, apart from its name and value.
pub(crate) const ENTRY_OVERHEAD: usize = 96;

/// Maximum bytes of locks, mutations and events that a transaction across shards has on one shard.
/// A larger one is refused.
pub const PART_BYTES_MAX: usize = 64 * 1024 * 1024;

/// The capacity that the table keeps while it is empty.
const IDLE_CAPACITY: usize = 256;

/// The most keys that are masked one by one. Beyond that, all keys are masked.
const MASKED_KEYS_MAX: usize = 16 * 1024;

/// The start of the name of a prefix lock. Intents store such names, so it never changes.
const PREFIX_MARK: &[u8] = b"\0\xffprefix\xff\0";

/// A transaction copies each of its keys many times, so a short one needs no allocation.
type Name = SmallVec<u8, 24>;

/// The name of the lock on all keys that start with `prefix`.
pub fn prefix_lock(prefix: &[u8]) -> Vec<u8> {
    [PREFIX_MARK, prefix].concat()
}

pub fn is_prefix_lock(name: &[u8]) -> bool {
    name.starts_with(PREFIX_MARK)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Mode {
    Shared,
    Exclusive,
}

/// Keys, each with the strongest mode in which it is needed.
#[derive(Debug, Clone, Default)]
pub struct KeySet {
    modes: BTreeMap<Name, Mode>,
    bytes: usize,
}

impl KeySet {
    pub fn insert(&mut self, key: &[u8], mode: Mode) {
        if let Some(known) = self.modes.get_mut(key) {
            *known = mode.max(*known);
        } else {
            self.bytes += key.len() + ENTRY_OVERHEAD;
            self.modes.insert(Name::from(key), mode);
        }
    }

    pub fn mode(&self, key: &[u8]) -> Option<Mode> {
        self.modes.get(key).copied()
    }

    pub fn iter(&self) -> impl Iterator<Item = (&[u8], Mode)> {
        self.modes.iter().map(|(key, mode)| (&**key, *mode))
    }

    pub fn is_empty(&self) -> bool {
        self.modes.is_empty()
    }

    pub fn has_prefix_lock(&self) -> bool {
        let from_mark = (Bound::Included(PREFIX_MARK), Bound::Unbounded);
        let first = self.modes.range::<[u8], _>(from_mark).next();
        first.is_some_and(|(name, _)| is_prefix_lock(name))
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }
}

impl<'a> Extend<(&'a [u8], Mode)> for KeySet {
    fn extend<I: IntoIterator<Item = (&'a [u8], Mode)>>(&mut self, keys: I) {
        for (key, mode) in keys {
            self.insert(key, mode);
        }
    }
}

#[derive(Default, PartialEq, Eq)]
struct Holders {
    readers: u32,
    writers: u32,
    /// The intent that will change the key.
    intent: Option<Ticket>,
    is_masked: bool,
}

/// The keys that a standby region does not serve.
#[derive(Default, Clone, Copy, PartialEq, Eq)]
enum Masked {
    #[default]
    None,
    /// The keys of all intents, and this many others.
    Some(usize),
    All,
}

impl Holders {
    fn is_written(&self) -> bool {
        self.writers > 0 || self.intent.is_some()
    }

    fn count(&mut self, mode: Mode) -> &mut u32 {
        match mode {
            Mode::Shared => &mut self.readers,
            Mode::Exclusive => &mut self.writers,
        }
    }
}

#[derive(Default)]
pub struct Locks {
    keys: HashMap<Name, Holders>,
    /// The prefixes of the prefix locks among `keys`.
    prefixes: BTreeSet<Box<[u8]>>,
    /// The stored intents that have changes.
    intents: BTreeSet<Ticket>,
    /// The memory of the locks, intents and decisions.
    pub(crate) bytes: usize,
    /// Commands run tentatively: their changes will be undone, and nobody is notified of them.
    pub is_tentative: bool,
    /// The keys that [`note_access`] has collected for the running request.
    pub noted: KeySet,
    masked: Masked,
    /// The intents whose keys stay masked even after [`Locks::stop_masking`].
    withheld: BTreeSet<Ticket>,
}

impl Locks {
    #[inline]
    pub fn of(keyspace: &Keyspace) -> &Locks {
        &keyspace.system.locks
    }

    #[inline]
    pub fn of_mut(keyspace: &mut Keyspace) -> &mut Locks {
        &mut keyspace.system.locks
    }

    pub fn len(&self) -> usize {
        self.keys.len()
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    #[inline]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    #[inline]
    pub fn contains(&self, key: &[u8]) -> bool {
        !self.is_empty() && self.keys.contains_key(key)
    }

    /// Whether the running request has met a lock, and so must be undone and wait.
    #[inline]
    pub fn has_conflict(&self) -> bool {
        !self.noted.is_empty() && !self.is_tentative
    }

    /// The stored intents that have changes, oldest first.
    pub fn intents(&self) -> &BTreeSet<Ticket> {
        &self.intents
    }

    /// Returns the stored intent that will change `key`.
    pub fn intent_on(&self, key: &[u8]) -> Option<Ticket> {
        self.keys.get(key)?.intent
    }

    pub fn lock(&mut self, keys: &KeySet) {
        for (key, mode) in keys.iter() {
            self.update(key, |holders| *holders.count(mode) += 1);
        }
    }

    pub fn unlock(&mut self, keys: &KeySet) {
        for (key, mode) in keys.iter() {
            self.update(key, |holders| *holders.count(mode) -= 1);
        }
    }

    pub fn is_masking(&self) -> bool {
        self.masked != Masked::None
    }

    /// Whether a request that lists keys could miss a masked one.
    pub fn has_masked_keys(&self) -> bool {
        self.is_masking() || !self.withheld.is_empty()
    }

    /// Masks the keys of all intents, including those that are stored later.
    pub fn start_masking(&mut self) {
        if self.masked == Masked::None {
            self.masked = Masked::Some(0);
        }
    }

    /// Masks one more key, after [`Locks::start_masking`].
    pub fn mask(&mut self, key: &[u8]) {
        match self.masked {
            Masked::Some(MASKED_KEYS_MAX..) => self.mask_all(),
            Masked::Some(count) if !self.keys.get(key).is_some_and(|known| known.is_masked) => {
                self.update(key, |holders| holders.is_masked = true);
                self.masked = Masked::Some(count + 1);
            }
            _ => {}
        }
    }

    pub fn mask_all(&mut self) {
        // Requests look no further if the table is empty, so it needs some entry.
        self.update(b"", |holders| holders.is_masked = true);
        self.masked = Masked::All;
    }

    /// Shows all keys, except those of the `withheld` intents.
    pub fn stop_masking(&mut self, withheld: BTreeSet<Ticket>) {
        self.withheld = withheld;
        if let Masked::None | Masked::Some(0) = std::mem::take(&mut self.masked) {
            return;
        }

        self.keys.retain(|key, holders| {
            holders.is_masked = false;
            let is_unused = *holders == Holders::default();
            if is_unused {
                self.bytes -= key.len() + ENTRY_OVERHEAD;
            }
            !is_unused
        });
        if self.keys.is_empty() {
            self.keys.shrink_to(IDLE_CAPACITY);
        }
    }

    /// Whether a prefix lock covers a change of `key`, or `key` is a prefix lock that covers one.
    fn conflicts_by_prefix(&self, key: &[u8], mode: Mode) -> bool {
        if mode == Mode::Exclusive {
            return self.prefixes.iter().any(|prefix| key.starts_with(prefix));
        }

        key.strip_prefix(PREFIX_MARK).is_some_and(|prefix| {
            let mut locked = self.keys.iter();
            locked.any(|(name, holders)| holders.is_written() && name.starts_with(prefix))
        })
    }

    fn is_masked(&self, key: &[u8]) -> bool {
        if is_prefix_lock(key) {
            return self.has_masked_keys();
        }

        let masks_intent = |ticket| self.is_masking() || self.withheld.contains(&ticket);
        let is_masked =
            |holders: &Holders| holders.is_masked || holders.intent.is_some_and(masks_intent);
        self.masked == Masked::All || self.keys.get(key).is_some_and(is_masked)
    }

    /// Marks or unmarks the keys of an entry of the table of intents.
    pub(crate) fn index(&mut self, name: &[u8], entry: &[u8], is_stored: bool) {
        let Some((ticket, intent)) = Ticket::decode(name).zip(Intent::decode(entry)) else {
            return;
        };

        if is_stored && !intent.mutations.is_empty() {
            self.intents.insert(ticket);
        } else {
            self.intents.remove(&ticket);
        }
        for (key, mode) in intent.locks {
            if mode == Mode::Exclusive {
                self.update(key, |holders| holders.intent = is_stored.then_some(ticket));
            }
        }
    }

    fn update(&mut self, key: &[u8], change: impl FnOnce(&mut Holders)) {
        let bytes = key.len() + ENTRY_OVERHEAD;
        let mut entry = match self.keys.entry(Name::from(key)) {
            Entry::Occupied(entry) => entry,
            Entry::Vacant(entry) => {
                self.bytes += bytes;
                entry.insert_entry(Holders::default())
            }
        };
        let holders = entry.get_mut();
        change(holders);

        if let Some(prefix) = key.strip_prefix(PREFIX_MARK) {
            if holders.readers > 0 {
                self.prefixes.insert(prefix.into());
            } else {
                self.prefixes.remove(prefix);
            }
        }
        if *holders == Holders::default() {
            entry.remove();
            self.bytes -= bytes;
        }
        if self.keys.is_empty() {
            self.keys.shrink_to(IDLE_CAPACITY);
        }
    }
}

/// Whether a lock keeps others from using `key` in this `mode`.
fn conflicts(keyspace: &Keyspace, key: &[u8], mode: Mode) -> bool {
    let locks = Locks::of(keyspace);
    if locks.conflicts_by_prefix(key, mode) {
        return true;
    }

    locks.keys.get(key).is_some_and(|holders| {
        mode == Mode::Exclusive || holders.is_written() && !fault_injection::is("read-ignores-lock")
    })
}

/// Like [`conflicts`], but a read that would find the key or a field expired counts as a write.
pub fn conflicts_at(keyspace: &Keyspace, key: &[u8], mode: Mode, now_ms: u64) -> bool {
    // A standby region only serves reads, which must not depend on its link to the source.
    if Following::of(&keyspace.system).is_some() {
        return Locks::of(keyspace).is_masked(key);
    }

    let is_due = || {
        let mut namesakes = (0..keyspace.databases()).filter_map(|db| keyspace.key(db, key));
        namesakes.any(|stored| {
            let first_field = stored.earliest_field_expiry().unwrap_or(0);
            keyspace.is_past(stored.expire_at(), now_ms) || keyspace.is_past(first_field, now_ms)
        })
    };
    conflicts(keyspace, key, mode) || Locks::of(keyspace).contains(key) && is_due()
}

/// Records the use of a key that the request may not have declared. A tentative request collects
/// all such keys, in order to lock them. Any other collects those for which it has to wait.
#[inline]
pub fn note_access(keyspace: &mut Keyspace, key: &[u8], mode: Mode, now_ms: u64) {
    if Locks::of(keyspace).noted.bytes() > PART_BYTES_MAX {
        return;
    }

    if Locks::of(keyspace).is_tentative {
        // Its mutations show which keys the request really changes.
        Locks::of_mut(keyspace).noted.insert(key, Mode::Shared);
    } else if conflicts_at(keyspace, key, mode, now_ms) {
        Locks::of_mut(keyspace).noted.insert(key, mode);
    }
}
