//! Keeps the search indexes in step with the data, on the primary and on standbys.
//!
//! Only the definitions are replicated. Each node derives the contents from its own keys: a new
//! index by a scan in the background (`worker`), and every later change as it happens. A change
//! enters the index's backlog instead if the document is large, or while a slow query (`query`)
//! uses the index. Searches wait for the backlog (`queue`).
//!
//! Invariant: every change, including an undo, is in the indexes or their backlogs before a search
//! runs, before eviction compares the memory with its limit, and when the engine's lock is
//! released.

mod backpressure;
mod cleanup;
mod commands;
mod database;
mod query;
mod queue;
mod request;
pub mod shards;
mod size;
#[cfg(test)]
mod tests;
mod timer;
mod worker;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use pontoon_common::fault_injection;
use pontoon_common::memory;
use pontoon_keyspace::Keyspace;
use pontoon_keyspace::indexing::{self, Change, snapshots};
use pontoon_search::{Catalog, Cursors};

pub(crate) use backpressure::is_congested;
pub use backpressure::{has_large_backlog, must_delay_write};
pub use commands::{Caller, Step, drop_definitions, execute, handles};
pub use query::Query;
pub use queue::{RETRY_INTERVAL, awaits_build, cancel, must_wait, stop_waiting};
pub use size::measure;
pub use worker::start;

use self::database::Database;
use self::queue::Queue;
use self::timer::Allowance;
use self::worker::Worker;
use crate::EngineState;
use crate::command::CommandError;

/// How long a client searches or indexes under the lock before others get their turn. The scan for
/// a new index runs this long at once, so that a small database needs no wait.
const HOLD_MAX: Duration = Duration::from_millis(1);
/// Cursors may take the plan's memory divided by this, within these bounds.
const CURSOR_SHARE: usize = 16;
const CURSOR_BYTES_MIN: usize = 16 << 20;
const CURSOR_BYTES_MAX: usize = 256 << 20;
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
    /// The large documents in all backlogs, and their bytes of text.
    large_documents: usize,
    large_work: usize,
    /// Whether a scan or a large document waits for memory.
    lacks_memory: bool,
    /// The mutexes are never locked. They let threads share the engine's state.
    garbage: Vec<Mutex<Box<dyn Send>>>,
    worker: Option<Worker>,
    is_simulated: bool,
    cursors: Arc<Cursors>,
    queue: Queue,
    /// The sum of [`Catalog::readiness`] when the waiting requests were last woken.
    readiness: u64,
    allowance: Allowance,
    /// The time spent on searches and indexing during this hold of the lock.
    held_for: Duration,
    /// Whether this hold of the lock has changed a definition or added a large document.
    has_new_work: bool,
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
    pub backlog: u64,
    pub running_queries: u64,
    pub waiting_requests: u64,
    pub cursors: u64,
    /// The memory of cursors, checkpoints, and the documents preserved for running queries.
    pub query_bytes: u64,
}

pub fn status(state: &EngineState) -> Status {
    let (cursors, cursor_bytes) = state.indexes.cursors.usage();
    let checkpoint_bytes = state.indexes.queue.checkpoint_bytes;
    let mut status = Status {
        running_queries: state.indexes.queue.running() as u64,
        waiting_requests: state.indexes.queue.waiting() as u64,
        cursors: cursors as u64,
        query_bytes: (cursor_bytes + checkpoint_bytes + snapshots::bytes(&state.ks)) as u64,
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
        status.backlog += stats.backlog;
    }
    status
}

fn cursor_bytes_max() -> usize {
    let share = memory::share_of_plan(CURSOR_SHARE).unwrap_or(usize::MAX);
    share.clamp(CURSOR_BYTES_MIN, CURSOR_BYTES_MAX)
}

/// Whether this engine runs in the simulation, which has only one thread.
pub fn is_simulated(state: &EngineState) -> bool {
    state.indexes.is_simulated
}

/// Whether the client that holds the lock must release it before its next request.
#[inline]
pub fn must_release_lock(state: &EngineState) -> bool {
    state.indexes.held_for >= HOLD_MAX || state.indexes.has_new_work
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

    /// Draws the consequences of work that was done on the indexes without a write.
    fn after_indexing(&mut self) {
        let bytes_before = self.indexes.bytes;
        self.indexes.recount();
        if self.indexes.bytes > bytes_before {
            self.schedule_eviction();
        }

        let readiness = self
            .indexes
            .catalogs()
            .map(Catalog::readiness)
            .fold(0, u64::wrapping_add);
        let has_changed = std::mem::replace(&mut self.indexes.readiness, readiness) != readiness;
        if has_changed {
            self.wake_searches();
        }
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

    /// Called when batch numbers restart, which is when the node's role or its data changes.
    pub(crate) fn begin_era(&mut self) {
        for indexes in self.by_slot.values_mut() {
            indexes.last_batch = 0;
            indexes.catalog.spare_indexes();
        }
        // Their rows may show writes that have been undone.
        self.cursors.clear();
    }

    /// Called before the engine's lock is released.
    #[inline]
    pub(crate) fn end_hold(&mut self) {
        self.held_for = Duration::ZERO;
        self.has_new_work = false;
    }

    fn wake_worker(&self) {
        if let Some(worker) = &self.worker {
            worker.wake();
        }
    }

    fn catalogs(&self) -> impl Iterator<Item = &Catalog> {
        self.by_slot.values().map(|indexes| &indexes.catalog)
    }

    fn recount(&mut self) {
        self.bytes = self.catalogs().map(Catalog::bytes).sum::<usize>() as u64;
        let add = |sums: (usize, usize), (documents, work)| (sums.0 + documents, sums.1 + work);
        (self.large_documents, self.large_work) = self
            .catalogs()
            .map(Catalog::large_backlog)
            .fold((0, 0), add);
    }

    /// Indexes the listed changes. Once `has_room` refuses a growth, the rest stay listed.
    fn apply_changes(
        &mut self,
        keyspace: &mut Keyspace,
        batch: u64,
        has_room: &mut dyn FnMut(usize) -> bool,
    ) {
        let started = Instant::now();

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

        let large_work_before = self.large_work;
        self.recount();
        if self.large_work != large_work_before {
            self.has_new_work = true;
            self.wake_worker();
        }
        self.held_for += started.elapsed();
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
        self.build(keyspace, HOLD_MAX);
        self.recount();
        self.has_new_work = true;
    }

    /// Continues the scans of new indexes for about `slice`. Returns whether they advanced.
    fn build(&mut self, keyspace: &Keyspace, slice: Duration) -> bool {
        // An index can outgrow its estimate. Its searches then fail until memory is freed, which is
        // better than a node that is killed at every start.
        self.lacks_memory =
            self.catalogs().any(Catalog::is_building) && !memory::fits(BUILD_HEADROOM);

        let deadline = Instant::now() + slice;
        let build = |(slot, indexes): (&u32, &mut DatabaseIndexes)| {
            indexes
                .catalog
                .build(&Database::in_slot(keyspace, *slot), deadline)
        };
        !self.lacks_memory
            && self
                .by_slot
                .iter_mut()
                .map(build)
                .fold(false, |any, one| any | one)
    }

    /// Wakes the worker and leaves `contents` for it to free, which can take seconds.
    fn discard(&mut self, contents: Box<dyn Send>) {
        if let Some(worker) = &self.worker
            && self.garbage.len() < GARBAGE_MAX
        {
            self.garbage.push(Mutex::new(contents));
            worker.wake();
        }
    }
}
