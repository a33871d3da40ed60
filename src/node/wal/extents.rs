//! A sparse index of the entries on disk, with one element per extent (a byte range of consecutive
//! records in one segment) instead of one per entry. It takes at most 256 KiB per GiB of log,
//! however small the entries are.
//!
//! Invariants: the extents cover consecutive entries. An extent's bytes may also hold other records
//! and truncated entries; the last record with a given index is the current one.

use std::collections::VecDeque;
use std::ops::Range;

use super::index::Slot;
use super::record;

/// The maximum length of an extent in bytes. A larger entry gets an extent of its own.
const EXTENT_LEN: u32 = 256 * 1024;

/// Consecutive records of one segment, which are read together.
#[derive(Debug, Clone, Copy)]
pub(super) struct Extent {
    /// The log index of the extent's first entry.
    first: u64,
    /// The value of `Extents::body_bytes` before the extent's first entry was added.
    body_bytes_before: u64,
    pub segment: u32,
    pub start: u32,
    pub end: u32,
}

impl Extent {
    /// Whether the extent is known to hold a single entry whose body is longer than `max` bytes.
    pub(crate) fn is_entry_above(&self, max: usize) -> bool {
        let len = self.end - self.start;
        len > EXTENT_LEN && (len - record::HEAD - record::ALIGN) as usize >= max
    }
}

#[derive(Default)]
pub(super) struct Extents {
    extents: VecDeque<Extent>,
    /// The total size of the bodies of all entries that were ever added, in bytes.
    body_bytes: u64,
}

impl Extents {
    /// Adds the entry `index`, stored at `slot`, to the last extent or to a new one. The entry must
    /// follow the last one added.
    pub(crate) fn push(&mut self, index: u64, slot: Slot) {
        debug_assert!(
            self.extents.back().is_none_or(|last| last.first < index),
            "entries are added in order"
        );
        let end = slot.offset + record::stored_len(slot.len);
        match self.extents.back_mut() {
            Some(last) if last.segment == slot.segment && end - last.start <= EXTENT_LEN => {
                last.end = end;
            }
            _ => self.extents.push_back(Extent {
                first: index,
                body_bytes_before: self.body_bytes,
                segment: slot.segment,
                start: slot.offset,
                end,
            }),
        }
        self.body_bytes += u64::from(slot.len);
    }

    /// Drops the extents that hold no entry of `range`.
    pub(crate) fn retain(&mut self, range: Range<u64>) {
        if range.is_empty() {
            self.extents.clear();
        } else {
            self.extents.truncate(self.position(range.end - 1) + 1);
            self.extents.drain(..self.position(range.start));
        }

        if self.extents.capacity() / 4 > self.extents.len() {
            self.extents.shrink_to(2 * self.extents.len());
        }
    }

    /// The position of the extent that holds the entry `index`, which must exist.
    fn position(&self, index: u64) -> usize {
        self.extents.partition_point(|extent| extent.first <= index) - 1
    }

    /// Returns enough extents to cover the first `max` bytes of the entries in `range`. Each extent
    /// is paired with the indexes of `range` that it holds. All entries of `range` must exist.
    pub(crate) fn select(&self, range: Range<u64>, max: usize) -> Vec<(Extent, Range<u64>)> {
        let mut selected: Vec<(Extent, Range<u64>)> = Vec::new();
        let mut next = range.start;

        while next < range.end {
            let position = self.position(next);
            let extent = self.extents[position];
            // The first extent does not count toward `max`, because the range may start at that
            // extent's last entry.
            if let Some((second, _)) = selected.get(1)
                && extent.body_bytes_before - second.body_bytes_before > max as u64
            {
                break;
            }

            let following = self.extents.get(position + 1);
            let end = following.map_or(range.end, |extent| extent.first.min(range.end));
            selected.push((extent, next..end));
            next = end;
        }
        selected
    }

    /// Returns the total size in bytes of the entry bodies in the extent that holds the entry
    /// `index` and in all later extents. The entry must exist.
    pub(crate) fn body_bytes_from(&self, index: u64) -> u64 {
        self.body_bytes - self.extents[self.position(index)].body_bytes_before
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_million_small_entries_take_kilobytes_until_they_are_purged() {
        let mut index = Extents::default();
        for n in 0..1_000_000 {
            let slot = Slot {
                segment: 1,
                offset: n * record::stored_len(64),
                len: 64,
            };
            index.push(n.into(), slot);
        }
        assert!(index.extents.capacity() * size_of::<Extent>() <= 16 * 1024);
        assert!(index.body_bytes_from(500_000).abs_diff(32_000_000) < EXTENT_LEN.into());

        index.retain(999_990..1_000_000);
        assert!(index.extents.capacity() <= 4);
    }
}
