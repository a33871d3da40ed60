//! The value of a hash key: fields with values and, optionally, expiry times.
//!
//! A small hash is packed into one byte vector (the `pack` module, reported as "listpack"). A large
//! hash is a hash table (the `large` module, reported as "hashtable"). A hash with only a few long
//! values stays packed, but reports "hashtable" as Redis would.
//!
//! An expiry time is in milliseconds since 1970, and 0 means none. An expired field stays in the
//! hash until it is removed, so callers must filter it out.
//!
//! Invariants: fields are unique. A listpack respects the limits on entry count and length that
//! applied when it last grew. A hash never converts back to a listpack. A hash in which no field
//! expires stores nothing for expiry.

mod expiry_index;
mod large;
mod pack;
mod pair;

use rand::Rng;

use self::large::Large;
use self::pack::Pack;
use self::pair::Pair;
use super::hash_table::below;
use super::{Limits, Seed};
use crate::limits::DUE_COUNT_BUCKETS_MAX;

/// A map from field to value.
#[derive(Clone, Debug, Default)]
pub struct Hash(Repr);

#[derive(Clone, Debug)]
enum Repr {
    Pack(Pack),
    Table(Large),
}

impl Default for Repr {
    fn default() -> Self {
        Repr::Pack(Pack::default())
    }
}

impl Hash {
    /// An empty hash; allocates nothing.
    pub fn new() -> Self {
        Self::default()
    }

    /// An empty hash that can hold `bytes` of fields and values without growing. Call
    /// [`Self::release_spare_capacity`] once it is filled.
    pub(crate) fn with_capacity(bytes: usize) -> Self {
        Self(Repr::Pack(Pack::with_capacity(bytes)))
    }

    pub(crate) fn release_spare_capacity(&mut self) {
        if let Repr::Pack(pack) = &mut self.0 {
            pack.shrink_to_class();
        }
    }

