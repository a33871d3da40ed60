//! Records the effects of shared reads: the uses of keys that guide eviction, and the statistics.
//!
//! Invariant: every exclusive hold of the lock starts by applying all journals. A recorded position
//! is therefore still valid, and eviction, OBJECT and INFO see every read that has been answered.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use parking_lot::{Mutex, MutexGuard};

use pontoon_common::per_thread::PerThread;
use pontoon_keyspace::{Position, evict};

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
            // Another thread's journal may have had later accesses. An LFU counter would take a step
            // back in time for weeks of idleness, and drop to 0.
            state.now_ms = state.now_ms.max(access.now_ms);
            let now_ms = state.now_ms;

            let db = access.db;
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

#[cfg(test)]
mod tests {
    use pontoon_keyspace::Effects;
    use pontoon_keyspace::evict::Policy;
    use pontoon_keyspace::mutation::Mutation;

    use super::*;
    use crate::command::acl::Users;
    use crate::state::placeholder;

    #[test]
    fn a_key_keeps_its_frequency_if_journals_are_applied_out_of_time_order() {
        const MINUTE_MS: u64 = 60_000;
        let state = &mut placeholder(Users::default());
        state.settings.eviction.policy = Policy::AllKeysLfu;
        state.ks = pontoon_keyspace::Keyspace::new(1, state.ks.seed);
        let set = Mutation::StrSet {
            db: 0,
            key: b"hot",
            value: b"1",
            expire_at: 0,
        };
        state.ks.mutate(&set, &mut Effects::default()).unwrap();
        let (hash, position) = state.ks.seek(0, b"hot");
        state.ks.set_access(0, position.unwrap(), 100);

        for now_ms in [MINUTE_MS, MINUTE_MS - 1] {
            let mut journal = Journal::default();
            journal.accesses.push(Access {
                db: 0,
                hash,
                position,
                now_ms,
                is_use: true,
            });
            journal.apply(state);
        }

        let word = state.ks.key_at(0, position.unwrap()).access();
        assert!(evict::lfu_counter(word, MINUTE_MS, &state.settings.eviction) >= 99);
    }
}
