//! The hash table of every large collection: extendible hashing over small buckets.
//!
//! A directory, indexed by the top bits of the hash, points to buckets of at most [`BUCKET_MAX`]
//! items. A full bucket is split in two, and two small neighbours are merged. An insert therefore
//! touches at most one bucket (and rarely copies the directory, four bytes per fifty items or so),
//! and the items can be scanned in hash order.
//!
//! Invariants: a bucket of depth `d` and prefix `p` holds exactly the items whose hash starts with
//! the `d` bits `p`. A directory of depth `g >= d` has `2^(g-d)` adjacent slots for that bucket. A
//! bucket's `tags[i]` is the low 16 bits of the hash of its `items[i]`.
//!
//! A scan cursor is a *position*: the top 31 bits of a hash. It therefore fits in a signed 32-bit
//! integer, and is unchanged by Lua's `tostring(tonumber(cursor))`.
//!
//! A scan that resumes from its last position returns every item that was present throughout the
//! scan. That holds whatever is inserted, removed, split or merged between two steps, and on any
//! node, because the order depends only on the replicated seed.

use rand::Rng;
use smallvec::SmallVec;

use pontoon_common::background;
use pontoon_common::prefetch::prefetch;

use super::Seed;
use super::chunked::Chunked;
use super::size::{relocate, reserve_class, shrink_class, vec_bytes};

/// The maximum items in a bucket, exceeded only if too many hashes share a long prefix.
const BUCKET_MAX: usize = 96;
/// Two neighbouring buckets are merged if they hold at most this many items together.
const MERGE_MAX: usize = BUCKET_MAX / 3;
/// The right shift that turns a hash into its 31-bit scan position, which serves as a cursor.
const POSITION_SHIFT: u32 = 33;
/// A scan returns only multiples of this number, which leaves room for a shard's number.
pub const CURSOR_STEP: u64 = 16;
/// Like `POSITION_SHIFT`, for the 48-bit cursors of release 0.1.0, which a client may hold during
/// an upgrade.
const WIDE_POSITION_SHIFT: u32 = 16;
/// Maximum length in bits of a bucket's hash prefix. It ensures that items with the same scan
/// position are always in one bucket.
const DEPTH_MAX: u32 = u64::BITS - POSITION_SHIFT;
/// The number of partitions, by the top bits of the hash, from which a table is bulk-built. Each is
/// small enough to be sorted within the CPU cache.
pub(crate) const PARTS: usize = 1 << PARTS_BITS;
const PARTS_BITS: u32 = 6;
/// The number of tags (the low 16 bits of items' hashes) that one vectorized step compares.
const TAG_GROUP_LEN: usize = 16;

/// An item of a [`Table`], which contains its own key.
pub trait Keyed {
    /// The bytes that identify the item. They never change while it is in a table.
    fn key(&self) -> &[u8];
}

impl<T: Keyed + ?Sized> Keyed for Box<T> {
    fn key(&self) -> &[u8] {
        (**self).key()
    }
}

/// The position of a hash in scan order. Cursors of [`Table::scan`] are positions.
pub fn position(hash: u64) -> u64 {
    hash >> POSITION_SHIFT
}

/// A random number in `0..bound`, uniform except for a bias of `bound / 2^64`. `bound` must not be
/// 0.
pub fn below(rng: &mut (impl Rng + ?Sized), bound: usize) -> usize {
    ((u128::from(rng.next_u64()) * bound as u128) >> 64) as usize
}

/// The location of an item. It is valid until the table changes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Place {
    bucket: u32,
    index: u32,
}

/// A hash table of items that contain their keys. The caller computes the hashes, and must always
/// use the same seed.
#[derive(Clone, Debug)]
pub struct Table<T> {
    raw: RawTable<T>,
}

impl<T> Default for Table<T> {
    fn default() -> Self {
        Self {
            raw: RawTable::default(),
        }
    }
}

impl<T: Keyed> Table<T> {
    /// An empty table; allocates nothing.
    pub fn new() -> Self {
        Self::default()
    }

