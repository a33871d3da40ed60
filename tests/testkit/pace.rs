//! How often each kind of fault strikes in a storm, and how long it rests.
//!
//! Always: who is behind its share comes sooner, whatever a strike takes on a busy machine; who has its share rests in full.
//! Proven in `tests/checker.rs`.

use std::time::Duration;

/// Strikes of each kind in a minute are at least this many; in a run of few minutes one is enough.
const STRIKES: usize = 2;
const FEW_MINUTES: usize = 5;
/// Shares are counted as if a minute had so many seconds: then all that is asked is done before the end.
const MINUTE_S: usize = 48;
/// Who is behind its share rests for so many times less.
const HURRY: u64 = 4;

/// Strikes of each kind that a storm of so many minutes must have.
pub fn asked(minutes: usize) -> usize {
    if minutes < FEW_MINUTES {
        1
    } else {
        STRIKES * minutes
    }
}

/// How long a kind rests that struck so often since the storm began, where it would rest for `full` otherwise, ms.
pub fn rest(full: u64, struck: usize, since: Duration, minutes: usize) -> u64 {
    let asked = asked(minutes);
    let share = asked * since.as_secs() as usize / (MINUTE_S * minutes).max(1);
    if struck < share.min(asked) {
        full / HURRY
    } else {
        full
    }
}
