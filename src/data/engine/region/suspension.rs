//! Stops the writes of a source that may have been superseded while it was down.
//!
//! A node is *out of touch* if it has started without an answer from the other region, or has had
//! no primary for a while. If it becomes the source's primary in that state, it *suspends* the
//! writes, and stores that in the pairing, so that its successors refuse writes too.
//!
//! Invariant: only the other region's answer, or an operator, ends a suspension.

use pontoon_keyspace::region::Pairing;

use super::{is_standby, roles};
use crate::EngineState;

/// The pairing of a service that another region can supersede. After a forced promotion, the other
/// region has none of this service's writes, and is often lost for good.
#[inline]
fn exposed_pairing(state: &EngineState) -> Option<&Pairing> {
    Pairing::of(&state.ks.system).filter(|pairing| !pairing.awaits_copy && !is_standby(state))
}

/// Whether the service refuses writes until it has heard from the other region.
#[inline]
pub fn is_active(state: &EngineState) -> bool {
    let is_undecided = || state.region.is_out_of_touch && state.is_primary();
    exposed_pairing(state).is_some_and(|own| own.is_suspended || is_undecided())
}

/// Records whether this node would have to suspend the writes if it became the primary.
pub fn set_out_of_touch(state: &mut EngineState, is_out_of_touch: bool) {
    state.region.is_out_of_touch = is_out_of_touch;
}

/// Suspends the writes on all nodes, or resumes them. Only the primary calls this.
pub fn store(state: &mut EngineState, is_suspended: bool) {
    let was_active = is_active(state);
    state.region.is_out_of_touch = false;

    if let Some(stored) = exposed_pairing(state).filter(|own| own.is_suspended != is_suspended) {
        let pairing = Pairing {
            is_suspended,
            ..stored.clone()
        };
        roles::store_pairing(state, Some(&pairing));
    }
    if was_active && !is_suspended {
        state.schedule_eviction();
    }
}