    /// Builds a table of items with distinct keys, faster than by inserting them.
    pub(crate) fn of_distinct(items: impl ExactSizeIterator<Item = T>, seed: &Seed) -> Self {
        let raw = RawTable::of_distinct(items.map(|item| (seed.hash(item.key()), item)));
        Self { raw }
    }

    pub fn len(&self) -> usize {
        self.raw.len()
    }

    pub fn is_empty(&self) -> bool {
        self.raw.len() == 0
    }

    /// The item with this key.
    pub fn find(&self, hash: u64, key: &[u8]) -> Option<&T> {
        self.raw.find(hash, |item| item.key() == key)
    }

    /// The item with this key. The caller must not change its key.
    pub(crate) fn find_mut(&mut self, hash: u64, key: &[u8]) -> Option<&mut T> {
        self.raw.find_mut(hash, |item| item.key() == key)
    }

    /// Inserts an item. Returns the item with the same key that it replaced, if any.
    pub fn insert(&mut self, hash: u64, item: T, seed: &Seed) -> Option<T> {
        if let Some(old) = self.raw.find_mut(hash, |other| other.key() == item.key()) {
            return Some(std::mem::replace(old, item));
        }
        self.insert_new(hash, item, seed);
        None
    }

    /// Inserts an item whose key is known to be absent.
    pub(crate) fn insert_new(&mut self, hash: u64, item: T, seed: &Seed) {
        debug_assert_eq!(hash, seed.hash(item.key()));
        self.raw.insert(hash, item, |item| seed.hash(item.key()));
    }

    /// Which of the [`PARTS`] of [`RawTable::of_parts`] a hash belongs to.
    pub(crate) fn part(hash: u64) -> usize {
        (hash >> (u64::BITS - PARTS_BITS)) as usize
    }

    /// Removes and returns the item with this key.
    pub(crate) fn remove(&mut self, hash: u64, key: &[u8]) -> Option<T> {
        self.raw.remove(hash, |item| item.key() == key)
    }

    /// All items, in no particular order.
    pub fn iter(&self) -> impl Iterator<Item = &T> {
        self.raw.iter()
    }

    /// Visits about `count` items in hash order, starting at `cursor` (0 for the first call). It
    /// visits at least one item if any remain. Items whose hashes have the same [`position`] are
    /// always visited in the same call. Returns the next cursor, or 0 at the end.
    pub(crate) fn scan(
        &self,
        seed: &Seed,
        cursor: u64,
        count: usize,
        visit: impl FnMut(&T),
    ) -> u64 {
        self.raw
            .scan(cursor, count, |item| seed.hash(item.key()), visit)
    }

    /// A uniformly random item, or `None` if the table is empty.
    pub(crate) fn random(&self, rng: &mut (impl Rng + ?Sized)) -> Option<&T> {
        self.raw.random(rng)
    }

    /// Returns the directory's depth: the number of leading hash bits that index it. No bucket has
    /// a longer prefix.
    pub(super) fn depth(&self) -> u32 {
        self.raw.depth
    }

    /// The prefix length and the items of the bucket that a hash belongs to.
    pub(super) fn bucket(&self, hash: u64) -> (u32, &[T]) {
        let Some(&id) = self.raw.directory.get(self.raw.slot(hash)) else {
            return (0, &[]);
        };
        let bucket = self.raw.buckets.at(id as usize);
        (bucket.depth, &bucket.items)
    }

    /// See [`RawTable::relocate`].
    pub(super) fn relocate(
        &mut self,
        number: usize,
        relocate_item: impl FnMut(&mut T),
    ) -> Option<usize> {
        self.raw.relocate(number, relocate_item)
    }

    /// The heap bytes of the table, excluding the items' own allocations.
    pub(crate) fn heap_bytes(&self) -> usize {
        self.raw.heap_bytes()
    }
}

