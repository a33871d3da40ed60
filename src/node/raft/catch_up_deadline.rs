//! The deadline by which a replacement node must catch up with the leader.
//!
//! Invariant: only a new maximum of snapshot bytes sent or a new minimum of lag counts as progress.
//! A transfer that keeps starting over, or a learner that keeps falling behind, still times out.

use std::time::{Duration, Instant};

use crate::limits::SNAPSHOT_RATE_MIN;

/// How long a replacement may go without progress, besides the time allowed for loading a snapshot.
const STALL_TIMEOUT: Duration = Duration::from_secs(600);

pub(super) struct CatchUpDeadline {
    limit: Duration,
    since: Instant,
    follows_progress: bool,
    most_sent: u64,
    least_lag: u64,
}

impl CatchUpDeadline {
    /// Creates a deadline that passes after `limit`, regardless of progress.
    pub(crate) fn fixed(limit: Duration, now: Instant) -> Self {
        CatchUpDeadline {
            limit,
            since: now,
            follows_progress: false,
            most_sent: 0,
            least_lag: u64::MAX,
        }
    }

    /// Creates a deadline that restarts whenever the learner makes progress. The leader sees no
    /// progress while a snapshot is verified and loaded, so the limit grows with `snapshot_bytes`.
    pub(crate) fn following_progress(snapshot_bytes: u64, now: Instant) -> Self {
        let loading = Duration::from_secs_f64(snapshot_bytes as f64 / SNAPSHOT_RATE_MIN);
        CatchUpDeadline {
            follows_progress: true,
            ..Self::fixed(STALL_TIMEOUT + loading, now)
        }
    }

    /// Records the number of snapshot bytes sent so far, and the number of entries that the learner
    /// still lacks.
    pub(crate) fn observe(&mut self, sent: u64, lag: Option<u64>, now: Instant) {
        let lag = lag.unwrap_or(u64::MAX);
        if self.follows_progress && (sent > self.most_sent || lag < self.least_lag) {
            self.since = now;
        }
        self.most_sent = self.most_sent.max(sent);
        self.least_lag = self.least_lag.min(lag);
    }

    pub(crate) fn has_passed(&self, now: Instant) -> bool {
        now.duration_since(self.since) >= self.limit
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_progress_extends_the_deadline_and_never_a_fixed_one() {
        let mut now = Instant::now();
        let mut fixed = CatchUpDeadline::fixed(STALL_TIMEOUT, now);
        let mut moving = CatchUpDeadline::following_progress(0, now);

        for (sent, lag) in [(10, None), (20, None), (0, Some(9000)), (0, Some(5000))] {
            now += STALL_TIMEOUT;
            fixed.observe(sent, lag, now);
            moving.observe(sent, lag, now);
            assert!(fixed.has_passed(now) && !moving.has_passed(now));
        }

        now += STALL_TIMEOUT;
        moving.observe(15, Some(6000), now);
        assert!(moving.has_passed(now));
    }
}
