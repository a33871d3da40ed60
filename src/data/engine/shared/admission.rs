//! Decides whether a read tries to share the engine's lock, before it waits for that lock.
//!
//! Invariant: this affects only how long requests wait. A read that is turned away runs
//! exclusively, and one that is admitted is checked again under the lock.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use pontoon_keyspace::locks::Locks;

use crate::{EngineState, region, tiering};

/// Turns all reads away until it is dropped.
pub(crate) type OverdueWriter = Arc<()>;

#[derive(Default)]
pub(crate) struct Admission {
    /// Set while the engine's state declines all reads, which would otherwise wait for the lock
    /// twice.
    is_closed: AtomicBool,
    /// Each overdue writer holds a clone.
    overdue_writers: OverdueWriter,
}

impl Admission {
    #[inline]
    pub(super) fn is_open(&self) -> bool {
        !self.is_closed.load(Relaxed) && Arc::strong_count(&self.overdue_writers) == 1
    }

    /// Returns whether reads can share the lock in this state. If not, later reads do not try.
    #[inline]
    pub(super) fn check(&self, state: &EngineState) -> bool {
        let is_served = serves_plain_reads(state);
        if !is_served {
            self.is_closed.store(true, Relaxed);
        }
        is_served
    }

    /// Admits reads again if the state allows it. Called at the end of each exclusive hold.
    #[inline]
    pub(crate) fn review(&self, state: &EngineState) {
        if self.is_closed.load(Relaxed) && serves_plain_reads(state) {
            self.is_closed.store(false, Relaxed);
        }
    }

    /// Registers a writer whose wait has timed out. The lock admits readers again after a timeout,
    /// so overlapping slow readers could otherwise keep that writer out forever.
    #[cold]
    pub(crate) fn add_overdue_writer(&self) -> OverdueWriter {
        self.overdue_writers.clone()
    }
}

/// Whether this node is a primary whose reads depend on nothing but their own keys.
#[inline]
fn serves_plain_reads(state: &EngineState) -> bool {
    state.is_primary()
        && !region::follows(state)
        && state.gate.system() == 0
        && Locks::of(&state.ks).is_empty()
        && !state.must_start_eviction()
        && !tiering::cools_before_requests(state)
}