/// A table of opaque items. The caller supplies the comparison and hash functions.
#[derive(Debug)]
pub(crate) struct RawTable<T> {
    /// The bucket number for each of the `2^depth` prefixes. Empty while there are no buckets.
    directory: Vec<u32>,
    depth: u32,
    buckets: Chunked<Bucket<T>>,
    /// The number of buckets whose depth equals the directory's. At 0, the directory can be halved.
    deepest_buckets: u32,
    len: usize,
    /// An upper bound on the items in any bucket, for random sampling.
    bucket_max: usize,
    /// Heap bytes of all buckets' vectors.
    bytes: usize,
}

#[derive(Clone, Debug)]
struct Bucket<T> {
    items: Vec<T>,
    tags: Vec<u16>,
    prefix: u32,
    depth: u32,
}

impl<T> Default for RawTable<T> {
    fn default() -> Self {
        Self {
            directory: Vec::new(),
            depth: 0,
            buckets: Chunked::default(),
            deepest_buckets: 0,
            len: 0,
            bucket_max: BUCKET_MAX,
            bytes: 0,
        }
    }
}

impl<T: Clone> Clone for RawTable<T> {
    /// Clones the table and recounts its heap bytes, because cloned buckets have no spare capacity.
    fn clone(&self) -> Self {
        let buckets = self.buckets.clone();
        let bytes = buckets.iter().map(Bucket::heap_bytes).sum();
        Self {
            directory: self.directory.clone(),
            buckets,
            bytes,
            ..*self
        }
    }
}

impl<T> Bucket<T> {
    fn new(prefix: u32, depth: u32) -> Self {
        Self {
            items: Vec::new(),
            tags: Vec::new(),
            prefix,
            depth,
        }
    }

    fn heap_bytes(&self) -> usize {
        vec_bytes(&self.items) + vec_bytes(&self.tags)
    }

    fn push(&mut self, item: T, tag: u16) {
        // Grow by an extra sixteenth, which avoids many reallocations and wastes little memory.
        let extra = 1 + self.items.len() / 16;
        if self.items.len() == self.items.capacity() {
            reserve_class(&mut self.items, extra);
        }
        if self.tags.len() == self.tags.capacity() {
            reserve_class(&mut self.tags, extra);
        }
        self.items.push(item);
        self.tags.push(tag);
    }

    fn swap_remove(&mut self, index: usize) -> T {
        self.tags.swap_remove(index);
        self.items.swap_remove(index)
    }

    fn shrink(&mut self) {
        shrink_class(&mut self.items);
        shrink_class(&mut self.tags);
    }

    fn index(&self, tag: u16, mut eq: impl FnMut(&T) -> bool) -> Option<usize> {
        let Some(last) = self.tags.len().checked_sub(TAG_GROUP_LEN) else {
            return (0..self.tags.len()).find(|&i| self.tags[i] == tag && eq(&self.items[i]));
        };

        let mut base = 0;
        loop {
            // The compiler vectorizes this loop only if no shift is by zero, hence `i + 1`.
            let mut matches = 0u32;
            for (i, &other) in self.tags[base..][..TAG_GROUP_LEN].iter().enumerate() {
                matches |= u32::from(other == tag) << (i + 1);
            }
            while matches != 0 {
                let index = base + matches.trailing_zeros() as usize - 1;
                if eq(&self.items[index]) {
                    return Some(index);
                }
                matches &= matches - 1;
            }

            if base == last {
                return None;
            }
            // The last group of tags may overlap the previous one, which avoids a scalar loop for
            // the remainder.
            base = last.min(base + TAG_GROUP_LEN);
        }
    }
}

