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
/// separately. A batch can have several times its length in spare capacity, which the backlog does
/// not count. Its memory is also still in the CPU's cache if the next batch reuses it.
const SMALL_BATCH_LEN: usize = 256 * 1024;
/// The maximum size of a buffer into which small batches are copied, in bytes.
const SHARED_BUFFER_LEN: usize = 1024 * 1024;

/// The number of rows to prefetch together. Rows that are adjacent in key order are scattered in
/// memory, and the processor can overlap their TLB misses only if the prefetches are consecutive.
const PREFETCH_ROWS: usize = 16;
/// How many bytes ahead a batch is prefetched while its rows are read in order.
const READAHEAD_LEN: usize = 1024;
/// The most slots that are sorted without yielding the CPU.
const SORT_STEP_SLOTS: usize = 32 * 1024;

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
/// The `Slot::location` of a change that a later change of the same row replaces.
const SUPERSEDED: u64 = u64::MAX;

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

/// The longest prefix that both keys share.
fn common_prefix<'a>(first: &'a [u8], second: &[u8]) -> &'a [u8] {
    if second.starts_with(first) {
        return first;
    }
    &first[..first.iter().zip(second).take_while(|(a, b)| a == b).count()]
}

/// The key of a put or a delete.
fn point_key(op: RowOp<'_>) -> Option<&[u8]> {
    match op {
        RowOp::Put { key, .. } | RowOp::Delete { key } => Some(key),
        RowOp::DeleteRange { .. } => None,
    }
}

/// Sorts slots by prefix, then by submission order.
fn sort_by_prefix(slots: &mut [Slot]) {
    // Combining both fields into one `u128` lets the sort compare slots without a branch.
    let order = |slot: &Slot| u128::from(slot.prefix) << 64 | u128::from(slot.location);
    if slots.len() <= SORT_STEP_SLOTS {
        slots.sort_unstable_by_key(order);
        return;
    }

    let (lower, _, upper) = slots.select_nth_unstable_by_key(slots.len() / 2, order);
    for half in [lower, upper] {
        background::maybe_yield();
        sort_by_prefix(half);
    }
}

/// Marks all but the last of one row's changes as superseded.
fn keep_last(changes: &mut [Slot]) {
    for slot in changes.iter_mut().rev().skip(1) {
        slot.location = SUPERSEDED;
    }
}

impl WriteBuffer {
    /// Appends a batch.
    pub(crate) fn push(&mut self, rows: WriteBatch) {
        if rows.is_empty() {
            return;
        }
        self.bytes += rows.weight();
        self.large_rows.add(&rows);

        let shares_values = rows.weight() > rows.len();
        if shares_values || rows.len() > SMALL_BATCH_LEN {
            self.buffers.push(rows);
            self.last_is_shared = false;
            return;
        }
        match self.buffers.last_mut() {
            Some(last) if self.last_is_shared && last.len() + rows.len() <= SHARED_BUFFER_LEN => {
                last.append(&rows)
            }
            Some(_) if self.last_is_shared => {
                let mut next = WriteBatch::with_capacity(SHARED_BUFFER_LEN);
                next.append(&rows);
                self.buffers.push(next);
            }
            _ => {
                self.buffers.push(rows);
                self.last_is_shared = true;
            }
        }
    }

