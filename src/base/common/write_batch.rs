//! A write batch: the row changes that one committed entry makes to the store, encoded in order.
//!
//! One buffer holds the whole batch, so building the batch needs no allocation per row, and passing
//! it to the store copies no data. The exception is a large string, whose buffer the batch shares
//! with the keyspace by reference counting.
//!
//! Invariants: the buffer holds only complete records, one for each change. No key starts with the
//! byte `RESERVED`, which is the prefix of the store's internal rows.

use std::ops::Range;
use std::sync::Arc;

/// The first key byte of the store's internal rows. No key in a write batch may start with it.
pub const RESERVED: u8 = 0;

/// A record's header holds its tag, the key's length and the value's length.
const HEADER_LEN: usize = 1 + 4 + 4;

const PUT: u8 = 1;
const DELETE: u8 = 2;
const DELETE_RANGE: u8 = 3;
/// The tag of a put whose value is in `WriteBatch::shared`. The record holds an index into that
/// vector instead of the value.
const PUT_SHARED: u8 = 4;

/// One change to rows, borrowed from a batch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RowOp<'a> {
    /// Sets a row.
    Put { key: &'a [u8], value: &'a [u8] },
    /// Deletes a row, if it exists.
    Delete { key: &'a [u8] },
    /// Deletes the rows in `from..to`. Later changes in the batch are not affected.
    DeleteRange { from: &'a [u8], to: &'a [u8] },
}

/// Row changes in the order in which they happened.
///
/// Keys compare as bytes. The methods panic if a key is empty or starts with [`RESERVED`], or if a
/// key or value has 4 GiB or more.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct WriteBatch {
    bytes: Vec<u8>,
    shared: Vec<Shared>,
    /// See [`discarding`].
    is_discarding: bool,
    /// The weight of the shared values that were discarded.
    discarded_weight: usize,
}

/// Returns a batch that stays empty, for a node without a store.
pub fn discarding() -> WriteBatch {
    WriteBatch {
        is_discarding: true,
        ..WriteBatch::default()
    }
}

/// Whether `batch` was created by [`discarding`].
pub fn is_discarding(batch: &WriteBatch) -> bool {
    batch.is_discarding
}

/// Returns the weight of the shared values that were put into `batch`, even if it discards them.
#[inline]
pub fn shared_weight(batch: &WriteBatch) -> usize {
    batch.shared_len() + batch.discarded_weight
}

/// A row's value that refers to a part of a shared buffer.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Shared {
    /// The offset of the row's record in `WriteBatch::bytes`.
    offset: usize,
    buffer: Arc<Vec<u8>>,
    range: Range<usize>,
    /// A running total of the bytes that this and all earlier shared values keep allocated.
    total: usize,
}

impl WriteBatch {
    /// An empty batch; it allocates nothing.
    pub fn new() -> Self {
        Self::default()
    }

    /// An empty batch with room for `bytes` of encoded rows.
    pub fn with_capacity(bytes: usize) -> Self {
        Self {
            bytes: Vec::with_capacity(bytes),
            ..Self::default()
        }
    }

    /// Sets a row.
    pub fn put(&mut self, key: &[u8], value: &[u8]) {
        check_key(key);
        self.push_record(PUT, key, value);
    }

    /// Sets a row whose key is the concatenation of parts. `write` appends the value to the buffer.
    pub fn put_with(&mut self, key: &[&[u8]], write: impl FnOnce(&mut Vec<u8>)) {
        check_key(key.first().copied().unwrap_or_default());
        if self.is_discarding {
            return;
        }

        let header_at = self.bytes.len();
        self.push_header(PUT, key.iter().map(|part| part.len()).sum(), 0);
        for part in key {
            self.bytes.extend_from_slice(part);
        }

        let value_at = self.bytes.len();
        write(&mut self.bytes);
        let len =
            u32::try_from(self.bytes.len() - value_at).expect("a row value is shorter than 4 GiB");
        self.bytes[header_at + 5..header_at + HEADER_LEN].copy_from_slice(&len.to_le_bytes());
    }