impl<T> RawTable<T> {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Returns the likely location of the item with each hash, without comparing keys. For an
    /// absent key the result is either nothing or another item. Memory is prefetched for all hashes
    /// together, so that the cache misses overlap.
    #[inline]
    pub(crate) fn guess_each(&self, hashes: &[u64]) -> SmallVec<Option<Place>, 16> {
        if self.directory.is_empty() {
            return std::iter::repeat_n(None, hashes.len()).collect();
        }

        let bucket_of = |hash: u64| {
            let id = self.directory[self.slot(hash)];
            (id, self.buckets.at(id as usize))
        };
        for &hash in hashes {
            prefetch(bucket_of(hash).1);
        }
        for &hash in hashes {
            prefetch(&bucket_of(hash).1.tags[..]);
        }
        // With a single key there are no other cache misses to overlap with, so prefetch the
        // bucket's items at the same time as its tags.
        if let [hash] = *hashes {
            prefetch(&bucket_of(hash).1.items[..]);
        }

        let mut places = SmallVec::new();
        let mut items = SmallVec::<&T, 16>::new();
        for &hash in hashes {
            let (id, bucket) = bucket_of(hash);
            let index = bucket.index(hash as u16, |_| true);
            places.push(index.map(|index| Place {
                bucket: id,
                index: index as u32,
            }));
            // If the key is absent, prefetch the end of the bucket, where a write would append it.
            if let Some(item) = index.map_or(bucket.items.last(), |at| bucket.items.get(at)) {
                items.push(item);
            }
        }

        // Prefetch in a separate loop. Each prefetch waits for a page-table walk, and the CPU
        // overlaps those walks only if the loop is short.
        for item in &items {
            prefetch(*item);
        }
        places
    }

    pub(crate) fn at(&self, place: Place) -> &T {
        &self.buckets.at(place.bucket as usize).items[place.index as usize]
    }

    /// Moves bucket `number` to new allocations, for defragmentation. Returns the next bucket's
    /// number, or `None` if `number` is past the last bucket.
    pub(crate) fn relocate(
        &mut self,
        number: usize,
        relocate_item: impl FnMut(&mut T),
    ) -> Option<usize> {
        let bucket = (number < self.buckets.len()).then(|| self.buckets.at_mut(number))?;
        relocate(&mut bucket.items);
        relocate(&mut bucket.tags);
        bucket.items.iter_mut().for_each(relocate_item);
        Some(number + 1)
    }

    pub(crate) fn find(&self, hash: u64, eq: impl FnMut(&T) -> bool) -> Option<&T> {
        let bucket = self
            .buckets
            .at(*self.directory.get(self.slot(hash))? as usize);
        bucket
            .index(hash as u16, eq)
            .map(|index| &bucket.items[index])
    }

    pub(crate) fn find_mut(&mut self, hash: u64, eq: impl FnMut(&T) -> bool) -> Option<&mut T> {
        let slot = self.slot(hash);
        let bucket = self.buckets.at_mut(*self.directory.get(slot)? as usize);
        bucket
            .index(hash as u16, eq)
            .map(|index| &mut bucket.items[index])
    }

    /// Inserts an item that is known to be absent.
    pub(crate) fn insert(&mut self, hash: u64, item: T, rehash: impl Fn(&T) -> u64) {
        if self.directory.is_empty() {
            self.directory.push(0);
            self.buckets.push(Bucket::new(0, 0));
            self.deepest_buckets = 1;
        }

        let mut id = self.directory[self.slot(hash)];
        while self.buckets.at(id as usize).items.len() >= BUCKET_MAX && self.split(id, &rehash) {
            id = self.directory[self.slot(hash)];
        }

        let bucket = self.buckets.at_mut(id as usize);
        let before = bucket.heap_bytes();
        bucket.push(item, hash as u16);
        self.bytes = self.bytes + bucket.heap_bytes() - before;
        self.bucket_max = self.bucket_max.max(bucket.items.len());
        self.len += 1;
    }

    /// Like [`Self::of_parts`], for items in any order.
    pub(crate) fn of_distinct(items: impl ExactSizeIterator<Item = (u64, T)>) -> Self {
        let part_len = items.len() / PARTS;
        let new_part = || Vec::with_capacity(part_len + part_len / 4);
        let mut parts = Vec::from_iter(std::iter::repeat_with(new_part).take(PARTS));
        for (hash, item) in items {
            parts[(hash >> (u64::BITS - PARTS_BITS)) as usize].push((hash, item));
        }
        Self::of_parts(parts)
    }

