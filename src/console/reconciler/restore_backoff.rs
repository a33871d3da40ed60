//! Backoff for the automatic restore of a service that lost its disks. Every attempt reads the
//! archive again, possibly all of it.
//!
//! The delay doubles after each failure. A restore that a user requests is never delayed.

use std::time::{Duration, Instant};

use pontoon_common::backoff::doubling;

/// The delay after the first failure.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// The longest delay.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(3600);

/// Those that failed since the service last served.
#[derive(Debug, Default)]
pub struct RestoreBackoff {
    times: u32,
    /// Until when the next one waits, and why the last one failed.
    last: Option<(Instant, String)>,
}

impl RestoreBackoff {
    /// Why the last one failed, while the next one waits.
    pub fn why(&self, now: Instant) -> Option<String> {
        let last = self.last.as_ref().filter(|(until, _)| now < *until);
        last.map(|(_, why)| why.clone())
    }

    /// One has failed.
    pub fn begin(&mut self, why: String, now: Instant) {
        let delay = doubling(RETRY_DELAY, RETRY_DELAY_MAX, self.times);
        self.last = Some((now + delay, why));
        self.times += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restore_that_fails_again_and_again_waits_longer_each_time() {
        let mut rest = RestoreBackoff::default();
        let mut now = Instant::now();
        assert_eq!(rest.why(now), None);
        let mut pauses = Vec::new();
        for _ in 0..12 {
            let failed = now;
            rest.begin("a part is missing".into(), now);
            while let Some(why) = rest.why(now) {
                assert_eq!(why, "a part is missing");
                now += Duration::from_secs(1);
            }
            pauses.push((now - failed).as_secs());
        }
        assert_eq!(pauses[..4], [5, 10, 20, 40]);
        assert_eq!(pauses[9..], [2560, 3600, 3600]);
    }
}
