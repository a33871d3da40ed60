//! Records the effects of shared reads: the uses of keys that guide eviction, and the statistics.
//!
//! Invariant: every exclusive hold of the lock starts by applying all journals. A recorded position
//! is therefore still valid, and eviction, OBJECT and INFO see every read that has been answered.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use parking_lot::{Mutex, MutexGuard};

use pontoon_common::per_thread::PerThread;
use pontoon_keyspace::{Keys, Position, evict};

use crate::EngineState;
use crate::lock_times::Holds;

/// The number of accesses at which a reader takes the lock exclusively, to apply the journals. Their
/// keys are then still in its processor's cache.
const ACCESSES_FULL: usize = 512;
/// No further read starts above this number, so a journal takes at most about 80 KiB.
const ACCESSES_MAX: usize = 2 * ACCESSES_FULL;

/// One lookup of a key.
pub(super) struct Access {
    pub db: u32,
    pub hash: u64,
    /// `None` for a miss.
    pub position: Option<Position>,
    pub now_ms: u64,
    /// The lookup changes the key's access word.
    pub is_use: bool,
}

/// What one thread's reads have left to do.
#[derive(Default)]
pub(super) struct Journal {
    pub accesses: Vec<Access>,
    pub hits: u64,
    pub misses: u64,
    /// The values that a tiered service has found in memory.
    values: u64,
    pub holds: Holds,
}

/// The state of a journal before a read.
#[derive(Clone, Copy)]
pub(super) struct Mark {
    accesses: usize,
    hits: u64,
    misses: u64,
}

impl Journal {
    pub(super) fn is_full(&self) -> bool {
        self.accesses.len() >= ACCESSES_FULL
    }

    pub(super) fn is_overfull(&self) -> bool {
        self.accesses.len() > ACCESSES_MAX
    }

    #[inline]
    pub(super) fn mark(&self) -> Mark {
        Mark {
            accesses: self.accesses.len(),
            hits: self.hits,
            misses: self.misses,
        }
    }

    pub(super) fn roll_back(&mut self, mark: Mark) {
        self.accesses.truncate(mark.accesses);
        self.hits = mark.hits;
        self.misses = mark.misses;
    }

    pub(super) fn count_values_since(&mut self, mark: Mark) {
        self.values += self.hits - mark.hits;
    }

    fn apply(&mut self, state: &mut EngineState) {
        let holds = std::mem::take(&mut self.holds);
        state.lock_times.add_shared(&holds);
        state.slices.count_shared(holds.count());
        state.stats.hits += std::mem::take(&mut self.hits);
        state.stats.misses += std::mem::take(&mut self.misses);
        state.tiering.counters.lookups += std::mem::take(&mut self.values);

        let keyspace = &mut state.ks;
        let settings = &state.settings.eviction;
        let is_estimating = evict::is_estimating(keyspace);
        for access in self.accesses.drain(..) {
            let Access { db, now_ms, .. } = access;
            let id = (db, access.hash);
            if let Some(position) = access.position.filter(|_| access.is_use) {
                let word = keyspace.key_at(db, position).access();
                let word = evict::record_use(keyspace, id, word, now_ms, settings, &mut state.rng);
                keyspace.set_access(db, position, word);
            }
            if is_estimating {
                evict::estimate_read(keyspace, id, access.position, now_ms);
            }
        }
    }
}

/// The journals of all threads. The engine's lock orders the uses of both fields.
#[derive(Default)]
pub(crate) struct Journals {
    by_thread: PerThread<Mutex<Journal>>,
    /// The lock has been shared since it was last held exclusively.
    are_used: AtomicBool,
}

impl Journals {
    /// The caller must share the engine's lock, so nobody else has this journal.
    #[inline]
    pub(super) fn lock_own(&self) -> MutexGuard<'_, Journal> {
        // A redundant store would take the cache line away from the other readers.
        if !self.are_used.load(Relaxed) {
            self.are_used.store(true, Relaxed);
        }
        self.by_thread.own().lock()
    }

    #[inline]
    pub(crate) fn apply(&self, state: &mut EngineState) {
        if self.are_used.load(Relaxed) {
            self.are_used.store(false, Relaxed);
            for journal in self.by_thread.iter() {
                journal.lock().apply(state);
            }
        }
    }
}
