//! Reads copies of cold values for a thread that can block, such as a slow query's.
//!
//! Invariant: the values stay cold, so a scan of many does not displace those that are in use.

use std::sync::Arc;
use std::time::Instant;

use pontoon_keyspace::Entry;
use pontoon_keyspace::tiering::{self as tiers, ColdKey};

use super::{Fetch, Job};
use crate::{Engine, Guard, thread_waker};

/// Releases the lock, and reads `keys` concurrently. The copies are in no particular order. A key
/// whose read fails, as when it has changed meanwhile, is left out.
pub(crate) fn read_copies(engine: &Engine, state: Guard<'_>, keys: Vec<ColdKey>) -> Vec<Entry> {
    let Some(store) = tiers::store(&state.ks)
        .filter(|_| !keys.is_empty())
        .cloned()
    else {
        return Vec::new();
    };
    let pool = state.tiering.fetches.pool.clone();
    drop(state);

    let fetch = Arc::new(Fetch::default());
    fetch.0.lock().unfinished = keys.len();
    fetch.0.lock().waker = Some(thread_waker());

    // The simulation has no other thread that could read while this one waits.
    let is_simulated = store.simulated_latency().is_some();
    for key in keys {
        let job = Job {
            key,
            store: store.clone(),
            fetch: fetch.clone(),
            started: Instant::now(),
        };
        if is_simulated {
            job.run();
        } else {
            pool.submit(job);
        }
    }
    while !fetch.is_finished() {
        std::thread::park();
    }

    let finished = std::mem::take(&mut fetch.0.lock().finished);
    let mut state = engine.lock();
    let counters = &mut state.tiering.counters;
    let mut copies = Vec::with_capacity(finished.len());
    for (_, result, took) in finished {
        match result {
            Ok(copy) => {
                counters.lookups += 1;
                counters.record_reads(1, took);
                copies.push(copy);
            }
            Err(_) => counters.failed_reads += 1,
        }
    }
    copies
}
