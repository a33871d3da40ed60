//! A key with its value and metadata.

use super::{TABLE_SLOT_BYTES, Value, ValueRef};
use crate::rows::expiry_generation;
use crate::types::{Small, alloc_size};

/// A key with its value and metadata.
#[derive(Debug, Clone)]
pub struct Entry {
    pub key: Small,
    pub value: Value,
    /// The expiry time in milliseconds since 1970, or 0 for none.
    pub expire_at: u64,
    /// The access word: the recency or frequency data of the eviction policy; see `evict`. It is
    /// local to each node.
    pub access: u32,
}

const _: () = assert!(size_of::<Entry>() == 64, "every key would grow");

impl Entry {
    /// The contents of the value, however they are stored.
    #[inline]
    pub fn value(&self) -> ValueRef<'_> {
        self.value.view()
    }

    /// Whether the key has expired at the cluster time `now_ms`. A hash also counts as expired once
    /// all its fields have expired.
    #[inline]
    pub fn expired(&self, now_ms: u64) -> bool {
        let hash = self.value().as_hash();
        (1..=now_ms).contains(&self.expire_at) || hash.is_some_and(|hash| hash.all_due(now_ms))
    }

    /// Returns the estimated memory usage in bytes of the key, its value and its hash table slot.
    #[inline]
    pub fn bytes(&self) -> u64 {
        let fixed = alloc_size(size_of::<Entry>()) + TABLE_SLOT_BYTES;
        (fixed + self.key.heap_bytes() + self.value_bytes()) as u64
    }

    /// Returns the estimated heap bytes of the value, in constant time.
    #[inline]
    pub fn value_bytes(&self) -> usize {
        self.value().heap_bytes(self.value.element_rows().is_some())
    }

    /// Returns the generations (row key prefixes) of all the value's element rows: its own and, for
    /// a hash with expiring fields, that of their expiry times.
    pub(crate) fn row_generations(&self) -> impl Iterator<Item = u64> + use<> {
        let own = self.value.element_rows().map(|rows| rows.generation);
        let hash = self.value().as_hash();
        let has_times = hash.is_some_and(|hash| hash.expiring() > 0);
        let times = own.filter(|_| has_times).map(expiry_generation);
        own.into_iter().chain(times)
    }
}
