//! Keeps a standby's time at or behind its source's, so that a promotion shortens no TTL.
//!
//! Invariant: after the primary has set its time back, no successor continues from an estimate that
//! may predate that. It subtracts the step, or continues from the last batch. Both can only
//! lengthen a TTL.

use pontoon_common::fault_injection;
use pontoon_keyspace::clock_offset::ClockOffset;
use pontoon_keyspace::region::{Following, STEPPED_BACK};
use pontoon_keyspace::system::Table;

use super::roles::store_entry;
use crate::{EngineState, transactions};

/// A step of up to this many microseconds is within the tolerance of a TTL.
const NEGLIGIBLE_STEP_US: u64 = 5000;
/// How long the other nodes take to poll the primary's time, and to save it.
const SETTLE_TIME_US: u64 = 2_500_000;

/// Makes this primary's time follow the source's, which has reached at least `source_us`. With
/// `may_step_back`, this node's earlier estimate is discarded.
pub fn follow(state: &mut EngineState, source_us: u64, may_step_back: bool) {
    if fault_injection::is("standby-by-own-clock") {
        return;
    }

    let step_us = super::time_us(state).saturating_sub(source_us);
    let offset = ClockOffset::of(&state.ks);
    state.clock.follow(source_us, offset, may_step_back);
    if !may_step_back {
        return settle(state);
    }

    state.now_ms = state.now_ms.min(source_us / 1000);
    if step_us > NEGLIGIBLE_STEP_US {
        transactions::forget_floor(state);
        let total_us = unsettled_steps_us(state).saturating_add(step_us);
        let total = total_us.to_le_bytes();
        store_entry(state, Table::Following, STEPPED_BACK, Some(&total));
        state.region.stepped_back_us = state.boottime_us();
    }
}

/// Whether the nodes' estimates may be ahead of the time in the log.
pub(crate) fn has_stepped_back(state: &EngineState) -> bool {
    let table = state.ks.system.table(Table::Following);
    table.size().0 > 0 && table.get(STEPPED_BACK).is_some()
}

/// The sum of the steps that some nodes may not know. Release 0.5.0 did not record their size, so
/// its entry counts as unlimited.
fn unsettled_steps_us(state: &EngineState) -> u64 {
    let entry = state.ks.system.table(Table::Following).get(STEPPED_BACK);
    entry.map_or(0, |total| {
        <[u8; 8]>::try_from(&total[..]).map_or(u64::MAX, u64::from_le_bytes)
    })
}

/// Corrects the time of a new primary, if it may predate a step. `log_ms` is the internal time of
/// the last batch. `has_estimate` is false if the new primary has started from the wall clocks.
pub(crate) fn start_leading(state: &mut EngineState, log_ms: u64, has_estimate: bool) {
    if !has_stepped_back(state) {
        return;
    }

    // The last batch alone would put a standby behind by its whole downtime, and its shards by
    // different amounts. A promoted service has to use it, because it must not be ahead of a
    // predecessor that has subtracted the step from an estimate which already included it.
    let log_us = log_ms.saturating_mul(1000);
    let resume_us = if has_estimate && Following::of(&state.ks.system).is_some() {
        let corrected_us = super::time_us(state).saturating_sub(unsettled_steps_us(state));
        corrected_us.max(log_us)
    } else {
        log_us
    };

    let offset = ClockOffset::of(&state.ks);
    state.clock.follow(resume_us, offset, true);
    state.region.stepped_back_us = state.boottime_us();
}

/// Lets the next primary trust its estimate again, once the last step is old enough.
pub fn settle(state: &mut EngineState) {
    let age_us = state
        .boottime_us()
        .saturating_sub(state.region.stepped_back_us);
    if age_us >= SETTLE_TIME_US && has_stepped_back(state) {
        store_entry(state, Table::Following, STEPPED_BACK, None);
    }
}