    /// Sets a row to a part of `buffer` without copying it. The value adds `weight` bytes to
    /// [`Self::weight`].
    pub fn put_shared(
        &mut self,
        key: &[u8],
        buffer: &Arc<Vec<u8>>,
        range: Range<usize>,
        weight: usize,
    ) {
        check_key(key);
        if self.is_discarding {
            self.discarded_weight += weight;
            return;
        }

        let offset = self.bytes.len();
        self.push_record(PUT_SHARED, key, &self.shared.len().to_le_bytes());
        self.shared.push(Shared {
            offset,
            buffer: buffer.clone(),
            range,
            total: self.shared_len() + weight,
        });
    }

    fn shared_len(&self) -> usize {
        self.shared.last().map_or(0, |last| last.total)
    }

    /// Returns the number of bytes that the batch keeps allocated: its encoded size plus its shared
    /// values.
    pub fn weight(&self) -> usize {
        self.bytes.len() + self.shared_len()
    }

    /// Removes a row.
    pub fn delete(&mut self, key: &[u8]) {
        check_key(key);
        self.push_record(DELETE, key, &[]);
    }

    /// Removes all rows from `from` (included) to `to` (excluded). An empty range changes nothing.
    pub fn delete_range(&mut self, from: &[u8], to: &[u8]) {
        check_key(from);
        if from < to {
            self.push_record(DELETE_RANGE, from, to);
        }
    }

    /// Appends the changes of `other`.
    pub fn append(&mut self, other: &WriteBatch) {
        if self.is_discarding {
            return;
        }

        if other.shared.is_empty() {
            self.bytes.extend_from_slice(&other.bytes)
        } else {
            self.append(&other.iter().collect())
        }
    }

    /// Discards the changes that were added since [`Self::len`] returned `len`.
    pub fn truncate(&mut self, len: usize) {
        self.bytes.truncate(len);
        let kept = self.shared.partition_point(|value| value.offset < len);
        self.shared.truncate(kept);
    }

    /// The encoded size in bytes.
    pub fn len(&self) -> usize {
        self.bytes.len()
    }

    pub fn is_empty(&self) -> bool {
        self.bytes.is_empty()
    }

    /// The changes in order.
    pub fn iter(&self) -> impl Iterator<Item = RowOp<'_>> {
        self.offsets().map(|(_, op)| op)
    }

    /// The changes in order, each with its offset in the batch.
    pub fn offsets(&self) -> impl Iterator<Item = (usize, RowOp<'_>)> {
        let mut offset = 0;
        std::iter::from_fn(move || {
            if offset == self.bytes.len() {
                return None;
            }
            let (op, next) = self.read(offset);
            Some((std::mem::replace(&mut offset, next), op))
        })
    }

    /// The change at an offset returned by [`Self::offsets`].
    #[inline]
    pub fn at(&self, offset: usize) -> RowOp<'_> {
        self.read(offset).0
    }

    /// Prefetches the start of the row at an offset.
    #[inline]
    pub fn prefetch(&self, offset: usize) {
        const LEN_MAX: usize = 192;
        let row = &self.bytes[offset..];
        crate::prefetch::prefetch(&row[..row.len().min(LEN_MAX)]);
    }

    #[inline]
    fn read(&self, offset: usize) -> (RowOp<'_>, usize) {
        let header = &self.bytes[offset..offset + HEADER_LEN];
        let length = |at: usize| {
            u32::from_le_bytes([header[at], header[at + 1], header[at + 2], header[at + 3]])
                as usize
        };
        let key_at = offset + HEADER_LEN;
        let value_at = key_at + length(1);
        let end = value_at + length(5);
        let key = &self.bytes[key_at..value_at];
        let value = &self.bytes[value_at..end];

        let op = match header[0] {
            PUT => RowOp::Put { key, value },
            DELETE => RowOp::Delete { key },
            PUT_SHARED => {
                let index = value.try_into().expect("the record holds an index");
                let shared = &self.shared[usize::from_le_bytes(index)];
                let value = &shared.buffer[shared.range.clone()];
                RowOp::Put { key, value }
            }
            _ => RowOp::DeleteRange {
                from: key,
                to: value,
            },
        };
        (op, end)
    }

    fn push_record(&mut self, tag: u8, key: &[u8], value: &[u8]) {
        if self.is_discarding {
            return;
        }

        self.push_header(tag, key.len(), value.len());
        self.bytes.extend_from_slice(key);
        self.bytes.extend_from_slice(value);
    }

    fn push_header(&mut self, tag: u8, key_len: usize, value_len: usize) {
        let key_len = u32::try_from(key_len).expect("a row key is shorter than 4 GiB");
        let value_len = u32::try_from(value_len).expect("a row value is shorter than 4 GiB");

        crate::prefetch::prefetch_spare(&mut self.bytes);
        self.bytes.push(tag);
        self.bytes.extend_from_slice(&key_len.to_le_bytes());
        self.bytes.extend_from_slice(&value_len.to_le_bytes());
    }
}

