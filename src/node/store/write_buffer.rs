//! The write buffer: coalesces the changes of many entries into one sorted run with at most one
//! change per row.
//!
//! The buffer holds everything that was submitted since the last run was written.
//!
//! Invariant: the sorted run has the same effect as applying the changes in order. In RocksDB, a
//! range deletion in an ingested run affects only older runs, never rows of its own run. The write
//! buffer therefore drops any row that a later range deletion covers.

use std::collections::BinaryHeap;

use pontoon_common::background;
use pontoon_common::write_batch::{RowOp, WriteBatch};

use super::large_rows::QueuedLargeRows;

/// Batches of up to this many bytes are copied into a shared buffer instead of being kept
/// separately.
const SMALL_BATCH_LEN: usize = 4096;
/// The maximum size of a buffer into which small batches are copied, in bytes.
const SHARED_BUFFER_LEN: usize = 1024 * 1024;

/// The number of rows to prefetch ahead while draining. Rows that are adjacent in key order are
/// scattered in memory.
const PREFETCH_DISTANCE: usize = 8;

/// The batches of row changes submitted since the last flush, in submission order.
#[derive(Debug, Default)]
pub struct WriteBuffer {
    buffers: Vec<WriteBatch>,
    /// Whether the last element of `buffers` collects small batches, so that more may be appended
    /// to it.
    last_is_shared: bool,
    bytes: usize,
    large_rows: QueuedLargeRows,
}

/// How many times rows with equal prefixes are sorted by the next bytes of their keys, before
/// falling back to comparing whole keys.
const PREFIX_PASSES: u32 = 4;

/// A sortable reference to one change in the write buffer. Slots are ordered by `prefix`, then by
/// submission order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Slot {
    /// A sort key made of the first key bytes after the common prefix of the keys being compared;
    /// see [`prefix`].
    prefix: u64,
    /// Where the change is stored: the index of its buffer in the upper bits, and its offset in
    /// that buffer in the lower [`OFFSET_BITS`].
    location: u64,
}

/// The number of bits of `Slot::location` that hold the offset. It exceeds 32, because copying a
/// large value can make a batch larger than 4 GiB.
const OFFSET_BITS: u32 = 40;

impl Slot {
    /// Whether the prefix reaches the end of the key.
    fn covers_whole_key(&self) -> bool {
        self.prefix.to_be_bytes()[PREFIX_LEN] <= PREFIX_LEN as u8
    }

    /// A number that increases in submission order.
    fn sequence(&self) -> u64 {
        self.location
    }

    fn buffer(&self) -> usize {
        (self.location >> OFFSET_BITS) as usize
    }

    fn offset(&self) -> usize {
        (self.location & ((1 << OFFSET_BITS) - 1)) as usize
    }
}

/// The number of key bytes in a [`prefix`].
const PREFIX_LEN: usize = 7;

/// Packs `key[from..]` into a number that sorts in the same order: its first [`PREFIX_LEN`] bytes,
/// followed by its length. All longer tails get the length `PREFIX_LEN + 1`.
fn prefix(key: &[u8], from: usize) -> u64 {
    let tail = key.get(from..).unwrap_or_default();
    let mut prefix = [0; PREFIX_LEN + 1];
    let length = tail.len().min(PREFIX_LEN);
    prefix[..length].copy_from_slice(&tail[..length]);
    prefix[PREFIX_LEN] = tail.len().min(PREFIX_LEN + 1) as u8;
    u64::from_be_bytes(prefix)
}

/// The length of the longest prefix that all keys share.
fn common_prefix_len<'a>(mut keys: impl Iterator<Item = &'a [u8]>) -> usize {
    let Some(first) = keys.next() else {
        return 0;
    };
    keys.fold(first.len(), |len, key| {
        if key.starts_with(&first[..len]) {
            return len;
        }
        first.iter().zip(key).take_while(|(a, b)| a == b).count()
    })
}

