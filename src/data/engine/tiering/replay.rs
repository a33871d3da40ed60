//! Prepares a log entry for its replay on a standby, at a restart or in a restore.
//!
//! The values that a batch changes stay in memory until the store has written it, and the batch
//! cannot be refused. Its primary has held them all, but this node may hold others. Those are
//! cooled first, and then the batch's values are read without the lock.
//!
//! Invariant: a batch's values exceed the memory for values by much only if no others remain there.

use std::collections::HashSet;
use std::sync::Arc;

use pontoon_common::memory;
use pontoon_keyspace::KeyRef;
use pontoon_keyspace::mutation::Mutation;
use pontoon_keyspace::mutation::codec::Reader;
use pontoon_keyspace::mutation::entry::{Entry, decode};
use pontoon_keyspace::tiering::{self as tiers, ColdKey};

use super::fetch::{Collected, Fetch, Owner};
use super::loading::UNCHECKED_BYTES;
use super::{WARMING_PAUSE_US, may_have_cold_keys};
use crate::EngineState;

/// The memory that a fetch takes for each key, besides its value.
const READ_OVERHEAD_BYTES: u64 = 512;

/// What must happen before a log entry is applied.
pub enum EntryWait {
    Read(Arc<Fetch>),
    /// The store must write what it has received, so that values can leave memory.
    Flush,
}

/// Prepares a committed log entry. Call it again after each wait, and once it returns `None`, apply
/// the entry without releasing the lock.
#[inline]
pub fn prepare_entry(state: &mut EngineState, payload: &[u8]) -> Option<EntryWait> {
    // The primary has already executed its own batches.
    if !may_have_cold_keys(state) || state.is_primary() {
        return None;
    }
    state.prepare_replay(payload)
}

/// The values that a log entry needs.
#[derive(Default)]
struct Needs {
    /// Those that can be read ahead.
    cold: Vec<ColdKey>,
    cold_bytes: u64,
}

impl EngineState {
    fn prepare_replay(&mut self, payload: &[u8]) -> Option<EntryWait> {
        let read = |state: &Self| state.tiering.fetches.of(Owner::Log).cloned();
        match self.collect(Owner::Log) {
            Collected::Unfinished => return read(self).map(EntryWait::Read),
            Collected::Done { attempts: 0 } => {}
            Collected::Done { .. } | Collected::Closed => return None,
        }

        let thresholds = self.thresholds();
        if thresholds.is_some_and(|t| self.memory() > t.wait && self.approach(t.cool)) {
            return Some(EntryWait::Flush);
        }

        let target = self.tiering.replay_target;
        if let Some(target) = target {
            self.tiering.warming_paused_until_us = self.boottime_us() + WARMING_PAUSE_US;
            if self.approach(target) {
                return Some(EntryWait::Flush);
            }
            self.tiering.replay_target = None;
        }

        let needs = self.needs_of(payload);
        if let (Some(thresholds), None) = (thresholds, target)
            && self.memory() + needs.cold_bytes > thresholds.wait.saturating_add(UNCHECKED_BYTES)
            && needs.cold_bytes > UNCHECKED_BYTES
        {
            // Leave room for the entry's warm values too, because they may be cooled with the rest.
            let bytes = needs.cold_bytes + self.warm_bytes_of(payload);
            self.tiering.replay_target = Some(thresholds.cool.saturating_sub(bytes));
            return Some(EntryWait::Flush);
        }
        if needs.cold.is_empty() {
            return None;
        }

        self.open_fetch(Owner::Log, 0, None);
        self.start_reads(Owner::Log, needs.cold);
        read(self).map(EntryWait::Read)
    }

    /// Cools some values. Returns false once the memory usage is at `target`, or all that is
    /// committed is durable and still nothing can be cooled.
    fn approach(&mut self, target: u64) -> bool {
        if self.memory() <= target {
            return false;
        }
        let last_flush = self.tiering.last_flush;

        // Do not wait for a second pass, in which clients could have warmed other values.
        if self.cool_urgently(target) {
            return self.memory() > target;
        }
        self.is_flushing() || self.tiering.last_flush != last_flush
    }

    fn needs_of(&self, payload: &[u8]) -> Needs {
        let mut needs = Needs::default();
        if let Ok(Entry::Shift { of, .. }) = decode(payload) {
            needs.cold_bytes = tiers::sizes(&self.ks).cold_bytes / of.max(1);
        }

        for key in self.needed_keys(payload, |key| matches!(key, KeyRef::Cold(_))) {
            needs.cold_bytes += key.bytes() + READ_OVERHEAD_BYTES;
            needs.cold.extend(key.cold_key());
        }
        needs
    }

    fn warm_bytes_of(&self, payload: &[u8]) -> u64 {
        let keys = self.needed_keys(payload, |key| {
            tiers::is_movable(key) && !matches!(key, KeyRef::Cold(_))
        });
        keys.iter().map(KeyRef::bytes).sum()
    }

    /// Returns the distinct keys that `filter` accepts among those whose values a batch needs.
    /// Returns none unless `payload` is the batch's last part, with which it takes effect.
    fn needed_keys(&self, payload: &[u8], filter: fn(KeyRef<'_>) -> bool) -> Vec<KeyRef<'_>> {
        let mut keys = Vec::new();
        if !matches!(decode(payload), Ok(Entry::Batch(header, _)) if !header.more) {
            return keys;
        }

        let mut seen = HashSet::new();
        let mut previous = None;
        let mut starts_within_mutation = false;
        for part in self
            .applied_log
            .parts
            .iter()
            .map(|part| &part[..])
            .chain([payload])
        {
            let Ok(Entry::Batch(header, mutations)) = decode(part) else {
                continue;
            };
            if std::mem::replace(&mut starts_within_mutation, header.cut) {
                continue;
            }

            for mutation in Reader::new(mutations).map_while(Result::ok) {
                let is_repeated =
                    std::mem::replace(&mut previous, mutation.key()) == mutation.key();
                if !is_repeated
                    && let Some((db, name)) = tiers::needed_key(&mutation)
                    && let Some(key) = self.ks.key(db, name).filter(|key| filter(*key))
                    && seen.insert((db, name))
                {
                    keys.push(key);
                }
            }
        }
        keys
    }

    /// Makes room for a value that a mutation is about to read under the lock, because it was not
    /// foreseen, as after SWAPDB.
    pub(crate) fn make_room_to_replay(&mut self, mutation: &Mutation<'_>) {
        let key = tiers::needed_key(mutation).and_then(|(db, name)| self.ks.key(db, name));
        let Some(key @ KeyRef::Cold(_)) = key else {
            return;
        };

        let bytes = key.bytes();
        let level = self.loading_level();
        self.cool_to_fit(bytes, level);
        self.note_warmed(bytes);
    }

    /// Returns unused pages to the system after every few megabytes of values that enter memory.
    /// The threads that read and keep a value have their own arenas, and reuse no page of another.
    pub(super) fn note_warmed(&mut self, bytes: u64) {
        self.tiering.warmed_bytes += bytes;
        if self.tiering.warmed_bytes > UNCHECKED_BYTES {
            self.tiering.warmed_bytes = 0;
            memory::relieve();
        }
    }
}
