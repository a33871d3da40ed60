//! Finds documents by ranges of 64-bit keys, which stand for numbers, points or expiry times.

use std::ops::RangeInclusive;

use pontoon_module::Error;
use roaring::RoaringBitmap;

use crate::budget::Budget;
use crate::collections::{ListColumn, SortedList};

const SIGN: u64 = 1 << 63;

/// Maps numbers to keys in the same order. Both zeros have one key.
pub(crate) fn number_key(number: f64) -> u64 {
    let bits = (number + 0.0).to_bits();
    if bits & SIGN == 0 { bits | SIGN } else { !bits }
}

pub(crate) fn key_number(key: u64) -> f64 {
    f64::from_bits(if key & SIGN == 0 { !key } else { key & !SIGN })
}

#[derive(Default)]
pub(crate) struct RangeIndex {
    pub(crate) order: SortedList,
    keys: ListColumn<u64>,
}

impl RangeIndex {
    pub(super) fn bytes(&self, documents: usize) -> usize {
        self.order.bytes() + self.keys.bytes(documents)
    }

    /// A document's keys, in the order in which it has them.
    pub(crate) fn get(&self, id: u32) -> &[u64] {
        self.keys.get(id)
    }

    /// Replaces a document's keys, and returns whether they changed.
    pub(super) fn set(&mut self, id: u32, keys: &[u64]) -> bool {
        let previous = self.keys.get(id);
        if previous.iter().eq(keys) {
            return false;
        }

        for &key in previous {
            self.order.remove(key, id);
        }
        for &key in keys {
            self.order.insert(key, id);
        }
        self.keys.set(id, keys);
        true
    }

    /// Stores an expiry time, where 0 means none.
    pub(super) fn set_time(&mut self, id: u32, time: u64) {
        self.set(id, (time != 0).then_some(time).as_slice());
    }

    pub(crate) fn estimate(&self, cover: &[RangeInclusive<u64>]) -> u64 {
        cover
            .iter()
            .map(|range| self.order.estimate(range) as u64)
            .sum()
    }

    /// Returns the documents of `within` that have an accepted key. All such keys must lie in
    /// `cover`. This walks the ranges or the documents, whichever are fewer.
    pub(crate) fn select(
        &self,
        cover: &[RangeInclusive<u64>],
        accepts: impl Fn(u64) -> bool,
        within: &RoaringBitmap,
        budget: &Budget,
    ) -> Result<RoaringBitmap, Error> {
        let mut found = RoaringBitmap::new();
        budget.spend(cover.len())?;

        if self.estimate(cover) < within.len() {
            for (key, id) in cover
                .iter()
                .flat_map(|range| self.order.range(range.clone()))
            {
                budget.spend(1)?;
                if within.contains(id) && accepts(key) {
                    found.insert(id);
                }
            }
            return Ok(found);
        }

        for id in within {
            let keys = self.get(id);
            budget.spend(1 + keys.len())?;
            if keys.iter().any(|&key| accepts(key)) {
                found.insert(id);
            }
        }
        Ok(found)
    }
}
