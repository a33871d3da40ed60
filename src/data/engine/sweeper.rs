//! Paces the background expiry and eviction of keys, of which millions may be due at once.
//!
//! Invariants: the engine's lock is released after each slice. A batch gets about
//! `SWEEP_PER_BATCH_MAX` deletions, plus one for each change that clients have made. Encoding,
//! committing and applying it therefore stay short, and the sweep still keeps up with writers.

use pontoon_common::background;
use pontoon_keyspace::evict;

use crate::limits::SWEEP_PER_BATCH_MAX;
use crate::slices::Pacer;
use crate::{Engine, EngineState};

/// Deletes expired keys and continues an unfinished eviction, until nothing is left to do, sessions
/// are paused, or `has_space` reports that the log is full.
pub async fn sweep(engine: &Engine, has_space: impl Fn() -> bool) {
    // The era and number of the pending batch, and the deletions that this call has added to it.
    let mut batch = (0, 0);
    let mut deleted = 0;
    let mut changes = Changes::default();
    let mut pacer = Pacer::default();

    while engine.leading() && has_space() {
        let is_batch_spent = {
            let mut state = engine.locked().await;
            if engine.pause.active() || engine.settling.active() {
                return;
            }
            if batch != (state.era(), state.batch()) {
                batch = (state.era(), state.batch());
                deleted = 0;
            }

            let by_clients = state.pending_changes().saturating_sub(deleted);
            pacer.resume(&mut state);
            if !changes.count_during(&mut state, run_slice) {
                return;
            }
            deleted = state.pending_changes() - by_clients;
            deleted >= SWEEP_PER_BATCH_MAX + by_clients || (deleted > 0 && state.is_batch_full())
        };

        if is_batch_spent {
            engine.wait_for_outcome(batch.0, batch.1).await;
            continue;
        }

        // A reader may be waiting for this core. The thread also commits writes, though, so it
        // keeps the core while clients write about as much as it deletes.
        if changes.by_sweep > 2 * changes.by_clients {
            background::maybe_yield();
        }
        pacer.yield_task().await;
    }
}

/// Returns whether more work may remain.
fn run_slice(state: &mut EngineState) -> bool {
    let must_evict = state.evict_more();
    // A long eviction must not starve expiry.
    state.slices.renew();
    state.expire_due() || must_evict || evict::is_filling_estimator(&state.ks)
}

/// The changes during one sweep. Those that were uncommitted at its start count for the clients.
#[derive(Default)]
struct Changes {
    by_sweep: u64,
    by_clients: u64,
    /// The node's count of changes after the last slice.
    executed: Option<u64>,
}

impl Changes {
    fn count_during(
        &mut self,
        state: &mut EngineState,
        slice: fn(&mut EngineState) -> bool,
    ) -> bool {
        let before = state.executed();
        self.by_clients += match self.executed {
            Some(executed) => before.saturating_sub(executed),
            None => {
                let in_flight = state.in_flight.iter().map(|batch| batch.size.changes);
                state.pending_changes() + in_flight.sum::<u64>()
            }
        };

        let has_more = slice(state);
        self.by_sweep += state.executed() - before;
        self.executed = Some(state.executed());
        has_more
    }
}
