//! The indexer: the thread that scans the keys for new indexes, works off backlogs, indexes large
//! documents, links vectors into their HNSW graphs, and frees dropped indexes.
//!
//! Invariant: the thread holds the engine's lock for one slice at a time, or to copy a document.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use pontoon_common::{background, memory};
use pontoon_keyspace::indexing;
use pontoon_search::{Catalog, Linker, Loan};

use super::database::{Copied, Database};
use super::{HOLD_MAX, cleanup};
use crate::lock_times::{self, Cause};
use crate::slices::Pacer;
use crate::{Engine, EngineState, Guard};

/// A build can take minutes, so its slices are short enough not to show in clients' latency.
const SLICE: Duration = Duration::from_micros(50);
/// Searches wait for a backlog, so it gets longer slices and no pauses.
const BACKLOG_SLICE: Duration = Duration::from_micros(200);
/// The time that waiting searches get to run before the thread borrows an index again.
const WAITER_PAUSE: Duration = Duration::from_millis(1);
/// How often the thread looks for new vectors, and how long it links before it looks again.
const LINK_INTERVAL: Duration = Duration::from_millis(20);
const MEMORY_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Without indexes, how often the thread checks whether the engine still exists.
const EXIT_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The engine's handle on the thread.
pub(super) struct Worker {
    thread: Thread,
    has_work: Arc<AtomicBool>,
}

impl Worker {
    pub(super) fn wake(&self) {
        if !self.has_work.swap(true, Ordering::Relaxed) {
            self.thread.unpark();
        }
    }
}

/// Makes this node maintain its indexes. The simulation gets no thread: there, a waiting search
/// does the indexer's work, and vectors are compared one by one.
pub fn start(engine: &Arc<Engine>) -> std::io::Result<()> {
    let mut state = engine.lock();
    state.indexes.is_simulated = background::one_thread();
    if !state.indexes.is_simulated {
        let has_work = Arc::<AtomicBool>::default();
        let engine = Arc::downgrade(engine);
        let flag = has_work.clone();
        let builder = thread::Builder::new().name("indexer".into());
        let thread = builder.spawn(move || run(&engine, &flag))?.thread().clone();
        state.indexes.worker = Some(Worker { thread, has_work });
    }

    state.activate_indexes();
    Ok(())
}

/// What the thread does after it has released the lock.
enum Next {
    Continue,
    Pause(Duration),
    Link(Vec<Linker>),
    Index(Box<LargeDocument>),
}

struct LargeDocument {
    slot: u32,
    loan: Loan,
    document: Copied,
}

fn lock(engine: &Engine) -> Guard<'_> {
    let mut state = engine.lock();
    lock_times::attribute(&mut state, Cause::Indexing);
    state
}

fn run(engine: &Weak<Engine>, has_work: &AtomicBool) {
    let mut pacer = Pacer::default();
    while let Some(engine) = engine.upgrade() {
        has_work.store(false, Ordering::Relaxed);
        match run_slice(&engine, &mut pacer) {
            Next::Continue => pacer.yield_thread(SLICE),
            Next::Index(large) => index(&engine, *large),
            Next::Pause(duration) => {
                drop(engine);
                thread::park_timeout(duration);
            }
            Next::Link(linkers) => {
                drop(engine);
                link(linkers, has_work);
            }
        }
    }
}

fn run_slice(engine: &Engine, pacer: &mut Pacer) -> Next {
    let mut guard = lock(engine);
    let state = &mut *guard;
    let garbage = std::mem::take(&mut state.indexes.garbage);

    let length = pacer.resume(state).max(SLICE);
    let may_write = !engine.pause.active() && !engine.settling.active();
    let has_caught_up = catch_up_slice(state);
    let has_worked = !has_caught_up
        && (build_slice(state, length) | (may_write && cleanup::run_slice(state, Instant::now())));
    state.after_indexing();

    let next = if has_caught_up {
        Next::Pause(Duration::ZERO)
    } else if let Some(large) = borrow_index(state) {
        Next::Index(Box::new(large))
    } else if has_worked {
        Next::Continue
    } else if state.indexes.lacks_memory {
        Next::Pause(MEMORY_RETRY_INTERVAL)
    } else if state.indexes.by_slot.is_empty() {
        state.indexes.cursors.clear();
        Next::Pause(EXIT_CHECK_INTERVAL)
    } else {
        state.indexes.cursors.expire(Instant::now());
        state
            .indexes
            .cursors
            .close_orphans(state.indexes.catalogs());
        let catalogs = state.indexes.catalogs();
        Next::Link(catalogs.flat_map(Catalog::linkers).collect())
    };

    drop(guard);
    drop(garbage);
    next
}

