//! Keeps the search indexes in step with the data, on the primary and on standbys.
//!
//! Only the definitions are replicated. Each node derives the contents from its own keys: a new
//! index by a scan in the background (`worker`), and every later change as it happens.
//!
//! Invariant: the indexes reflect every change, including an undo, before a search runs, before
//! eviction compares the memory with its limit, and when the engine's lock is released.

mod commands;
mod database;
#[cfg(test)]
mod tests;
mod worker;

use std::collections::BTreeMap;
use std::thread::Thread;
use std::time::{Duration, Instant};

use pontoon_common::fault_injection;
use pontoon_common::memory;
use pontoon_keyspace::Keyspace;
use pontoon_keyspace::indexing::{self, Change};
use pontoon_search::Catalog;

pub use commands::{drop_definitions, execute, handles, is_ready};
pub use worker::start;

use self::database::Database;
use crate::EngineState;
use crate::command::CommandError;

/// How long the scan for a new index runs at once, so that a small database needs no wait.
const FIRST_SLICE: Duration = Duration::from_millis(1);
/// The free memory that a scan needs to continue: about the most that one document can add.
const BUILD_HEADROOM: usize = 40 << 20;
/// The number of dropped indexes that may wait for the worker to free them.
const GARBAGE_MAX: usize = 64;

/// The indexes of all databases.
#[derive(Default)]
pub(crate) struct Indexes {
    /// False until the worker starts or a search command runs. An engine that only replays a backup
    /// therefore builds no index.
    is_active: bool,
    by_slot: BTreeMap<u32, DatabaseIndexes>,
    bytes: u64,
    /// Whether the scans of new indexes are paused for lack of memory.
    lacks_memory: bool,
    garbage: Vec<Box<dyn Send>>,
    worker: Option<Thread>,
    /// Counts the calls of `update_indexes`, which tells the worker whether clients are active.
    updates: u64,
}

#[derive(Default)]
struct DatabaseIndexes {
    catalog: Catalog,
    /// The newest batch that may have changed an indexed key. A search waits for its commit,
    /// because a key that it does not return affects the answer too.
    last_batch: u64,
}

/// The totals of all indexes, for INFO and the metrics.
#[derive(Debug, Clone, Default)]
pub struct Status {
    pub indexes: u64,
    pub building: u64,
    pub documents: u64,
    pub failures: u64,
    pub unlinked_vectors: u64,
    pub bytes: u64,
    pub lacks_memory: bool,
}

pub fn status(state: &EngineState) -> Status {
    let mut status = Status {
        bytes: state.indexes.bytes,
        lacks_memory: state.indexes.lacks_memory,
        ..Status::default()
    };
    for stats in state.indexes.catalogs().map(Catalog::stats) {
        status.indexes += stats.indexes;
        status.building += stats.building;
        status.documents += stats.documents;
        status.failures += stats.failures;
        status.unlinked_vectors += stats.unlinked_vectors;
    }
    status
}

/// Indexes the keys that a command has changed. If that exhausts the node's memory budget, it
/// fails, and the caller must roll the command back.
#[inline]
pub fn update_within_budget(state: &mut EngineState) -> Result<(), CommandError> {
    if !indexing::has_changes(&state.ks) {
        return Ok(());
    }

    // The next index may grow as much as the last one did, so that much must be free.
    let mut bytes = state.indexes.bytes as usize;
    let mut has_room = |growth: usize| {
        bytes += growth;
        !memory::crosses_step(bytes - growth, bytes) || memory::fits(growth + memory::STEP)
    };
    let batch = state.gate.all();
    state
        .indexes
        .apply_changes(&mut state.ks, batch, &mut has_room);

    if indexing::has_changes(&state.ks) {
        return Err(CommandError::NO_MEMORY);
    }
    Ok(())
}

impl EngineState {
    /// Brings the indexes up to date with the keys and the definitions.
    #[inline]
    pub(crate) fn update_indexes(&mut self) {
        self.indexes.updates += 1;
        if indexing::has_changes(&self.ks) {
            if fault_injection::is("stale-standby-index") && !self.is_primary() {
                indexing::take_changes(&mut self.ks);
            }
            self.indexes
                .apply_changes(&mut self.ks, self.gate.all(), &mut |_| true);
        }
    }