impl WriteBuffer {
    /// Appends a batch.
    pub fn push(&mut self, rows: WriteBatch) {
        if rows.is_empty() {
            return;
        }
        self.bytes += rows.weight();
        self.large_rows.add(&rows);

        if rows.weight() > SMALL_BATCH_LEN {
            self.buffers.push(rows);
            self.last_is_shared = false;
            return;
        }
        match self.buffers.last_mut() {
            Some(last) if self.last_is_shared && last.len() + rows.len() <= SHARED_BUFFER_LEN => {
                last.append(&rows)
            }
            _ => {
                self.buffers.push(rows);
                self.last_is_shared = true;
            }
        }
    }

    /// The encoded size of all batches, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Takes the memory reservation for writing this buffer's large rows.
    pub(super) fn take_large_rows(&mut self) -> QueuedLargeRows {
        std::mem::take(&mut self.large_rows)
    }

    /// Passes the net effect of all batches to `visit`: first the range deletions, none of which
    /// overlap, then the last change of each row in key order.
    pub fn drain<E>(&self, mut visit: impl FnMut(RowOp<'_>) -> Result<(), E>) -> Result<(), E> {
        let (mut points, mut ranges) = self.slots();
        self.sort(&mut points, PREFIX_PASSES);
        ranges.sort_unstable_by(|a, b| self.key(a).cmp(self.key(b)));

        // Merge overlapping ranges, such as those of repeated flushes of a database. RocksDB keeps
        // them in memory, in space that grows with the square of their number.
        let bounds = ranges
            .iter()
            .map(|slot| (self.key(slot), self.range_end(slot)));
        let mut bounds = bounds.peekable();
        while let Some((from, mut to)) = bounds.next() {
            while let Some((_, end)) = bounds.next_if(|(start, _)| *start < to) {
                to = to.max(end);
            }
            visit(RowOp::DeleteRange { from, to })?;
        }

        let mut ranges = ranges.into_iter().peekable();
        // The ranges that start at or before the current row, with the newest on top. Only the top
        // one matters, so a range that has ended is dropped when it reaches the top.
        let mut open_ranges: BinaryHeap<(u64, Slot)> = BinaryHeap::new();
        let all = &points[..];
        let mut points = all.iter().enumerate().peekable();
        while let Some((at, slot)) = points.next() {
            background::step();
            if let Some(later) = all.get(at + PREFETCH_DISTANCE) {
                self.buffers[later.buffer()].prefetch(later.offset());
            }

            let key = self.key(slot);
            let next = points.peek();
            if next.is_some_and(|(_, next)| next.prefix == slot.prefix && self.key(next) == key) {
                continue;
            }

            while let Some(range) = ranges.next_if(|range| self.key(range) <= key) {
                open_ranges.push((range.sequence(), range));
            }
            while open_ranges
                .peek()
                .is_some_and(|(_, range)| self.range_end(range) <= key)
            {
                open_ranges.pop();
            }

            if open_ranges
                .peek()
                .is_none_or(|(sequence, _)| *sequence < slot.sequence())
            {
                visit(self.at(slot))?;
            }
        }
        Ok(())
    }

    /// Sorts puts and deletes by key, then by submission order. The `prefix` of every slot must
    /// have been taken at the same key offset. Slots with equal prefixes, which are common among a
    /// collection's elements, are sorted again by later key bytes, because comparing whole keys
    /// causes cache misses.
    fn sort(&self, points: &mut [Slot], passes_left: u32) {
        // Combining both fields into one `u128` lets the sort compare slots without a branch.
        points
            .sort_unstable_by_key(|slot| u128::from(slot.prefix) << 64 | u128::from(slot.location));

        for group in points.chunk_by_mut(|a, b| a.prefix == b.prefix) {
            // If the prefix covers the whole key, the group holds changes of a single row, which
            // are already in submission order.
            if group.len() == 1 || group[0].covers_whole_key() {
                continue;
            }
            if passes_left == 0 {
                group.sort_unstable_by(|a, b| {
                    let by_key = self.key(a).cmp(self.key(b));
                    by_key.then_with(|| a.sequence().cmp(&b.sequence()))
                });
                continue;
            }

            let common = common_prefix_len(group.iter().map(|slot| self.key(slot)));
            for slot in &mut *group {
                slot.prefix = prefix(self.key(slot), common);
            }
            self.sort(group, passes_left - 1);
        }
    }

    /// Returns two unsorted lists of slots: one for the puts and deletes, and one for the range
    /// deletions.
    fn slots(&self) -> (Vec<Slot>, Vec<Slot>) {
        let rows = self.buffers.iter().flat_map(WriteBatch::iter);
        let common = common_prefix_len(rows.filter_map(|op| match op {
            RowOp::Put { key, .. } | RowOp::Delete { key } => Some(key),
            RowOp::DeleteRange { .. } => None,
        }));

        let mut points = Vec::new();
        let mut ranges = Vec::new();
        for (buffer, rows) in self.buffers.iter().enumerate() {
            for (offset, op) in rows.offsets() {
                background::step();
                let (key, to) = match op {
                    RowOp::Put { key, .. } | RowOp::Delete { key } => (key, &mut points),
                    RowOp::DeleteRange { from, .. } => (from, &mut ranges),
                };
                to.push(Slot {
                    prefix: prefix(key, common),
                    location: (buffer as u64) << OFFSET_BITS | offset as u64,
                });
            }
        }
        (points, ranges)
    }

    fn at(&self, slot: &Slot) -> RowOp<'_> {
        self.buffers[slot.buffer()].at(slot.offset())
    }

