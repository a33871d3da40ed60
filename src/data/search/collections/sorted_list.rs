//! An ordered set of pairs of a 64-bit key and an id, stored in chunks.
//!
//! It is about half the size of a `BTreeSet`, estimates the length of a range without walking it,
//! and lets the caller order equal keys by data that is stored elsewhere.
//!
//! Invariant: no chunk is empty, and `lasts` has a copy of the last entry of each chunk.

use std::cmp::Ordering;
use std::ops::RangeInclusive;

const CHUNK_LEN_MAX: usize = 256;
/// A chunk's capacity changes by this many entries at a time.
const GROWTH: usize = 16;
/// The size of an entry with its share of spare capacity and chunk headers.
const ENTRY_BYTES: usize = 14;

#[derive(Clone, Copy)]
#[repr(C, packed(4))]
struct Entry {
    key: u64,
    id: u32,
}

impl Entry {
    fn pair(&self) -> (u64, u32) {
        (self.key, self.id)
    }
}

#[derive(Default)]
pub(crate) struct SortedList {
    chunks: Vec<Vec<Entry>>,
    lasts: Vec<Entry>,
    len: usize,
}

impl SortedList {
    pub(crate) fn bytes(&self) -> usize {
        self.len * ENTRY_BYTES
    }

    /// Returns the chunk and offset of the first entry that is not before a target. For an entry
    /// with the target's key, `tie` takes its id and compares the entry with the target.
    fn locate(&self, key: u64, tie: impl Fn(u32) -> Ordering) -> (usize, usize) {
        let is_before = |entry: &Entry| {
            let (other, id) = entry.pair();
            other < key || (other == key && tie(id).is_lt())
        };
        let Some((_, bounds)) = self.lasts.split_last() else {
            return (0, 0);
        };

        let chunk = bounds.partition_point(is_before);
        debug_assert_eq!(self.lasts.len(), self.chunks.len());
        debug_assert_eq!(
            self.chunks[chunk].last().map(Entry::pair),
            Some(self.lasts[chunk].pair())
        );
        (chunk, self.chunks[chunk].partition_point(is_before))
    }

    pub(crate) fn insert(&mut self, key: u64, id: u32) {
        self.insert_by(key, id, |other| other.cmp(&id));
    }

    pub(crate) fn remove(&mut self, key: u64, id: u32) {
        self.remove_by(key, id, |other| other.cmp(&id));
    }

    /// Adds a pair, unless it is present.
    pub(crate) fn insert_by(&mut self, key: u64, id: u32, tie: impl Fn(u32) -> Ordering) {
        let entry = Entry { key, id };
        let (number, offset) = self.locate(key, tie);
        if self.chunks.is_empty() {
            self.chunks.push(Vec::new());
            self.lasts.push(entry);
        }

        let chunk = &mut self.chunks[number];
        if chunk.get(offset).map(Entry::pair) == Some((key, id)) {
            return;
        }
        if chunk.len() == chunk.capacity() {
            chunk.reserve_exact(GROWTH);
        }
        chunk.insert(offset, entry);
        self.len += 1;
        self.lasts[number] = chunk[chunk.len() - 1];

        if chunk.len() == CHUNK_LEN_MAX {
            let upper = chunk.split_off(CHUNK_LEN_MAX / 2);
            chunk.shrink_to_fit();
            self.lasts.insert(number, chunk[chunk.len() - 1]);
            self.chunks.insert(number + 1, upper);
        }
    }

    /// Removes a pair, if it is present.
    pub(crate) fn remove_by(&mut self, key: u64, id: u32, tie: impl Fn(u32) -> Ordering) {
        let (number, offset) = self.locate(key, tie);
        let Some(chunk) = self.chunks.get_mut(number) else {
            return;
        };
        if chunk.get(offset).map(Entry::pair) != Some((key, id)) {
            return;
        }

        chunk.remove(offset);
        self.len -= 1;
        let Some(&last) = chunk.last() else {
            self.chunks.remove(number);
            self.lasts.remove(number);
            return;
        };
        self.lasts[number] = last;
        if chunk.capacity() > chunk.len() + 2 * GROWTH {
            chunk.shrink_to_fit();
        }

        if number > 0 && chunk.len() + self.chunks[number - 1].len() <= CHUNK_LEN_MAX / 2 {
            let upper = self.chunks.remove(number);
            self.chunks[number - 1].reserve_exact(upper.len());
            self.chunks[number - 1].extend(upper);
            self.lasts.remove(number - 1);
        }
    }

    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = (u64, u32)> {
        self.chunks.iter().flatten().map(Entry::pair)
    }

    /// Iterates from the first pair that is not before a target.
    pub(crate) fn iter_from(
        &self,
        key: u64,
        tie: impl Fn(u32) -> Ordering,
    ) -> impl Iterator<Item = (u64, u32)> {
        let (number, offset) = self.locate(key, tie);
        let mut chunks = self.chunks[number..].iter();
        let first = chunks.next().map_or(&[][..], |chunk| &chunk[offset..]);
        first.iter().chain(chunks.flatten()).map(Entry::pair)
    }

    pub(crate) fn range(&self, keys: RangeInclusive<u64>) -> impl Iterator<Item = (u64, u32)> {
        self.iter_from(*keys.start(), |_| Ordering::Greater)
            .take_while(move |(key, _)| key <= keys.end())
    }

    /// The approximate number of pairs in a range.
    pub(crate) fn estimate(&self, keys: &RangeInclusive<u64>) -> usize {
        let (first, start) = self.locate(*keys.start(), |_| Ordering::Greater);
        let (last, end) = self.locate(*keys.end(), |_| Ordering::Less);
        match first.cmp(&last) {
            Ordering::Greater => 0,
            Ordering::Equal => end.saturating_sub(start),
            Ordering::Less => {
                let between = (last - first - 1) * self.len / self.chunks.len();
                self.chunks[first].len() - start + between + end
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rand::{RngExt, SeedableRng, rngs::StdRng};

    use super::*;

    #[test]
    fn matches_a_tree_while_it_grows_and_shrinks() {
        let mut random = StdRng::seed_from_u64(1);
        let mut list = SortedList::default();
        let mut tree = BTreeSet::new();

        for insert_share in [0.9, 0.1, 0.6, 0.0] {
            for _ in 0..20_000 {
                let key = random.random_range(0..100);
                let id = random.random_range(0..40);
                if random.random_bool(insert_share) {
                    list.insert(key, id);
                    tree.insert((key, id));
                } else {
                    list.remove(key, id);
                    tree.remove(&(key, id));
                }
            }

            let expected = tree.range((20, 0)..(61, 0)).copied();
            let count = expected.clone().count();
            assert!(list.iter().eq(tree.iter().copied()));
            assert!(list.range(20..=60).eq(expected));
            assert!((count / 2..=count * 2).contains(&list.estimate(&(20..=60))));
        }
    }
}
