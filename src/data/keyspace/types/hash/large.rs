//! A large hash: a hash table with one allocation per field.
//!
//! Invariant: the expiry index exists only while some field has an expiry time. Its pointer fits in
//! otherwise unused space of `Hash`, so a hash without expiring fields needs no extra memory.

use super::expiry_index::{Change, ExpiryIndex};
use super::pair::Pair;
use crate::types::Seed;
use crate::types::hash_table::Table;
use crate::types::size::alloc_size;

#[derive(Clone, Debug)]
pub(crate) struct Large {
    pub pairs: Box<Pairs>,
    pub index: Option<Box<ExpiryIndex>>,
}

#[derive(Clone, Debug)]
pub(super) struct Pairs {
    pub seed: Seed,
    pub table: Table<Pair>,
    /// Heap bytes of all pairs.
    bytes: usize,
}

impl Large {
    pub(super) fn new(seed: Seed) -> Self {
        Self {
            pairs: Box::new(Pairs {
                seed,
                table: Table::new(),
                bytes: 0,
            }),
            index: None,
        }
    }

    pub(super) fn heap_bytes(&self) -> usize {
        let index = self.index.as_ref().map_or(0, |index| index.heap_bytes());
        alloc_size(size_of::<Pairs>()) + self.pairs.table.heap_bytes() + self.pairs.bytes + index
    }

    pub(super) fn get(&self, field: &[u8]) -> Option<(&[u8], u64)> {
        let pair = self.pairs.table.find(self.pairs.seed.hash(field), field)?;
        let (_, value, at) = pair.parts();
        Some((value, at))
    }

    /// Sets a field and clears its expiry time. Returns the old value.
    pub(super) fn set(&mut self, field: &[u8], value: &[u8]) -> Option<Box<[u8]>> {
        let mut change = self.begin_change(field);
        let pairs = &mut *self.pairs;
        let old = match pairs.table.find_mut(change.hash, field) {
            None => {
                let pair = Pair::new(field, value, 0);
                pairs.bytes += pair.heap_bytes();
                pairs.table.insert_new(change.hash, pair, &pairs.seed);
                None
            }
            Some(pair) => {
                let (_, old, old_at) = pair.parts();
                let old = Box::<[u8]>::from(old);
                if old_at == 0 && old.len() == value.len() {
                    pair.overwrite(value);
                } else {
                    let new = Pair::new(field, value, 0);
                    pairs.bytes = pairs.bytes + new.heap_bytes() - pair.heap_bytes();
                    *pair = new;
                }
                change.old_at = old_at;
                Some(old)
            }
        };

        self.update_index(&change);
        old
    }

    pub(super) fn set_expiry(&mut self, field: &[u8], at: u64) -> Option<u64> {
        let hash = self.pairs.seed.hash(field);
        let pairs = &mut *self.pairs;
        let pair = pairs.table.find_mut(hash, field)?;
        let (_, value, old_at) = pair.parts();
        if old_at == at {
            return Some(old_at);
        }

        let new = Pair::new(field, value, at);
        pairs.bytes = pairs.bytes + new.heap_bytes() - pair.heap_bytes();
        *pair = new;

        let depth = pairs.table.bucket(hash).0;
        self.index
            .get_or_insert_with(|| Box::new(ExpiryIndex::new(&pairs.table)));
        self.update_index(&Change {
            hash,
            depth,
            old_at,
            at,
        });
        Some(old_at)
    }

    pub(super) fn remove(&mut self, field: &[u8]) -> Option<Box<[u8]>> {
        let mut change = self.begin_change(field);
        let pair = self.pairs.table.remove(change.hash, field)?;
        self.pairs.bytes -= pair.heap_bytes();
        let (_, value, old_at) = pair.parts();
        change.old_at = old_at;
        self.update_index(&change);
        Some(value.into())
    }

    /// Captures the field's hash and bucket depth, which the index needs from before the change.
    #[inline]
    fn begin_change(&self, field: &[u8]) -> Change {
        let hash = self.pairs.seed.hash(field);
        let depth = match self.index {
            Some(_) => self.pairs.table.bucket(hash).0,
            None => 0,
        };
        Change {
            hash,
            depth,
            old_at: 0,
            at: 0,
        }
    }

    #[inline]
    fn update_index(&mut self, change: &Change) {
        if let Some(index) = &mut self.index {
            index.update(&self.pairs.table, change);
            if index.total().count == 0 {
                self.index = None;
            }
        }
    }
}