    fn key(&self, slot: &Slot) -> &[u8] {
        match self.at(slot) {
            RowOp::Put { key, .. } | RowOp::Delete { key } => key,
            RowOp::DeleteRange { from, .. } => from,
        }
    }

    /// The exclusive end of the range deletion at `slot`.
    fn range_end(&self, slot: &Slot) -> &[u8] {
        match self.at(slot) {
            RowOp::DeleteRange { to, .. } => to,
            RowOp::Put { key, .. } | RowOp::Delete { key } => key,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use proptest::prelude::*;

    use super::*;

    type Points = BTreeMap<Vec<u8>, Option<Vec<u8>>>;

    type Drained = (Vec<(Vec<u8>, Vec<u8>)>, Vec<(Vec<u8>, Option<Vec<u8>>)>);

    fn drain(buffer: &WriteBuffer) -> Drained {
        let mut ranges = Vec::new();
        let mut points = Vec::new();
        buffer
            .drain(|op| {
                match op {
                    RowOp::DeleteRange { from, to } => ranges.push((from.to_vec(), to.to_vec())),
                    RowOp::Put { key, value } => points.push((key.to_vec(), Some(value.to_vec()))),
                    RowOp::Delete { key } => points.push((key.to_vec(), None)),
                }
                Ok::<_, ()>(())
            })
            .unwrap();
        (ranges, points)
    }

    #[test]
    fn the_last_change_wins_and_ranges_keep_their_place() {
        let mut buffer = WriteBuffer::default();
        let mut rows = WriteBatch::new();
        rows.put(b"a", b"1");
        rows.put(b"b", b"1");
        buffer.push(rows);
        let mut rows = WriteBatch::new();
        rows.delete_range(b"a", b"c");
        rows.put(b"b", b"2");
        rows.put(b"c", b"1");
        rows.delete(b"c");
        buffer.push(rows);

        let (ranges, points) = drain(&buffer);
        assert_eq!(ranges, [(b"a".to_vec(), b"c".to_vec())]);
        assert_eq!(
            points,
            [(b"b".to_vec(), Some(b"2".to_vec())), (b"c".to_vec(), None)]
        );
    }

    #[test]
    fn small_batches_share_a_buffer_and_order_survives_large_ones() {
        let mut buffer = WriteBuffer::default();
        for value in 0..100u8 {
            let mut rows = WriteBatch::new();
            rows.put(b"k", &[value]);
            buffer.push(rows);
        }
        assert_eq!(buffer.buffers.len(), 1);

        let mut rows = WriteBatch::new();
        rows.put(b"k", &[1; SMALL_BATCH_LEN]);
        buffer.push(rows);
        let mut rows = WriteBatch::new();
        rows.put(b"k", b"last");
        buffer.push(rows);
        assert_eq!(buffer.buffers.len(), 3);
        assert_eq!(drain(&buffer).1, [(b"k".to_vec(), Some(b"last".to_vec()))]);
    }

    /// Some keys differ only after the bytes that the prefix passes cover, and some only by a
    /// trailing zero byte.
    #[test]
    fn rows_are_in_order_however_late_their_keys_differ() {
        let mut buffer = WriteBuffer::default();
        let mut model = Points::new();
        for value in 0..3u8 {
            let mut rows = WriteBatch::new();
            for n in (0..40).map(|n| n * 7 % 40) {
                let mut key = vec![1u8; 1 + n / 2 * 10];
                if n % 2 == 1 {
                    key.push(0);
                }
                rows.put(&key, &[value]);
                model.insert(key, Some(vec![value]));
            }
            buffer.push(rows);
        }

        let expected: Vec<_> = model.into_iter().collect();
        assert_eq!(drain(&buffer).1, expected);
    }

    #[derive(Debug, Clone)]
    enum Change {
        Put(Vec<u8>, u8),
        Delete(Vec<u8>),
        Range(Vec<u8>, Vec<u8>),
    }

    fn key() -> impl Strategy<Value = Vec<u8>> {
        // Use few distinct keys, some of them long, so that they collide, share prefixes and are
        // prefixes of each other.
        prop::collection::vec(1..4u8, 1..4).prop_flat_map(|short| {
            prop::bool::ANY.prop_map(move |long| {
                let mut key = if long { vec![9; 11] } else { Vec::new() };
                key.extend_from_slice(&short);
                key
            })
        })
    }

    fn change() -> impl Strategy<Value = Change> {
        prop_oneof![
            5 => (key(), any::<u8>()).prop_map(|(key, value)| Change::Put(key, value)),
            2 => key().prop_map(Change::Delete),
            2 => (key(), key()).prop_map(|(from, to)| Change::Range(from, to)),
        ]
    }

    proptest! {
        /// Compares the buffer with a model that applies the changes one by one.
        #[test]
        fn has_the_effect_of_the_changes_in_order(
            batches in prop::collection::vec(prop::collection::vec(change(), 0..6), 0..12),
        ) {
            let mut buffer = WriteBuffer::default();
            let mut model = Points::new();
            let mut removed = BTreeSet::new();
            for batch in batches {
                let mut rows = WriteBatch::new();
                for change in batch {
                    match change {
                        Change::Put(key, value) => {
                            rows.put(&key, &[value]);
                            model.insert(key, Some(vec![value]));
                        }
                        Change::Delete(key) => {
                            rows.delete(&key);
                            model.insert(key, None);
                        }
                        Change::Range(from, to) => {
                            rows.delete_range(&from, &to);
                            if from < to {
                                model.retain(|key, _| !(from <= *key && *key < to));
                                removed.insert((from, to));
                            }
                        }
                    }
                }
                buffer.push(rows);
            }

            let (ranges, points) = drain(&buffer);
            prop_assert!(ranges.windows(2).all(|pair| pair[0].1 <= pair[1].0));
            // Two sets of ranges cover the same keys if they agree at all of their bounds.
            for key in removed.iter().chain(&ranges).flat_map(|(from, to)| [from, to]) {
                let covers = |(from, to): &(Vec<u8>, Vec<u8>)| from <= key && key < to;
                prop_assert_eq!(ranges.iter().any(covers), removed.iter().any(covers));
            }
            prop_assert!(points.windows(2).all(|pair| pair[0].0 < pair[1].0));
            prop_assert_eq!(points.into_iter().collect::<Points>(), model);
        }
    }
}
