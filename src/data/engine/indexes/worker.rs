//! The thread that scans the keys for new indexes, links vectors into their HNSW graphs, and frees
//! dropped indexes.
//!
//! Invariant: the thread holds the engine's lock for about `SLICE` at a time, and only to scan.

use std::sync::{Arc, Weak};
use std::thread;
use std::time::{Duration, Instant};

use pontoon_common::background;
use pontoon_search::{Catalog, Linker};

use crate::Engine;
use crate::lock_times::{self, Cause};

const SLICE: Duration = Duration::from_micros(50);
/// The pause between two slices while clients use the lock, and while they do not.
const BUSY_PAUSE: Duration = Duration::from_micros(200);
const IDLE_PAUSE: Duration = Duration::from_micros(1);
/// How often the thread looks for new vectors, and how long it links before it looks again.
const LINK_INTERVAL: Duration = Duration::from_millis(20);
const MEMORY_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Without indexes, how often the thread checks whether the engine still exists.
const EXIT_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Makes this node maintain its indexes. The simulation gets no thread: there, a waiting search
/// continues the scan, and vectors are compared one by one.
pub fn start(engine: &Arc<Engine>) -> std::io::Result<()> {
    let mut state = engine.lock();
    if !background::one_thread() {
        let engine = Arc::downgrade(engine);
        let builder = thread::Builder::new().name("indexer".into());
        let handle = builder.spawn(move || run(&engine))?;
        state.indexes.worker = Some(handle.thread().clone());
    }

    state.activate_indexes();
    Ok(())
}

/// What the thread does after it has released the lock.
enum Next {
    Pause(Duration),
    Link(Vec<Linker>),
}

fn run(engine: &Weak<Engine>) {
    let mut last_update = 0;
    while let Some(next) = engine.upgrade().map(|e| run_slice(&e, &mut last_update)) {
        match next {
            Next::Pause(duration) => thread::park_timeout(duration),
            Next::Link(linkers) => link(linkers),
        }
    }
}

fn run_slice(engine: &Engine, last_update: &mut u64) -> Next {
    let mut guard = engine.lock();
    let state = &mut *guard;
    lock_times::attribute(state, Cause::Indexing);
    let garbage = std::mem::take(&mut state.indexes.garbage);

    let bytes_before = state.indexes.bytes;
    let is_building = state.indexes.build(&state.ks, SLICE);
    if state.indexes.bytes > bytes_before {
        state.schedule_eviction();
    }

    // Releasing the lock after the previous slice accounts for one update.
    let updates = state.indexes.updates;
    let has_clients = updates > std::mem::replace(last_update, updates) + 1;

    let next = if state.indexes.lacks_memory {
        Next::Pause(MEMORY_RETRY_INTERVAL)
    } else if is_building {
        Next::Pause(if has_clients { BUSY_PAUSE } else { IDLE_PAUSE })
    } else if state.indexes.by_slot.is_empty() {
        Next::Pause(EXIT_CHECK_INTERVAL)
    } else {
        let catalogs = state.indexes.catalogs();
        Next::Link(catalogs.flat_map(Catalog::linkers).collect())
    };

    drop(guard);
    drop(garbage);
    next
}

fn link(mut linkers: Vec<Linker>) {
    let deadline = Instant::now() + LINK_INTERVAL;
    while let Some(remaining) = deadline.checked_duration_since(Instant::now()) {
        if linkers.is_empty() {
            return thread::park_timeout(remaining);
        }
        linkers.retain_mut(Linker::step);
        background::maybe_yield();
    }
}
