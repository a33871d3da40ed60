//! Backoff for the automatic restore of a service that lost its disks. Every attempt reads the
//! archive again, possibly all of it.
//!
//! The delay doubles after each failure. A restore that a user requests is never delayed.

use std::time::{Duration, Instant};

use pontoon_common::backoff::doubling;

/// The delay after the first failure.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// The maximum delay between two automatic restore attempts.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(3600);

/// The restores that have failed since the service last had a primary.
#[derive(Debug, Default)]
pub(super) struct RestoreBackoff {
    failures: u32,
    /// The earliest time at which the restore may be retried, and the last attempt's error.
    last: Option<(Instant, String)>,
}

impl RestoreBackoff {
    /// Returns the last restore's error if the backoff delay has not yet passed.
    pub(super) fn pending_error(&self, now: Instant) -> Option<String> {
        let last = self.last.as_ref().filter(|(until, _)| now < *until);
        last.map(|(_, error)| error.clone())
    }

    /// Records a failure and starts the next delay.
    pub(super) fn record_failure(&mut self, error: String, now: Instant) {
        let delay = doubling(RETRY_DELAY, RETRY_DELAY_MAX, self.failures);
        self.last = Some((now + delay, error));
        self.failures += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restore_that_fails_again_and_again_waits_longer_each_time() {
        let mut backoff = RestoreBackoff::default();
        let mut now = Instant::now();
        assert_eq!(backoff.pending_error(now), None);

        let mut pauses = Vec::new();
        for _ in 0..12 {
            let failed = now;
            backoff.record_failure("a part is missing".into(), now);
            while let Some(error) = backoff.pending_error(now) {
                assert_eq!(error, "a part is missing");
                now += Duration::from_secs(1);
            }
            pauses.push((now - failed).as_secs());
        }

        assert_eq!(pauses[..4], [5, 10, 20, 40]);
        assert_eq!(pauses[9..], [2560, 3600, 3600]);
    }
}
