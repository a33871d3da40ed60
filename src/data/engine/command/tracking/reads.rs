//! The tracking table: key names, each with the clients that have read it.
//!
//! Entries are stored in a vector without gaps, so that a random one can be evicted. An entry with
//! a short name and one reader needs no heap allocation.
//!
//! Invariant: `index` holds the position of every entry exactly once.

use std::hash::{BuildHasher, RandomState};

use hashbrown::HashTable;
use rand::RngExt;
use rand::rngs::SmallRng;

use pontoon_keyspace::types::Small;

/// The capacity below which the table is not shrunk.
const CAPACITY_KEPT: usize = 1024;

/// The IDs of the clients that have read a key, in ascending order.
enum Readers {
    One(u64),
    Many(Box<[u64]>),
}

pub(super) struct Read {
    pub name: Small,
    readers: Readers,
}

impl Read {
    pub(super) fn readers(&self) -> &[u64] {
        match &self.readers {
            Readers::One(id) => std::slice::from_ref(id),
            Readers::Many(ids) => ids,
        }
    }

    /// Estimates the entry's memory use in bytes. It counts two 5-byte slots of the hash index,
    /// because about half of the slots are empty.
    pub(super) fn bytes(&self) -> usize {
        let readers = match &self.readers {
            Readers::One(_) => 0,
            Readers::Many(ids) => size_of_val(&**ids).next_multiple_of(16),
        };
        size_of::<Read>() + 10 + self.name.heap_bytes() + readers
    }
}

#[derive(Default)]
pub(super) struct Reads {
    entries: Vec<Read>,
    index: HashTable<u32>,
    hasher: RandomState,
    /// The number of (name, reader) pairs.
    pub items: usize,
    pub bytes: usize,
}

impl Reads {
    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Records that `client` has read `name`. If the name already had other readers, `prune` may
    /// remove some of them.
    pub(super) fn insert(&mut self, name: &[u8], client: u64, prune: impl FnOnce(&mut Vec<u64>)) {
        let hash = self.hasher.hash_one(name);
        let Some(at) = self.position(hash, name) else {
            return self.push(hash, name, client);
        };
        let read = &mut self.entries[at];
        let Err(place) = read.readers().binary_search(&client) else {
            return;
        };

        let (lower, higher) = read.readers().split_at(place);
        let mut readers = [lower, &[client], higher].concat();
        prune(&mut readers);

        self.items = self.items + readers.len() - read.readers().len();
        self.bytes -= read.bytes();
        read.readers = Readers::Many(readers.into());
        self.bytes += read.bytes();
    }

    fn position(&self, hash: u64, name: &[u8]) -> Option<usize> {
        let matches = |at: &u32| self.entries[*at as usize].name[..] == *name;
        self.index.find(hash, matches).map(|at| *at as usize)
    }

    fn push(&mut self, hash: u64, name: &[u8], client: u64) {
        let read = Read {
            name: Small::new(name),
            readers: Readers::One(client),
        };
        self.items += 1;
        self.bytes += read.bytes();

        let rehash = |at: &u32| self.hasher.hash_one(&self.entries[*at as usize].name[..]);
        self.index
            .insert_unique(hash, self.entries.len() as u32, rehash);
        self.entries.push(read);
    }

    pub(super) fn has_reader(&self, name: &[u8], client: u64) -> bool {
        let at = self.position(self.hasher.hash_one(name), name);
        at.is_some_and(|at| self.entries[at].readers().binary_search(&client).is_ok())
    }

    pub(super) fn remove(&mut self, name: &[u8]) -> Option<Read> {
        let at = self.position(self.hasher.hash_one(name), name)?;
        Some(self.remove_at(at))
    }

    /// Removes and returns a random entry. The table must not be empty.
    pub(crate) fn remove_random(&mut self, rng: &mut SmallRng) -> Read {
        self.remove_at(rng.random_range(0..self.len()))
    }

    fn remove_at(&mut self, at: usize) -> Read {
        let hash_of = |read: &Read| self.hasher.hash_one(&read.name[..]);
        let read = self.entries.swap_remove(at);
        self.items -= read.readers().len();
        self.bytes -= read.bytes();

        let len = self.entries.len();
        if let Ok(slot) = self.index.find_entry(hash_of(&read), |i| *i as usize == at) {
            slot.remove();
        }
        if let Some(moved) = self.entries.get(at)
            && let Some(slot) = self.index.find_mut(hash_of(moved), |i| *i as usize == len)
        {
            *slot = at as u32;
        }

        if self.entries.capacity() > CAPACITY_KEPT.max(4 * len) {
            self.entries.shrink_to_fit();
            self.index
                .shrink_to_fit(|i| hash_of(&self.entries[*i as usize]));
        }
        read
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use rand::SeedableRng;

    use super::*;

    #[test]
    fn behaves_like_a_map_of_sets_and_returns_its_memory() {
        let mut rng = SmallRng::seed_from_u64(1);
        let mut reads = Reads::default();
        let mut model = BTreeMap::<Vec<u8>, BTreeSet<u64>>::new();

        for _ in 0..30_000 {
            let number = rng.random_range(0..5000usize);
            let name = format!("{number:0width$}", width = number % 50).into_bytes();
            if rng.random_bool(0.8) {
                let client = rng.random_range(0..5);
                reads.insert(&name, client, |_| {});
                model.entry(name).or_default().insert(client);
            } else {
                let readers = reads.remove(&name).map(|read| read.readers().to_vec());
                assert_eq!(readers, model.remove(&name).map(Vec::from_iter));
            }
        }
        assert_eq!(
            reads.items,
            model.values().map(BTreeSet::len).sum::<usize>()
        );

        while !model.is_empty() {
            let read = reads.remove_random(&mut rng);
            assert!(
                model
                    .remove(&read.name[..])
                    .unwrap()
                    .iter()
                    .eq(read.readers())
            );
        }
        assert_eq!((reads.items, reads.bytes, reads.index.len()), (0, 0, 0));
        assert!(reads.entries.capacity() <= CAPACITY_KEPT);

        reads.insert(b"a short name", 1, |_| {});
        assert_eq!(reads.bytes, 50);
    }
}