impl<'a> FromIterator<RowOp<'a>> for WriteBatch {
    fn from_iter<I: IntoIterator<Item = RowOp<'a>>>(ops: I) -> Self {
        let mut rows = Self::new();
        for op in ops {
            match op {
                RowOp::Put { key, value } => rows.put(key, value),
                RowOp::Delete { key } => rows.delete(key),
                RowOp::DeleteRange { from, to } => rows.delete_range(from, to),
            }
        }
        rows
    }
}

fn check_key(key: &[u8]) {
    assert!(
        key.first().is_some_and(|&first| first != RESERVED),
        "a row key is empty or begins with the byte 0, which is the store's own"
    );
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_are_iterated_in_order() {
        let ops = [
            RowOp::Put {
                key: b"a",
                value: b"",
            },
            RowOp::DeleteRange {
                from: b"a",
                to: b"b",
            },
            RowOp::Delete { key: b"zz" },
            RowOp::Put {
                key: b"a",
                value: &[7; 300],
            },
        ];
        let rows: WriteBatch = ops.into_iter().collect();

        assert_eq!(rows.iter().collect::<Vec<_>>(), ops);
        for (offset, op) in rows.offsets() {
            assert_eq!(rows.at(offset), op);
        }
        let mut twice = rows.clone();
        twice.append(&rows);
        assert_eq!(twice.iter().count(), 8);
    }

    #[test]
    fn key_parts_are_joined_and_empty_ranges_are_skipped() {
        let mut rows = WriteBatch::new();
        rows.put_with(&[b"k", b"", b"ey"], |value| value.extend_from_slice(b"abc"));
        rows.delete_range(b"k", b"k");
        rows.delete_range(b"l", b"k");
        assert_eq!(
            rows.iter().collect::<Vec<_>>(),
            [RowOp::Put {
                key: b"key",
                value: b"abc"
            }]
        );
    }

    #[test]
    fn shared_values_are_read_appended_and_truncated_like_others() {
        let buffer = Arc::new(b"abcdef".to_vec());
        let mut rows = WriteBatch::new();
        rows.put_shared(b"a", &buffer, 0..2, 3);
        let first = rows.len();
        rows.put_shared(b"b", &buffer, 3..6, 3);
        assert_eq!(rows.weight(), rows.len() + 6);

        let mut copied = WriteBatch::new();
        copied.put(b"a", b"ab");
        copied.put(b"b", b"def");
        let mut appended = WriteBatch::new();
        appended.append(&rows);
        assert!(rows.iter().eq(copied.iter()) && appended == copied);

        rows.truncate(first);
        assert_eq!((rows.weight(), Arc::strong_count(&buffer)), (first + 3, 2));
    }

    #[test]
    #[should_panic(expected = "the store's own")]
    fn the_stores_own_keys_are_refused() {
        WriteBatch::new().put(&[RESERVED, 1], b"");
    }
}
