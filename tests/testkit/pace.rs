//! Paces the faults of a chaos run with combined faults, so that each kind of fault reaches its
//! quota, the minimum number of injections.
//!
//! A kind that is behind schedule, as on a busy machine, pauses less between injections.

use std::time::Duration;

/// Minimum number of injections of each kind of fault per minute.
const FAULTS_PER_MINUTE: usize = 2;
/// A run of fewer minutes than this needs only one fault of each kind.
const SHORT_RUN_MINUTES: usize = 5;
/// Number of seconds in which one minute's faults are due. It is less than 60, so that the quota is
/// met before the run ends.
const MINUTE_S: usize = 48;
/// Pauses are divided by this factor for a kind of fault that is behind schedule.
const CATCH_UP_FACTOR: u64 = 4;

/// The number of faults of each kind that a run of this length must inject.
pub fn quota(minutes: usize) -> usize {
    if minutes < SHORT_RUN_MINUTES {
        1
    } else {
        FAULTS_PER_MINUTE * minutes
    }
}

/// Returns the pause before the next fault of one kind, given that `injected` such faults took
/// effect in the first `elapsed` of a run of `minutes`. The pause is `normal_ms`, or less if that
/// count is behind schedule.
pub fn pause_ms(normal_ms: u64, injected: usize, elapsed: Duration, minutes: usize) -> u64 {
    let quota = quota(minutes);
    let due = quota * elapsed.as_secs() as usize / (MINUTE_S * minutes).max(1);
    if injected < due.min(quota) {
        normal_ms / CATCH_UP_FACTOR
    } else {
        normal_ms
    }
}