    /// Discards the indexes' contents and builds them again, for a new keyspace.
    pub(crate) fn rebuild_indexes(&mut self) {
        let old = std::mem::take(&mut self.indexes.by_slot);
        self.indexes.discard(Box::new(old));
        self.indexes.load_definitions(&mut self.ks, self.gate.all());
    }

    fn activate_indexes(&mut self) {
        if !std::mem::replace(&mut self.indexes.is_active, true) {
            self.rebuild_indexes();
        }
    }
}

impl Indexes {
    /// The memory of all indexes, which counts toward `maxmemory`.
    #[inline]
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Called when batch numbers restart.
    pub(crate) fn forget_batches(&mut self) {
        for indexes in self.by_slot.values_mut() {
            indexes.last_batch = 0;
        }
    }

    fn catalogs(&self) -> impl Iterator<Item = &Catalog> {
        self.by_slot.values().map(|indexes| &indexes.catalog)
    }

    fn recount_bytes(&mut self) {
        self.bytes = self.catalogs().map(Catalog::bytes).sum::<usize>() as u64;
    }

    /// Indexes the listed changes. Once `has_room` refuses a growth, the rest stay listed.
    fn apply_changes(
        &mut self,
        keyspace: &mut Keyspace,
        batch: u64,
        has_room: &mut dyn FnMut(usize) -> bool,
    ) {
        // Definitions come first, so that no work goes into an index that was dropped.
        if indexing::take_definitions_changed(keyspace) {
            self.load_definitions(keyspace, batch);
        }

        let mut changes = indexing::take_changes(keyspace);
        for (position, (slot, change)) in changes.iter().enumerate() {
            let Some(indexes) = self.by_slot.get_mut(slot) else {
                continue;
            };
            indexes.last_batch = batch;

            match change {
                Change::Key(key) => {
                    let database = Database::in_slot(keyspace, *slot);
                    if !indexes.catalog.refresh_while(key, &database, has_room) {
                        indexing::put_back(keyspace, changes.split_off(position));
                        break;
                    }
                }
                Change::AllKeys => {
                    let old = indexes.catalog.reset();
                    self.discard(old);
                }
            }
        }
        self.recount_bytes();
    }

    fn load_definitions(&mut self, keyspace: &mut Keyspace, batch: u64) {
        if !self.is_active {
            return;
        }

        let mut unused = std::mem::take(&mut self.by_slot);
        let mut prefixes = indexing::Prefixes::new();
        let mut dropped = Vec::new();
        for (slot, definitions) in indexing::definitions(keyspace) {
            let mut indexes = unused.remove(&slot).unwrap_or_default();
            indexes.last_batch = batch;
            dropped.push(indexes.catalog.load(&definitions));

            let watched = indexes.catalog.prefixes().into_iter().map(Box::from);
            prefixes.insert(slot, watched.collect());
            self.by_slot.insert(slot, indexes);
        }
        self.discard(Box::new((unused, dropped)));

        indexing::watch(keyspace, prefixes);
        self.build(keyspace, FIRST_SLICE);
    }

    /// Continues the scans of new indexes for about `slice`. Returns whether any is unfinished.
    fn build(&mut self, keyspace: &Keyspace, slice: Duration) -> bool {
        // An index can outgrow its estimate. Its searches then fail until memory is freed, which is
        // better than a node that is killed at every start.
        self.lacks_memory =
            self.catalogs().any(Catalog::is_building) && !memory::fits(BUILD_HEADROOM);

        let deadline = Instant::now() + slice;
        for (slot, indexes) in &mut self.by_slot {
            if indexes.catalog.is_building() && !self.lacks_memory {
                let database = Database::in_slot(keyspace, *slot);
                indexes.catalog.build(&database, deadline);
            }
        }

        self.recount_bytes();
        self.catalogs().any(Catalog::is_building)
    }

    /// Wakes the worker and leaves `contents` for it to free, which can take seconds.
    fn discard(&mut self, contents: Box<dyn Send>) {
        if let Some(worker) = &self.worker
            && self.garbage.len() < GARBAGE_MAX
        {
            self.garbage.push(contents);
            worker.unpark();
        }
    }
}