    /// Bulk-builds a table from hashes and items with distinct keys, partitioned by
    /// [`Table::part`]. This is several times faster than inserting them one by one.
    pub(crate) fn of_parts(mut parts: Vec<Vec<(u64, T)>>) -> Self {
        let mut raw = Self::default();
        let len: usize = parts.iter().map(Vec::len).sum();
        if len == 0 {
            return raw;
        }

        let mut first_depth = PARTS_BITS;
        if len < PARTS * BUCKET_MAX {
            parts = vec![parts.into_iter().flatten().collect()];
            first_depth = 0;
        }

        // Limit the directory's size, as `split` does.
        let depth_max = (64 + 8 * (len / BUCKET_MAX)).ilog2().min(DEPTH_MAX);
        for (prefix, mut items) in parts.into_iter().enumerate() {
            items.sort_unstable_by_key(|(hash, _)| *hash);
            let mut plan = Vec::new();
            plan_buckets(&items, (prefix as u32, first_depth), depth_max, &mut plan);

            let mut items = items.into_iter();
            for (prefix, depth, count) in plan {
                background::maybe_yield();
                let mut bucket = Bucket::new(prefix, depth);
                // Leave the same spare capacity as `Bucket::push`.
                reserve_class(&mut bucket.items, count + count / 16);
                reserve_class(&mut bucket.tags, count + count / 16);
                for (hash, item) in items.by_ref().take(count) {
                    bucket.push(item, hash as u16);
                }

                raw.bytes += bucket.heap_bytes();
                raw.bucket_max = raw.bucket_max.max(count);
                raw.depth = raw.depth.max(depth);
                raw.buckets.push(bucket);
            }
        }

        raw.len = len;
        raw.directory.reserve_exact(1 << raw.depth);
        for (id, bucket) in raw.buckets.iter().enumerate() {
            let slots = 1 << (raw.depth - bucket.depth);
            raw.directory.extend(std::iter::repeat_n(id as u32, slots));
            raw.deepest_buckets += u32::from(bucket.depth == raw.depth);
        }
        raw
    }

    pub(crate) fn remove(&mut self, hash: u64, eq: impl FnMut(&T) -> bool) -> Option<T> {
        let slot = self.slot(hash);
        let id = *self.directory.get(slot)?;
        let bucket = self.buckets.at_mut(id as usize);
        let index = bucket.index(hash as u16, eq)?;

        let before = bucket.heap_bytes();
        let item = bucket.swap_remove(index);
        bucket.shrink();
        self.bytes = self.bytes + bucket.heap_bytes() - before;
        self.len -= 1;

        if self.len == 0 {
            *self = Self::default();
        } else if bucket.items.len() <= MERGE_MAX {
            self.merge(slot);
        }
        Some(item)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.buckets.iter().flat_map(|bucket| &bucket.items)
    }

    pub(crate) fn scan(
        &self,
        cursor: u64,
        count: usize,
        rehash: impl Fn(&T) -> u64,
        mut visit: impl FnMut(&T),
    ) -> u64 {
        let mut seen = 0;
        self.scan_while(cursor, rehash, |item| {
            visit(item);
            seen += 1;
            seen < count
        })
    }