/// Continues the scans of new indexes for `length`. Returns whether they advanced.
fn build_slice(state: &mut EngineState, length: Duration) -> bool {
    let started = Instant::now();
    let mut left = length;
    let mut has_advanced = false;
    while !left.is_zero() && state.indexes.build(&state.ks, left) {
        has_advanced = true;
        left = length.saturating_sub(started.elapsed());
    }
    has_advanced
}

/// Indexes some of the keys that changed while their indexes were in use. Returns whether any did.
fn catch_up_slice(state: &mut EngineState) -> bool {
    let deadline = Instant::now() + BACKLOG_SLICE;
    state.indexes.by_slot.iter_mut().any(|(slot, indexes)| {
        indexes
            .catalog
            .catch_up(&Database::in_slot(&state.ks, *slot), deadline)
    })
}

/// Works off the backlogs on the caller's thread, since the indexer may be busy with a document.
pub(super) fn catch_up(engine: &Engine) {
    loop {
        let mut state = lock(engine);
        let has_worked = catch_up_slice(&mut state);
        state.after_indexing();
        if !has_worked {
            // A scan or a large document may have waited for the index.
            return state.indexes.wake_worker();
        }
    }
}

fn borrow_index(state: &mut EngineState) -> Option<LargeDocument> {
    let mut lacks_memory = false;
    let mut fits = |bytes| {
        let fits = memory::fits_scratch(bytes);
        lacks_memory |= !fits;
        fits
    };
    let mut catalogs = state.indexes.by_slot.iter_mut();
    let lent = catalogs.find_map(|(slot, indexes)| Some((*slot, indexes.catalog.lend(&mut fits)?)));
    let Some((slot, loan)) = lent else {
        state.indexes.lacks_memory |= lacks_memory;
        return None;
    };

    state.after_indexing();
    let stored = state
        .ks
        .key(indexing::database_in(&state.ks, slot), loan.key());
    let document = Copied::of(stored);
    Some(LargeDocument {
        slot,
        loan,
        document,
    })
}

fn index(engine: &Engine, mut large: LargeDocument) {
    large.loan.run(&large.document);

    let mut state = lock(engine);
    let dropped = match state.indexes.by_slot.get_mut(&large.slot) {
        Some(indexes) => indexes.catalog.take_back(large.loan),
        None => Some(large.loan),
    };
    state.after_indexing();
    let has_woken = !state.wake.is_empty();
    drop(state);

    drop(dropped);
    if has_woken {
        thread::sleep(WAITER_PAUSE);
    }
}

fn link(mut linkers: Vec<Linker>, has_work: &AtomicBool) {
    let deadline = Instant::now() + LINK_INTERVAL;
    while let Some(remaining) = deadline.checked_duration_since(Instant::now()) {
        if linkers.is_empty() {
            return thread::park_timeout(remaining);
        }

        linkers.retain_mut(Linker::step);
        background::maybe_yield();
        if has_work.load(Ordering::Relaxed) {
            return;
        }
    }
}

impl EngineState {
    /// Does a slice of the indexer's work on an engine that has no such thread.
    pub(super) fn advance_without_worker(&mut self) {
        if self.indexes.worker.is_some() {
            return;
        }

        let deadline = Instant::now() + HOLD_MAX;
        for (slot, indexes) in &mut self.indexes.by_slot {
            indexes
                .catalog
                .work_in_place(&Database::in_slot(&self.ks, *slot), deadline);
        }
        self.after_indexing();
    }
}
