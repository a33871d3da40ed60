//! Intermediate results of a command, which ask the memory budget before they grow.
//!
//! Invariant: a result grows by less than `memory::STEP` bytes without asking.

use pontoon_common::memory;
use pontoon_keyspace::types::alloc_size;

use super::CommandError;

/// Fails unless `count` items of type `T` may be allocated.
pub(crate) fn check<T>(count: usize) -> Result<(), CommandError> {
    if memory::fits_scratch(count.saturating_mul(size_of::<T>())) {
        Ok(())
    } else {
        Err(CommandError::NO_MEMORY)
    }
}

/// Fails unless a hash table for `count` items may be allocated. It can be half empty.
pub(crate) fn check_table<T>(count: usize) -> Result<(), CommandError> {
    let buckets = (count + count / 7).next_power_of_two();
    check::<u8>(buckets.saturating_mul(size_of::<T>() + 1))
}

/// A vector of intermediate results. After a refusal it ignores further items, so that a visitor
/// that cannot fail may fill it.
pub(crate) struct ScratchVec<T> {
    items: Vec<T>,
    /// Heap bytes of the copies that the items own.
    copied: usize,
    state: Result<(), CommandError>,
}

impl<T> ScratchVec<T> {
    pub fn new() -> Self {
        ScratchVec {
            items: Vec::new(),
            copied: 0,
            state: Ok(()),
        }
    }

    /// Adds an item. Returns false if it was refused.
    pub fn push(&mut self, item: T) -> bool {
        if self.state.is_ok() && self.items.len() == self.items.capacity() {
            self.state = check::<T>(2 * self.items.len());
        }
        if self.state.is_ok() {
            self.items.push(item);
        }
        self.state.is_ok()
    }

    /// Adds an item that is made from a copy of `bytes`. Returns false if it was refused.
    pub fn push_copy(&mut self, bytes: &[u8], make: impl FnOnce(Box<[u8]>) -> T) -> bool {
        let before = self.copied;
        self.copied += alloc_size(bytes.len());
        if self.state.is_ok() && memory::crosses_step(before, self.copied) {
            self.state = check::<u8>(bytes.len() + memory::STEP);
        }
        self.state.is_ok() && self.push(make(bytes.into()))
    }

    pub fn finish(self) -> Result<Vec<T>, CommandError> {
        self.state.map(|()| self.items)
    }
}

/// Collects items that own no memory.
pub(crate) fn collect<T>(mut items: impl Iterator<Item = T>) -> Result<Vec<T>, CommandError> {
    let mut result = ScratchVec::new();
    items.all(|item| result.push(item));
    result.finish()
}

/// Collects copies of byte strings.
pub(crate) fn copies(
    mut items: impl Iterator<Item = impl std::ops::Deref<Target = [u8]>>,
) -> Result<Vec<Box<[u8]>>, CommandError> {
    let mut result = ScratchVec::new();
    items.all(|item| result.push_copy(&item, |copy| copy));
    result.finish()
}

/// Collects copies of members, with their scores.
pub(crate) fn scored_copies(
    mut members: impl Iterator<Item = (impl AsRef<[u8]>, f64)>,
) -> Result<Vec<super::zset::Member>, CommandError> {
    let mut result = ScratchVec::new();
    members.all(|(member, score)| result.push_copy(member.as_ref(), |copy| (copy, score)));
    result.finish()
}