    pub(crate) fn scan_while(
        &self,
        cursor: u64,
        rehash: impl Fn(&T) -> u64,
        mut visit: impl FnMut(&T) -> bool,
    ) -> u64 {
        if self.len == 0 || cursor > u64::MAX >> WIDE_POSITION_SHIFT {
            return 0;
        }

        // Convert a 48-bit cursor of release 0.1.0 to 31 bits. Rounding it down may repeat an item,
        // which SCAN allows, but never skips one.
        let cursor = if cursor > position(u64::MAX) {
            position(cursor << WIDE_POSITION_SHIFT)
        } else {
            cursor
        };

        let mut wants_more = true;
        let mut slot = self.slot(cursor << POSITION_SHIFT);
        let mut found: Vec<(u64, &T)> = Vec::new();
        loop {
            let bucket = self.buckets.at(self.directory[slot] as usize);
            found.clear();
            for item in &bucket.items {
                let position = position(rehash(item));
                if position >= cursor {
                    found.push((position, item));
                }
            }
            found.sort_unstable_by_key(|(position, _)| *position);

            let mut last = None;
            for &(position, item) in &found {
                let group = position - position % CURSOR_STEP;
                if !wants_more && last != Some(group) {
                    return group;
                }
                wants_more &= visit(item);
                last = Some(group);
            }

            let next = u64::from(bucket.prefix) + 1;
            if next >> bucket.depth != 0 {
                return 0;
            }
            if !wants_more {
                return next << (64 - bucket.depth - POSITION_SHIFT);
            }
            slot = (next << (self.depth - bucket.depth)) as usize;
        }
    }

    pub(crate) fn random(&self, rng: &mut (impl Rng + ?Sized)) -> Option<&T> {
        if self.len == 0 {
            return None;
        }

        // Rejection sampling: choose a bucket and an index until that slot holds an item. Merging
        // keeps buckets reasonably full, so few attempts are needed.
        for _ in 0..1000 {
            let bucket = self.buckets.at(below(rng, self.buckets.len()));
            if let Some(item) = bucket.items.get(below(rng, self.bucket_max)) {
                return Some(item);
            }
        }

        let at = below(rng, self.len);
        self.iter().nth(at)
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        self.bytes + self.buckets.heap_bytes() + vec_bytes(&self.directory)
    }

    fn slot(&self, hash: u64) -> usize {
        // Shift in two steps, because at depth 0 a single shift by 64 bits would overflow.
        (hash >> 1 >> (63 - self.depth)) as usize
    }

    /// Splits a bucket in two by the next bit of the hash. Returns false if the directory would
    /// become far too large for the number of buckets; the bucket then grows beyond its limit.
    fn split(&mut self, id: u32, rehash: &impl Fn(&T) -> u64) -> bool {
        let depth = self.buckets.at(id as usize).depth;
        if depth == self.depth {
            if depth == DEPTH_MAX || self.directory.len() > 64 + 8 * self.buckets.len() {
                return false;
            }
            let mut doubled = Vec::with_capacity(self.directory.len() * 2);
            doubled.extend(self.directory.iter().flat_map(|&id| [id, id]));
            self.directory = doubled;
            self.depth += 1;
            self.deepest_buckets = 0;
        }

        let bucket = self.buckets.at_mut(id as usize);
        let before = bucket.heap_bytes();
        bucket.depth += 1;
        bucket.prefix <<= 1;
        let mut upper = Bucket::new(bucket.prefix | 1, bucket.depth);

        let mut index = 0;
        while index < bucket.items.len() {
            let hash = rehash(&bucket.items[index]);
            if (hash >> (64 - bucket.depth)) & 1 == 1 {
                upper.push(bucket.swap_remove(index), hash as u16);
            } else {
                index += 1;
            }
        }

        bucket.shrink();
        self.bytes = self.bytes + bucket.heap_bytes() + upper.heap_bytes() - before;
        if bucket.depth == self.depth {
            self.deepest_buckets += 2;
        }

        let new = self.buckets.len() as u32;
        self.point_directory(upper.prefix, upper.depth, new);
        self.buckets.push(upper);
        true
    }

