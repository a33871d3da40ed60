//! Buffers for a command's intermediate results, which check the memory budget as they grow.
//!
//! Invariant: a result grows by less than `memory::STEP` bytes between two checks.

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

/// Fails unless this many small collections may be unpacked at once.
pub(crate) fn check_sources(count: usize) -> Result<(), CommandError> {
    const UNPACKED_BYTES: usize = 1024;
    check::<[u8; UNPACKED_BYTES]>(count)
}

/// Sums small allocations, and checks the budget once per `memory::STEP` bytes.
#[derive(Default)]
pub(crate) struct Meter(usize);

impl Meter {
    pub(super) fn add(&mut self, bytes: usize) -> Result<(), CommandError> {
        let before = self.0;
        self.0 += alloc_size(bytes);
        if memory::crosses_step(before, self.0) {
            check::<u8>(bytes + memory::STEP)?;
        }
        Ok(())
    }
}

/// A vector of intermediate results. After a refusal it ignores further items, so that a visitor
/// that cannot fail may fill it.
pub(crate) struct ScratchVec<T> {
    items: Vec<T>,
    /// Heap bytes of the copies that the items own.
    copied: Meter,
    state: Result<(), CommandError>,
}

impl<T> ScratchVec<T> {
    pub(super) fn new() -> Self {
        ScratchVec {
            items: Vec::new(),
            copied: Meter::default(),
            state: Ok(()),
        }
    }

    /// Adds an item. Returns false if it was refused.
    pub(super) fn push(&mut self, item: T) -> bool {
        if self.state.is_ok() && self.items.len() == self.items.capacity() {
            self.state = check::<T>(2 * self.items.len());
        }
        if self.state.is_ok() {
            self.items.push(item);
        }
        self.state.is_ok()
    }

    /// Adds an item that is made from a copy of `bytes`. Returns false if it was refused.
    pub(crate) fn push_copy(&mut self, bytes: &[u8], make: impl FnOnce(Box<[u8]>) -> T) -> bool {
        if self.state.is_ok() {
            self.state = self.copied.add(bytes.len());
        }
        self.state.is_ok() && self.push(make(bytes.into()))
    }

    pub(super) fn finish(self) -> Result<Vec<T>, CommandError> {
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
