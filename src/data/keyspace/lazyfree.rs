//! Lazy freeing: large deleted values are freed off the request path, and counted as Redis counts
//! them.

use std::any::Any;
use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use super::value::Entry;

/// A value with more elements than this counts in INFO's lazy-free counters, as in Redis.
const LAZYFREE_THRESHOLD: usize = 64;
/// Removed data of more bytes than this is freed in the background.
pub(crate) const LAZYFREE_THRESHOLD_BYTES: usize = 64 * 1024;

/// Allocations that wait to be freed in the background.
#[derive(Default)]
pub struct Garbage {
    /// The mutexes are never locked. They let threads share the batch that owns this list.
    allocations: Vec<Mutex<Box<dyn Any + Send>>>,
    /// The number of objects to report in INFO's lazy-free counters.
    objects: u64,
    /// The total size of those allocations whose size is known.
    bytes: usize,
    /// The first generation of the batch that is being replayed; see [`for_replay`].
    first_generation: Option<u64>,
}

/// Returns an empty collection for the replay of a batch whose new values have generations from
/// `first_generation` on. Such a value is freed as soon as the batch removes it again, so that a
/// transaction that creates and deletes many large values holds only one at a time.
pub fn for_replay(first_generation: u64) -> Garbage {
    Garbage {
        first_generation: Some(first_generation),
        ..Garbage::default()
    }
}

/// Returns the estimated bytes of replaced and deleted data in `garbage`.
pub fn bytes(garbage: &Garbage) -> usize {
    garbage.bytes
}

impl Garbage {
    /// Adds an allocation that counts as `objects` lazily freed objects.
    pub(crate) fn push(&mut self, allocation: Box<dyn Any + Send>, objects: u64) {
        self.allocations.push(Mutex::new(allocation));
        self.objects += objects;
    }

    /// Like [`Garbage::push`], for an allocation of about `bytes`.
    pub(crate) fn push_sized(
        &mut self,
        allocation: Box<dyn Any + Send>,
        objects: u64,
        bytes: usize,
    ) {
        self.push(allocation, objects);
        self.bytes += bytes;
    }

    /// Frees a replaced or deleted entry, or adds it if freeing it now could be slow. Freeing a
    /// value that the current batch has created takes less time than creating it did.
    pub(crate) fn discard(&mut self, old: Box<Entry>) {
        let is_new = |first| old.value.generation() >= Some(first);
        let bytes = old.bytes() as usize;
        if bytes > LAZYFREE_THRESHOLD_BYTES && !self.first_generation.is_some_and(is_new) {
            let objects = count_lazy_objects(&old);
            self.push_sized(old, objects, bytes);
        }
    }

    pub fn append(&mut self, mut other: Garbage) {
        self.allocations.append(&mut other.allocations);
        self.objects += other.objects;
        self.bytes += other.bytes;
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
    u64::from(entry.value.view().elements() > LAZYFREE_THRESHOLD)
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
