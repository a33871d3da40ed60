//! Collects the bytes that a command changes, and merges them into few writes.

use std::collections::BTreeMap;

use crate::limits::PATCH_LEN_MAX;

/// Logging this many unchanged bytes costs about as much as logging another write and its key.
const MERGE_DISTANCE: usize = 32;
/// The engine digests a value shorter than this in full after each write.
const SMALL_VALUE_LEN: usize = 16 << 10;
const SMALL_VALUE_WRITES_MAX: usize = 16;

/// The new contents of the changed bytes of a value, by offset.
#[derive(Default)]
pub(crate) struct Patch(BTreeMap<usize, u8>);

impl Patch {
    pub(crate) fn is_full(&self) -> bool {
        self.0.len() >= PATCH_LEN_MAX
    }

    /// Returns a byte as it will be after the patch.
    pub(crate) fn get(&self, value: &[u8], offset: usize) -> u8 {
        self.0.get(&offset).copied().unwrap_or(value[offset])
    }

    pub(crate) fn set_bit(&mut self, value: &[u8], offset: usize, mask: u8) {
        if value[offset] & mask == 0 {
            *self.0.entry(offset).or_insert(value[offset]) |= mask;
        }
    }

    /// Overwrites a range that the patch has not touched yet.
    pub(crate) fn overwrite(&mut self, value: &[u8], start: usize, bytes: &[u8]) {
        debug_assert_eq!(self.0.range(start..start + bytes.len()).count(), 0);
        let updates = (start..).zip(bytes.iter().copied());
        self.0
            .extend(updates.filter(|&(offset, byte)| value[offset] != byte));
    }

    /// Returns the offset and the bytes of each write.
    pub(crate) fn into_writes(self, value: &[u8]) -> Vec<(usize, Vec<u8>)> {
        let distance = self.merge_distance(value.len());

        let mut writes: Vec<(usize, Vec<u8>)> = Vec::new();
        for (offset, byte) in self.0 {
            match writes.last_mut() {
                Some((start, bytes)) if offset < *start + bytes.len() + distance => {
                    bytes.extend_from_slice(&value[*start + bytes.len()..offset]);
                    bytes.push(byte);
                }
                _ => writes.push((offset, vec![byte])),
            }
        }
        writes
    }

    /// Returns how far apart two changed bytes can be and still share a write.
    fn merge_distance(&self, value_len: usize) -> usize {
        if value_len >= SMALL_VALUE_LEN || self.0.len() <= SMALL_VALUE_WRITES_MAX {
            return MERGE_DISTANCE;
        }

        // Splitting only at the widest gaps logs the fewest bytes for that number of writes.
        let neighbors = self.0.keys().zip(self.0.keys().skip(1));
        let mut gaps: Vec<usize> = neighbors.map(|(left, right)| right - left).collect();
        let rank = gaps.len() - SMALL_VALUE_WRITES_MAX;
        let (_, widest_merged, _) = gaps.select_nth_unstable(rank);
        MERGE_DISTANCE.max(*widest_merged)
    }
}