    /// Merges the bucket at `slot` with its neighbour while both are small.
    fn merge(&mut self, slot: usize) {
        let mut id = self.directory[slot];
        loop {
            let bucket = self.buckets.at(id as usize);
            let prefix = bucket.prefix;
            let depth = bucket.depth;
            if depth == 0 {
                return;
            }

            let other = self.directory[((prefix ^ 1) as usize) << (self.depth - depth)];
            let neighbour = self.buckets.at(other as usize);
            if neighbour.depth != depth || bucket.items.len() + neighbour.items.len() > MERGE_MAX {
                return;
            }

            let mut absorbed = self.buckets.swap_remove(other as usize);
            if (other as usize) < self.buckets.len() {
                let moved = self.buckets.at(other as usize);
                let prefix = moved.prefix;
                let depth = moved.depth;
                self.point_directory(prefix, depth, other);
            }
            if id as usize == self.buckets.len() {
                id = other;
            }

            let bucket = self.buckets.at_mut(id as usize);
            let before = bucket.heap_bytes() + absorbed.heap_bytes();
            reserve_class(&mut bucket.items, absorbed.items.len());
            reserve_class(&mut bucket.tags, absorbed.tags.len());
            bucket.items.append(&mut absorbed.items);
            bucket.tags.append(&mut absorbed.tags);

            bucket.prefix >>= 1;
            bucket.depth -= 1;
            let prefix = bucket.prefix;
            let depth = bucket.depth;
            self.bytes = self.bytes + bucket.heap_bytes() - before;
            self.point_directory(prefix, depth, id);

            if depth + 1 == self.depth {
                self.deepest_buckets -= 2;
                self.shrink_directory();
            }
        }
    }

    /// Halves the directory while no bucket uses its full depth and it has more than two slots per
    /// bucket.
    fn shrink_directory(&mut self) {
        while self.deepest_buckets == 0
            && self.depth > 0
            && self.directory.len() > 2 * self.buckets.len()
        {
            self.directory = self.directory.iter().step_by(2).copied().collect();
            self.depth -= 1;
            self.deepest_buckets = self
                .buckets
                .iter()
                .filter(|b| b.depth == self.depth)
                .count() as u32;
        }
    }

    /// Sets all directory slots that start with `prefix`, which has `depth` bits, to the bucket
    /// `id`.
    fn point_directory(&mut self, prefix: u32, depth: u32, id: u32) {
        let shift = self.depth - depth;
        let start = (prefix as usize) << shift;
        self.directory[start..start + (1 << shift)].fill(id);
    }

    #[cfg(test)]
    fn check(&self, rehash: impl Fn(&T) -> u64) {
        if self.len == 0 {
            assert!(self.directory.is_empty() && self.bytes == 0);
            return;
        }

        assert_eq!(self.directory.len(), 1 << self.depth);
        assert_eq!(
            self.len,
            self.buckets.iter().map(|b| b.items.len()).sum::<usize>()
        );
        assert_eq!(
            self.bytes,
            self.buckets.iter().map(Bucket::heap_bytes).sum::<usize>()
        );

        let deepest_buckets = self
            .buckets
            .iter()
            .filter(|b| b.depth == self.depth)
            .count();
        assert_eq!(self.deepest_buckets as usize, deepest_buckets);

        for (slot, &id) in self.directory.iter().enumerate() {
            let bucket = self.buckets.at(id as usize);
            assert_eq!(slot >> (self.depth - bucket.depth), bucket.prefix as usize);
            for (item, &tag) in bucket.items.iter().zip(&bucket.tags) {
                let hash = rehash(item);
                assert_eq!(hash as u16, tag);
                assert_eq!(hash >> 1 >> (63 - bucket.depth), u64::from(bucket.prefix));
            }
        }
    }
}

/// Divides sorted items that share a prefix into buckets. Appends the prefix, depth and item count
/// of each bucket to `plan`, in ascending order.
fn plan_buckets<T>(
    items: &[(u64, T)],
    (prefix, depth): (u32, u32),
    depth_max: u32,
    plan: &mut Vec<(u32, u32, usize)>,
) {
    if items.len() <= BUCKET_MAX || depth >= depth_max {
        plan.push((prefix, depth, items.len()));
        return;
    }

    let upper = items.partition_point(|(hash, _)| (hash >> (63 - depth)) & 1 == 0);
    plan_buckets(&items[..upper], (prefix << 1, depth + 1), depth_max, plan);
    plan_buckets(
        &items[upper..],
        (prefix << 1 | 1, depth + 1),
        depth_max,
        plan,
    );
}

#[cfg(test)]
mod tests;
