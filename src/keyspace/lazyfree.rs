//! Lazy freeing: large deleted values are freed off the request path, and counted as Redis counts
//! them.

use std::any::Any;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use super::value::Entry;

/// A value with more elements than this counts in INFO's lazy-free counters, as in Redis.
const LAZYFREE_THRESHOLD: usize = 64;

/// Allocations that wait to be freed in the background.
#[derive(Default)]
pub struct Garbage {
    allocations: Vec<Box<dyn Any + Send>>,
    /// The number of objects to report in INFO's lazy-free counters.
    objects: u64,
}

impl Garbage {
    /// Adds an allocation that counts as `objects` lazily freed objects.
    pub fn push(&mut self, allocation: Box<dyn Any + Send>, objects: u64) {
        self.allocations.push(allocation);
        self.objects += objects;
    }

    pub fn append(&mut self, mut other: Garbage) {
        self.allocations.append(&mut other.allocations);
        self.objects += other.objects;
    }

    /// The number of allocations that were pushed.
    pub fn len(&self) -> usize {
        self.allocations.len()
    }

    pub fn is_empty(&self) -> bool {
        self.allocations.is_empty()
    }

    /// The number of objects to report in INFO's lazy-free counters.
    pub fn objects(&self) -> u64 {
        self.objects
    }
}

/// Returns 1 if the value is large enough to count as a lazily freed object, and otherwise 0.
pub(super) fn count_lazy_objects(entry: &Entry) -> u64 {
    u64::from(entry.value.elements() > LAZYFREE_THRESHOLD)
}

/// The counters `lazyfree_pending_objects` and `lazyfreed_objects` of INFO.
#[derive(Debug, Default)]
pub struct Freed {
    pending: AtomicU64,
    freed: AtomicU64,
}

impl Freed {
    /// Counts objects that were queued for freeing.
    pub fn add(&self, objects: u64) {
        self.pending.fetch_add(objects, Relaxed);
    }

    /// Counts queued objects as freed.
    pub fn done(&self, objects: u64) {
        self.freed.fetch_add(objects, Relaxed);
        self.pending.fetch_sub(objects, Relaxed);
    }

    /// The number of objects that wait to be freed.
    pub fn pending(&self) -> u64 {
        self.pending.load(Relaxed)
    }

    /// The number of objects freed since the last reset.
    pub fn freed(&self) -> u64 {
        self.freed.load(Relaxed)
    }

    /// Resets the count of freed objects. Pending objects are still counted when they are freed.
    pub fn reset(&self) {
        self.freed.store(0, Relaxed);
    }
}
