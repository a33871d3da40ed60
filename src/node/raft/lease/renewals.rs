//! Chooses the promise that a leader asks for, from how late its recent renewals were.
//!
//! A short promise makes a failover fast, but the lease must last until a majority has answered the
//! next heartbeat, or else reads wait for a commit.
//!
//! Invariant: safety does not depend on this choice, because the leader claims only what it asked
//! for.

use std::collections::VecDeque;
use std::time::Duration;

/// How much later than expected a renewal may be without a lapse of the lease.
const DELAY_MARGIN_MS: u64 = 20;
/// The number of renewals whose delays are remembered: about six seconds by default.
const DELAYS_MAX: usize = 64;
/// The default `election_timeout_min`. An operator who sets more expects stalls, so the excess
/// lengthens the promise.
const USUAL_TIMEOUT_MS: u64 = 300;

/// The recent renewals of a lease by heartbeats. Appends do not count, since they can stop any
/// time.
#[derive(Default)]
pub(super) struct Renewals {
    interval_ms: u64,
    timeout_ms: u64,
    /// When the newest heartbeat that a majority has answered was sent.
    sent_ms: Option<u64>,
    /// How long after their heartbeats were due the last renewals came, newest first.
    delays_ms: VecDeque<u64>,
    /// The second longest of those delays. A single stall says little about the next renewal.
    expected_delay_ms: u64,
}

impl Renewals {
    pub(super) fn new(heartbeat: Duration, election_timeout_min: Duration) -> Self {
        Self {
            interval_ms: heartbeat.as_millis() as u64,
            timeout_ms: election_timeout_min.as_millis() as u64,
            ..Self::default()
        }
    }

    /// Forgets the renewals of an earlier term.
    pub(super) fn reset(&mut self) {
        self.sent_ms = None;
        self.delays_ms.clear();
        self.expected_delay_ms = 0;
    }

    /// Records that by `now_ms`, a majority has answered a heartbeat sent at `sent_ms` or later.
    pub(super) fn record(&mut self, sent_ms: u64, now_ms: u64) {
        // A sole voter's time lies in the future.
        if sent_ms > now_ms || Some(sent_ms) <= self.sent_ms {
            return;
        }
        // The first heartbeat of a term is no measure, because it waits for the followers' disks.
        let Some(previous_ms) = self.sent_ms.replace(sent_ms) else {
            return;
        };

        // A read index sends a heartbeat before it is due. Its round trip still counts.
        let due_ms = sent_ms.min(previous_ms + self.interval_ms);
        self.delays_ms.truncate(DELAYS_MAX - 1);
        self.delays_ms.push_front(now_ms - due_ms);

        let keep_longest = |[first, second]: [u64; 2], delay: &u64| {
            [first.max(*delay), second.max(first.min(*delay))]
        };
        [_, self.expected_delay_ms] = self.delays_ms.iter().fold([0; 2], keep_longest);
    }

    /// The promise with which the lease outlasts the next renewal.
    pub(super) fn needed_promise_ms(&self) -> u64 {
        // The leader claims only nine tenths of a promise.
        let promise_ms = (self.interval_ms + self.expected_delay_ms + DELAY_MARGIN_MS) * 10 / 9;
        let excess_ms = self.timeout_ms.saturating_sub(USUAL_TIMEOUT_MS);
        self.timeout_ms.min(promise_ms + excess_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the state after heartbeats at 0, 100 and 200 ms, with a round trip of 6 ms.
    fn measured(timeout_ms: u64) -> Renewals {
        let [interval, timeout] = [100, timeout_ms].map(Duration::from_millis);
        let mut renewals = Renewals::new(interval, timeout);
        renewals.record(0, 90);
        renewals.record(100, 106);
        renewals.record(200, 206);
        renewals
    }

    #[test]
    fn repeated_stalls_lengthen_the_promise_for_a_while() {
        let mut renewals = measured(300);
        renewals.record(894, 900);
        assert_eq!(renewals.needed_promise_ms(), 140);
        renewals.record(1048, 1054);
        assert_eq!(renewals.needed_promise_ms(), 200);
        renewals.record(2000, 2006);
        assert_eq!(renewals.needed_promise_ms(), 300);

        for round in 1..DELAYS_MAX as u64 {
            assert!(renewals.needed_promise_ms() >= 200, "{round}");
            renewals.record(2000 + round * 100, 2006 + round * 100);
        }
        assert_eq!(renewals.needed_promise_ms(), 140);

        renewals.reset();
        assert_eq!(renewals.needed_promise_ms(), 133);
    }

    #[test]
    fn frequent_heartbeats_do_not_hide_the_round_trip() {
        let mut renewals = measured(300);
        renewals.record(210, 270);
        renewals.record(220, 280);
        assert_eq!(renewals.needed_promise_ms(), 200);
    }

    #[test]
    fn a_raised_election_timeout_lengthens_the_promise() {
        assert_eq!(measured(900).needed_promise_ms(), 740);
        assert_eq!(measured(200).needed_promise_ms(), 140);
    }
}
