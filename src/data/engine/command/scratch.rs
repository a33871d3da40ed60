//! Buffers for a command's intermediate results, which check the memory budget as they grow.
//!
//! Invariant: a result grows by less than `memory::STEP` bytes between two checks.

use pontoon_common::memory;
use pontoon_keyspace::types::alloc_size;

use super::CommandError;

/// Fails unless the memory budget has room for `count` items of type `T`.
pub(crate) fn check<T>(count: usize) -> Result<(), CommandError> {
    if memory::fits_scratch(count.saturating_mul(size_of::<T>())) {
        Ok(())
    } else {
        Err(CommandError::NO_MEMORY)
    }
}

/// Fails unless the memory budget has room for a hash table of `count` items, including its empty
/// buckets, which can be about half of all buckets.
pub(crate) fn check_table<T>(count: usize) -> Result<(), CommandError> {
    let buckets = (count + count / 7).next_power_of_two();
    check::<u8>(buckets.saturating_mul(size_of::<T>() + 1))
}

/// Fails unless the memory budget has room to read `count` input keys at once. Reading needs memory
/// because small collections are stored packed, and each is decoded into a temporary copy.
pub(crate) fn check_sources(count: usize) -> Result<(), CommandError> {
    const UNPACKED_BYTES: usize = 1024;
    check::<[u8; UNPACKED_BYTES]>(count)
}

/// Fails unless the memory budget has room to build a collection of `count` elements, which have
/// `bytes` in all.
pub(crate) fn check_collection(count: usize, bytes: usize) -> Result<(), CommandError> {
    const ELEMENT_OVERHEAD: usize = 64;
    check::<u8>(bytes + bytes / 4 + count * ELEMENT_OVERHEAD)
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

/// A vector of intermediate results that checks the memory budget as it grows. Once a check fails,
/// it ignores further items and `finish` returns the error, so it can be filled from a callback
/// that cannot return one.
pub(crate) struct ScratchVec<T> {
    items: Vec<T>,
    /// Counts the heap bytes that `push_copy` has allocated for the items.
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

    /// Adds an item. Returns false if the memory budget is exhausted.
    pub(super) fn push(&mut self, item: T) -> bool {
        if self.state.is_ok() && self.items.len() == self.items.capacity() {
            self.state = check::<T>(2 * self.items.len());
        }
        if self.state.is_ok() {
            self.items.push(item);
        }
        self.state.is_ok()
    }

    /// Adds an item that is made from a copy of `bytes`. Returns false if the memory budget is
    /// exhausted.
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

/// Collects items into a vector within the memory budget. The items must own no heap memory,
/// because it would not be counted.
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