    /// The encoded size of all batches, in bytes.
    pub(crate) fn bytes(&self) -> usize {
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
        points.retain(|slot| slot.location != SUPERSEDED);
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
        for (at, slot) in points.iter().enumerate() {
            background::step();
            if at.is_multiple_of(PREFETCH_ROWS) {
                for later in points.iter().skip(at + PREFETCH_ROWS).take(PREFETCH_ROWS) {
                    self.prefetch(later);
                }
            }

            let key = self.key(slot);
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

    /// Sorts puts and deletes by key, and marks those that are [`SUPERSEDED`]. The `prefix` of
    /// every slot must have been taken at the same key offset.
    fn sort(&self, points: &mut [Slot], passes_left: u32) {
        sort_by_prefix(points);

        let mut start: usize = 0;
        let mut prefetched: usize = 0;
        while let Some(&first) = points.get(start) {
            background::step();
            let equal = points[start..]
                .iter()
                .take_while(|slot| slot.prefix == first.prefix);
            let end = start + equal.count();

            if end - start == 1 || first.covers_whole_key() {
                keep_last(&mut points[start..end]);
            } else {
                let ahead = points.len().min(end + PREFETCH_ROWS);
                for slot in &points[prefetched.max(end)..ahead] {
                    self.prefetch(slot);
                }
                prefetched = ahead;
                self.sort_group(&mut points[start..end], passes_left);
            }
            start = end;
        }
    }

    /// Continues [`Self::sort`] for slots with equal prefixes, which are common among a
    /// collection's elements. It uses later key bytes, because comparing whole keys causes cache
    /// misses.
    fn sort_group(&self, group: &mut [Slot], passes_left: u32) {
        if passes_left == 0 {
            group.sort_unstable_by_key(|slot| (self.key(slot), slot.sequence()));
            group
                .chunk_by_mut(|a, b| self.key(a) == self.key(b))
                .for_each(keep_last);
            return;
        }

        let mut common = self.key(&group[0]);
        for slot in &*group {
            background::step();
            common = common_prefix(common, self.key(slot));
        }
        for slot in &mut *group {
            background::step();
            slot.prefix = prefix(self.key(slot), common.len());
        }
        self.sort(group, passes_left - 1);
    }

    /// Returns two unsorted lists of slots: one for the puts and deletes, and one for the range
    /// deletions.
    fn slots(&self) -> (Vec<Slot>, Vec<Slot>) {
        // Guess the keys' common prefix from a sample, which usually saves a pass over all rows.
        let sample = self
            .buffers
            .iter()
            .filter_map(|rows| rows.iter().find_map(point_key));
        let mut common = sample.reduce(common_prefix).unwrap_or_default();
        let guessed_len = common.len();

        let mut points = Vec::new();
        let mut ranges = Vec::new();
        for (buffer, rows) in self.buffers.iter().enumerate() {
            for (offset, op) in rows.offsets() {
                background::step();
                rows.prefetch(rows.len().min(offset + READAHEAD_LEN));
                let location = (buffer as u64) << OFFSET_BITS | offset as u64;
                if let Some(key) = point_key(op) {
                    common = common_prefix(common, key);
                    let prefix = prefix(key, guessed_len);
                    points.push(Slot { prefix, location });
                } else {
                    ranges.push(Slot {
                        prefix: 0,
                        location,
                    });
                }
            }
        }

        if common.len() < guessed_len {
            for slot in &mut points {
                background::step();
                slot.prefix = prefix(self.key(slot), common.len());
            }
        }
        (points, ranges)
    }

    fn prefetch(&self, slot: &Slot) {
        self.buffers[slot.buffer()].prefetch(slot.offset());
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
        rows.put(b"k", &vec![1; SMALL_BATCH_LEN]);
        buffer.push(rows);
        let mut rows = WriteBatch::new();
        rows.put(b"k", b"last");
        buffer.push(rows);
        assert_eq!(buffer.buffers.len(), 3);
        assert_eq!(drain(&buffer).1, [(b"k".to_vec(), Some(b"last".to_vec()))]);
    }

    #[test]
    fn the_batches_of_pipelines_fill_one_shared_buffer_after_another() {
        let value = |number: u8| vec![number; SHARED_BUFFER_LEN / 10 - 100];
        let mut buffer = WriteBuffer::default();
        for number in 1..=21 {
            let mut rows = WriteBatch::new();
            rows.put(&[number], &value(number));
            rows.put(b"last", &[number]);
            buffer.push(rows);
        }
        assert_eq!(buffer.buffers.len(), 3);

        let mut expected: Vec<_> = (1..=21).map(|n| (vec![n], Some(value(n)))).collect();
        expected.push((b"last".to_vec(), Some(vec![21])));
        assert_eq!(drain(&buffer).1, expected);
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

    #[test]
    fn a_buffer_that_is_sorted_in_steps_keeps_the_last_changes() {
        let mut rows = WriteBatch::new();
        let mut model = Points::new();
        for number in 0..2 * SORT_STEP_SLOTS + 2 {
            let key = (number * 7919 % 1001).to_string().into_bytes();
            rows.put(&key, &number.to_le_bytes());
            model.insert(key, Some(number.to_le_bytes().to_vec()));
        }
        let mut buffer = WriteBuffer::default();
        buffer.push(rows);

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
