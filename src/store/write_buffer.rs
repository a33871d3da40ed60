//! The write buffer: coalesces the changes of many entries into one sorted run with at most one
//! change per row.
//!
//! The buffer holds everything that was submitted since the last run was written.
//!
//! Invariant: the run has the same effect as the changes applied in order. A range deletion in a
//! run affects only older runs, never rows of its own run, so rows that a later range deletion
//! covers are dropped here.

use std::collections::BinaryHeap;

use pontoon_common::background;
use pontoon_common::write_batch::{RowOp, WriteBatch};

use super::large_rows::Queued;

/// Batches up to this size are copied behind one another instead of being kept one by one, bytes.
const SMALL: usize = 4096;
/// A buffer of copied batches is complete at this size, bytes.
const BUFFER: usize = 1024 * 1024;

/// How many rows ahead memory is prefetched: in key order, the rows are scattered.
const PREFETCH_DISTANCE: usize = 8;

/// The batches submitted since the last run, in order.
#[derive(Debug, Default)]
pub struct WriteBuffer {
    buffers: Vec<WriteBatch>,
    /// Whether the last buffer may be appended to.
    open: bool,
    bytes: usize,
    large_rows: Queued,
}

/// How often rows whose keys begin alike are told apart by what follows in them. Then their whole keys are compared.
const PREFIX_PASSES: u32 = 4;

/// Where a change stands. Ordered by a part of its key, then by when it happened.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Slot {
    /// Of its key, from a place on that all have in common; see [`prefix`].
    prefix: u64,
    /// The buffer's number and, in the lower [`OFFSET_BITS`], the offset in it.
    place: u64,
}

/// One batch may have more than 4 GiB of rows: a copy of a large value has.
const OFFSET_BITS: u32 = 40;

impl Slot {
    /// Whether the prefix has all that follows in its key.
    fn is_whole(&self) -> bool {
        self.prefix.to_be_bytes()[PREFIX] <= PREFIX as u8
    }

    /// Places are in the order of what happened.
    fn when(&self) -> u64 {
        self.place
    }

    fn buffer(&self) -> usize {
        (self.place >> OFFSET_BITS) as usize
    }

    fn offset(&self) -> usize {
        (self.place & ((1 << OFFSET_BITS) - 1)) as usize
    }
}

/// Bytes of a key in a [`prefix`].
const PREFIX: usize = 7;

/// What follows the first `from` bytes of a key, as a number of the same order: some bytes, and how many there are. One more than
/// fit stands for any that are more.
fn prefix(key: &[u8], from: usize) -> u64 {
    let tail = key.get(from..).unwrap_or_default();
    let mut prefix = [0; PREFIX + 1];
    let length = tail.len().min(PREFIX);
    prefix[..length].copy_from_slice(&tail[..length]);
    prefix[PREFIX] = tail.len().min(PREFIX + 1) as u8;
    u64::from_be_bytes(prefix)
}

/// How many bytes at their beginning all keys have in common.
fn shared<'a>(mut keys: impl Iterator<Item = &'a [u8]>) -> usize {
    let Some(first) = keys.next() else {
        return 0;
    };
    keys.fold(first.len(), |shared, key| {
        if key.starts_with(&first[..shared]) {
            return shared;
        }
        first.iter().zip(key).take_while(|(a, b)| a == b).count()
    })
}

impl WriteBuffer {
    /// Adds a batch after all that are here.
    pub fn push(&mut self, rows: WriteBatch) {
        if rows.is_empty() {
            return;
        }
        self.bytes += rows.weight();
        self.large_rows.add(&rows);
        if rows.weight() > SMALL {
            self.buffers.push(rows);
            self.open = false;
            return;
        }
        match self.buffers.last_mut() {
            Some(last) if self.open && last.len() + rows.len() <= BUFFER => last.append(&rows),
            _ => {
                self.buffers.push(rows);
                self.open = true;
            }
        }
    }

    /// The encoded size of all batches, bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Takes the reservation for the large rows among the batches.
    pub(super) fn take_large_rows(&mut self) -> Queued {
        std::mem::take(&mut self.large_rows)
    }

