//! Keeps a standby's time at or behind its source's, so that a promotion shortens no TTL.
//!
//! Invariant: after the primary has set its time back, no successor continues from an estimate that
//! may predate that. It continues from the last batch instead, which can only lengthen a TTL.

use pontoon_common::fault_injection;
use pontoon_keyspace::SystemTables;
use pontoon_keyspace::clock_offset::ClockOffset;
use pontoon_keyspace::region::STEPPED_BACK;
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
        store_entry(state, Table::Following, STEPPED_BACK, Some(b""));
        state.region.stepped_back_us = state.boottime_us();
    }
}

/// Whether the nodes' estimates may be ahead of the time in the log.
pub(crate) fn has_stepped_back(state: &EngineState) -> bool {
    let table = state.ks.system.table(Table::Following);
    table.size().0 > 0 && table.get(STEPPED_BACK).is_some()
}

/// Discards the estimate of a new primary, if it may predate a step. `log_ms` is the internal time of
/// the last batch.
pub(crate) fn start_leading(state: &mut EngineState, log_ms: u64) {
    if has_stepped_back(state) {
        let offset = ClockOffset::of(&state.ks);
        state
            .clock
            .follow(log_ms.saturating_mul(1000), offset, true);
        state.region.stepped_back_us = state.boottime_us();
    }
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
