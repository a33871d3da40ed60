//! Restores that a service without its disks needs, and that fail: each reads its archive anew, perhaps to the last part.
//!
//! Always: the next one waits for twice as long as the one before did. What a person asks for does not wait.

use std::time::{Duration, Instant};

/// How long the second one waits.
const PAUSE: Duration = Duration::from_secs(5);
/// The longest that one does.
const PAUSE_MAX: Duration = Duration::from_secs(3600);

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
        let pause = PAUSE * (1_u32 << self.times.min(10));
        self.last = Some((now + pause.min(PAUSE_MAX), why));
        self.times += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restore_that_fails_again_and_again_waits_longer_each_time() {
        let (mut rest, mut now) = (RestoreBackoff::default(), Instant::now());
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