    /// Gives the effect of all batches to `each`: first the removed ranges, then each changed row once
    /// and in ascending order.
    pub fn drain<E>(&self, mut each: impl FnMut(RowOp<'_>) -> Result<(), E>) -> Result<(), E> {
        let (mut points, mut ranges) = self.slots();
        self.sort(&mut points, PREFIX_PASSES);
        ranges.sort_unstable_by(|a, b| self.key(a).cmp(self.key(b)));
        for slot in &ranges {
            each(self.at(slot))?;
        }
        let mut ranges = ranges.into_iter().peekable();
        // Ranges that begin at or before the row at hand, the newest on top. One that ends before the
        // row is dropped once it is on top; below the top it does no harm.
        let mut begun: BinaryHeap<(u64, Slot)> = BinaryHeap::new();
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
                begun.push((range.when(), range));
            }
            while begun
                .peek()
                .is_some_and(|(_, range)| self.end(range) <= key)
            {
                begun.pop();
            }
            if begun.peek().is_none_or(|(when, _)| *when < slot.when()) {
                each(self.at(slot))?;
            }
        }
        Ok(())
    }

    /// Puts points in order whose prefixes begin at one place. The keys of a collection's elements have more in common than a prefix
    /// holds, and each comparison of whole keys would look for both in memory.
    fn sort(&self, points: &mut [Slot], looks: u32) {
        // As one number, two slots are compared without a branch.
        points.sort_unstable_by_key(|slot| u128::from(slot.prefix) << 64 | u128::from(slot.place));
        for alike in points.chunk_by_mut(|a, b| a.prefix == b.prefix) {
            // Changes of one row are in the order in which they happened.
            if alike.len() == 1 || alike[0].is_whole() {
                continue;
            }
            if looks == 0 {
                alike.sort_unstable_by(|a, b| {
                    let by_key = self.key(a).cmp(self.key(b));
                    by_key.then_with(|| a.when().cmp(&b.when()))
                });
                continue;
            }
            let common = shared(alike.iter().map(|slot| self.key(slot)));
            for slot in &mut *alike {
                slot.prefix = prefix(self.key(slot), common);
            }
            self.sort(alike, looks - 1);
        }
    }

    /// All changes, points apart from ranges, unsorted.
    fn slots(&self) -> (Vec<Slot>, Vec<Slot>) {
        let rows = self.buffers.iter().flat_map(WriteBatch::iter);
        let common = shared(rows.filter_map(|op| match op {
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
                    place: (buffer as u64) << OFFSET_BITS | offset as u64,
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

    /// Where the range at `slot` ends.
    fn end(&self, slot: &Slot) -> &[u8] {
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

    fn drain(window: &WriteBuffer) -> Drained {
        let mut ranges = Vec::new();
        let mut points = Vec::new();
        window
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
        let mut window = WriteBuffer::default();
        let mut rows = WriteBatch::new();
        rows.put(b"a", b"1");
        rows.put(b"b", b"1");
        window.push(rows);
        let mut rows = WriteBatch::new();
        rows.delete_range(b"a", b"c");
        rows.put(b"b", b"2");
        rows.put(b"c", b"1");
        rows.delete(b"c");
        window.push(rows);
        let (ranges, points) = drain(&window);
        assert_eq!(ranges, [(b"a".to_vec(), b"c".to_vec())]);
        assert_eq!(
            points,
            [(b"b".to_vec(), Some(b"2".to_vec())), (b"c".to_vec(), None)]
        );
    }

    #[test]
    fn small_batches_share_a_buffer_and_order_survives_large_ones() {
        let mut window = WriteBuffer::default();
        for value in 0..100u8 {
            let mut rows = WriteBatch::new();
            rows.put(b"k", &[value]);
            window.push(rows);
        }
        assert_eq!(window.buffers.len(), 1);
        let mut rows = WriteBatch::new();
        rows.put(b"k", &[1; SMALL]);
        window.push(rows);
        let mut rows = WriteBatch::new();
        rows.put(b"k", b"last");
        window.push(rows);
        assert_eq!(window.buffers.len(), 3);
        assert_eq!(drain(&window).1, [(b"k".to_vec(), Some(b"last".to_vec()))]);
    }

    /// Some differ only behind all that is looked at before whole keys are compared, some by a zero byte at the end.
    #[test]
    fn rows_are_in_order_however_late_their_keys_differ() {
        let mut window = WriteBuffer::default();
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
            window.push(rows);
        }
        let expected: Vec<_> = model.into_iter().collect();
        assert_eq!(drain(&window).1, expected);
    }

    #[derive(Debug, Clone)]
    enum Change {
        Put(Vec<u8>, u8),
        Delete(Vec<u8>),
        Range(Vec<u8>, Vec<u8>),
    }

    fn key() -> impl Strategy<Value = Vec<u8>> {
        // Few and partly long keys, so that they meet, share prefixes, and are prefixes of each other.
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
        /// Against a model that takes one change after the other.
        #[test]
        fn has_the_effect_of_the_changes_in_order(
            batches in prop::collection::vec(prop::collection::vec(change(), 0..6), 0..12),
        ) {
            let mut window = WriteBuffer::default();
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
                window.push(rows);
            }
            let (ranges, points) = drain(&window);
            prop_assert_eq!(ranges.into_iter().collect::<BTreeSet<_>>(), removed);
            prop_assert!(points.windows(2).all(|pair| pair[0].0 < pair[1].0));
            prop_assert_eq!(points.into_iter().collect::<Points>(), model);
        }
    }
}