    /// The number of fields.
    pub fn len(&self) -> usize {
        match &self.0 {
            Repr::Pack(pack) => pack.len(),
            Repr::Table(large) => large.pairs.table.len(),
        }
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The field's value.
    pub fn get(&self, field: &[u8]) -> Option<&[u8]> {
        self.get_with_expiry(field).map(|(value, _)| value)
    }

    /// The field's value and expiry time.
    pub fn get_with_expiry(&self, field: &[u8]) -> Option<(&[u8], u64)> {
        match &self.0 {
            Repr::Pack(pack) => pack.get(field),
            Repr::Table(large) => large.get(field),
        }
    }

    /// The field's expiry time, or `None` if there is no such field.
    pub fn expiry(&self, field: &[u8]) -> Option<u64> {
        self.get_with_expiry(field).map(|(_, at)| at)
    }

    /// Sets a field and clears its expiry time. Returns its old value, or `None` if it is new.
    pub fn set(&mut self, field: &[u8], value: &[u8], limits: &Limits) -> Option<Box<[u8]>> {
        if let Repr::Pack(pack) = &mut self.0 {
            pack.oversized |= field.len().max(value.len()) > limits.hash_max_listpack_value;
            // The hash can already exceed the entry limit if the limit was lowered.
            if pack.len() > limits.hash_max_listpack_entries
                || !pack.has_room(field.len() + value.len())
            {
                self.convert_to_table(limits.seed);
            }
        }

        match &mut self.0 {
            Repr::Pack(pack) => {
                let old = pack.set(field, value);
                if pack.len() > limits.hash_max_listpack_entries {
                    self.convert_to_table(limits.seed);
                }
                old
            }
            Repr::Table(large) => large.set(field, value),
        }
    }

    /// Sets a field's expiry time. Returns the old time, or `None` if there is no such field.
    pub fn set_expiry(&mut self, field: &[u8], at: u64) -> Option<u64> {
        match &mut self.0 {
            Repr::Pack(pack) => pack.set_expiry(field, at),
            Repr::Table(large) => large.set_expiry(field, at),
        }
    }

    /// Removes a field and returns its value.
    pub fn remove(&mut self, field: &[u8]) -> Option<Box<[u8]>> {
        match &mut self.0 {
            Repr::Pack(pack) => pack.remove(field),
            Repr::Table(large) => large.remove(field),
        }
    }

    /// The number of fields that have an expiry time.
    #[inline]
    pub fn expiring(&self) -> usize {
        match &self.0 {
            Repr::Pack(pack) => pack.expiring(),
            Repr::Table(large) => large.index.as_ref().map_or(0, |i| i.total().count),
        }
    }

    /// The earliest expiry time of any field.
    #[inline]
    pub fn earliest(&self) -> Option<u64> {
        match &self.0 {
            Repr::Pack(pack) if pack.expiring() == 0 => None,
            Repr::Pack(pack) => pack.iter().map(|(_, _, at)| at).filter(|at| *at != 0).min(),
            Repr::Table(large) => large.index.as_ref().map(|i| i.total().earliest),
        }
    }

    /// The fields whose expiry time is at or before `now_ms`, in no exact order. Finding the next
    /// one takes O(log n).
    pub fn due(&self, now_ms: u64) -> impl Iterator<Item = &[u8]> {
        let (pack, buckets) = match &self.0 {
            Repr::Pack(pack) => ((pack.expiring() > 0).then(|| pack.iter()), None),
            Repr::Table(Large { pairs, index }) => {
                let index = index.as_ref();
                (None, index.map(|i| i.due_buckets(&pairs.table, now_ms)))
            }
        };
        let pairs = buckets.into_iter().flatten().flatten().map(Pair::parts);
        let candidates = pack.into_iter().flatten().chain(pairs);
        candidates.filter_map(move |(field, _, at)| (at != 0 && at <= now_ms).then_some(field))
    }

    /// Returns the number of fields that have expired by `now_ms`. In a large hash this reads each
    /// bucket that has both past and future expiry times, which can be every bucket.
    pub fn count_due(&self, now_ms: u64) -> usize {
        self.count_due_in(now_ms, usize::MAX)
    }

    /// Like [`Hash::count_due`], in bounded time. The result can be too low, but only if at least
    /// [`DUE_COUNT_BUCKETS_MAX`] fields of a large hash have expired.
    pub fn count_due_bounded(&self, now_ms: u64) -> usize {
        self.count_due_in(now_ms, DUE_COUNT_BUCKETS_MAX)
    }

    fn count_due_in(&self, now_ms: u64, buckets_max: usize) -> usize {
        match &self.0 {
            Repr::Pack(_) => self.due(now_ms).count(),
            Repr::Table(Large { pairs, index }) => index
                .as_ref()
                .map_or(0, |i| i.count_due(&pairs.table, now_ms, buckets_max)),
        }
    }

    /// Whether the hash is not empty and all its fields have expired. O(1) for a large hash.
    #[inline]
    pub fn all_due(&self, now_ms: u64) -> bool {
        self.emptied_at().is_some_and(|at| at <= now_ms)
    }

    /// The expiry time of the last field to expire, if every field has one.
    #[inline]
    pub(crate) fn emptied_at(&self) -> Option<u64> {
        if self.expiring() == 0 || self.expiring() != self.len() {
            return None;
        }
        match &self.0 {
            Repr::Pack(pack) => pack.iter().map(|(_, _, at)| at).max(),
            Repr::Table(large) => large.index.as_ref().map(|index| index.total().latest),
        }
    }

    /// All fields and values. The order is stable until the next change.
    pub fn iter(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.iter_with_expiry()
            .map(|(field, value, _)| (field, value))
    }

    /// Like [`Hash::iter`], with each field's expiry time.
    pub fn iter_with_expiry(&self) -> impl Iterator<Item = (&[u8], &[u8], u64)> {
        let (pack, table) = match &self.0 {
            Repr::Pack(pack) => (Some(pack.iter()), None),
            Repr::Table(large) => (None, Some(large.pairs.table.iter().map(Pair::parts))),
        };
        pack.into_iter()
            .flatten()
            .chain(table.into_iter().flatten())
    }

    /// Visits fields with their values and expiry times, as [`super::Table::scan`] does. A packed
    /// hash is visited completely in one call, which returns the final cursor 0.
    pub fn scan_with_expiry(
        &self,
        cursor: u64,
        count: usize,
        mut visit: impl FnMut(&[u8], &[u8], u64),
    ) -> u64 {
        match &self.0 {
            Repr::Pack(pack) => {
                pack.iter()
                    .for_each(|(field, value, at)| visit(field, value, at));
                0
            }
            Repr::Table(Large { pairs, .. }) => {
                pairs.table.scan(&pairs.seed, cursor, count, |pair| {
                    let (field, value, at) = pair.parts();
                    visit(field, value, at);
                })
            }
        }
    }

    /// A uniformly random field with its value and expiry time, or `None` if the hash is empty.
    pub fn random_with_expiry(&self, rng: &mut (impl Rng + ?Sized)) -> Option<(&[u8], &[u8], u64)> {
        match &self.0 {
            Repr::Pack(pack) if pack.len() == 0 => None,
            Repr::Pack(pack) => pack.iter().nth(below(rng, pack.len())),
            Repr::Table(large) => large.pairs.table.random(rng).map(Pair::parts),
        }
    }

    /// Returns the name that OBJECT ENCODING reports: "listpack", "listpackex" (with expiring
    /// fields) or "hashtable".
    pub(crate) fn encoding(&self) -> &'static str {
        match &self.0 {
            Repr::Pack(pack) if pack.oversized => "hashtable",
            Repr::Pack(pack) if pack.expiring() == 0 => "listpack",
            Repr::Pack(_) => "listpackex",
            Repr::Table(_) => "hashtable",
        }
    }

    /// Whether the fields are in one vector, in the order in which they were added.
    pub(crate) fn is_packed(&self) -> bool {
        matches!(self.0, Repr::Pack(_))
    }

    /// The bytes allocated on the heap.
    pub fn heap_bytes(&self) -> usize {
        match &self.0 {
            Repr::Pack(pack) => pack.heap_bytes(),
            Repr::Table(large) => large.heap_bytes(),
        }
    }

    /// Serializes the hash into `out` for a packed record. Returns false unless it is stored as one
    /// vector of at most `max_len` bytes, with no expiring fields.
    pub(crate) fn write_record(&self, max_len: usize, out: &mut Vec<u8>) -> bool {
        matches!(&self.0, Repr::Pack(pack) if pack.write_record(max_len, out))
    }

    pub(crate) fn from_record(image: &[u8]) -> Self {
        Self(Repr::Pack(Pack::from_record(image)))
    }

    /// Defragments one bucket of a large hash by moving it to new allocations. Returns the next
    /// cursor, or `None` at the end.
    pub(crate) fn relocate(&mut self, cursor: usize) -> Option<usize> {
        match &mut self.0 {
            Repr::Table(large) => large.pairs.table.relocate(cursor, Pair::relocate),
            Repr::Pack(_) => None,
        }
    }

    fn convert_to_table(&mut self, seed: Seed) {
        let mut large = Large::new(seed);
        for (field, value, at) in self.iter_with_expiry() {
            large.set(field, value);
            if at != 0 {
                large.set_expiry(field, at);
            }
        }
        self.0 = Repr::Table(large);
    }
}

#[cfg(test)]
mod tests;
