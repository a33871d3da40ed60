//! Paces the background expiry and eviction of keys, of which millions may be due at once.
//!
//! Invariants: the engine's lock is released after each slice of a few hundred keys. A batch gets
//! about `SWEEP_PER_BATCH_MAX` deletions, plus one for each change that clients have made. Encoding,
//! committing and applying it therefore stay short, and the sweep still keeps up with writers.

use crate::Engine;
use crate::limits::SWEEP_PER_BATCH_MAX;

/// Deletes expired keys and continues an unfinished eviction, until nothing is left to do, sessions
/// are paused, or `has_space` reports that the log is full.
pub async fn sweep(engine: &Engine, has_space: impl Fn() -> bool) {
    // The era and number of the pending batch, and the deletions that this call has added to it.
    let mut batch = (0, 0);
    let mut deleted = 0;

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
            if !(state.evict_more() | state.expire_due()) {
                return;
            }
            deleted = state.pending_changes() - by_clients;
            deleted >= SWEEP_PER_BATCH_MAX + by_clients
        };

        if is_batch_spent {
            engine.wait_for_outcome(batch.0, batch.1).await;
        } else {
            tokio::task::yield_now().await;
        }
    }
}
