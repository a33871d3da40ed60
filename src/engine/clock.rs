//! Cluster time: the clock that expiry and restores use.
//!
//! Cluster time never goes back. On the primary it follows the wall clock, but always advances at
//! 0.5 to 1.5 times the rate of the boot clock (the monotonic time since boot). A jump of the wall
//! clock therefore moves it only gradually.
//!
//! A new primary continues, within the same rates, from the last time that it or another voter
//! observed from an earlier primary (`raft/clock_sync.rs`). If no voter has such an observation,
//! cluster time is set from the wall clocks, but never to before the log's last timestamp.

use serde::{Deserialize, Serialize};

/// Returns the minimum and maximum number of microseconds by which cluster time can advance during
/// `elapsed_us` of boot time.
fn advance_bounds(elapsed_us: u64) -> (u64, u64) {
    (elapsed_us / 2, elapsed_us + elapsed_us / 2)
}

/// The leader's source of cluster time.
#[derive(Debug, Clone, Copy, Default)]
pub struct ServiceClock {
    time_us: u64,
    boot_us: u64,
}

impl ServiceClock {
    /// Starts the clock at `time_ms`, in Unix milliseconds.
    pub fn start(time_ms: u64, boot_us: u64) -> Self {
        ServiceClock {
            time_us: time_ms.saturating_mul(1000),
            boot_us,
        }
    }

    /// Advances the clock and returns the cluster time in Unix milliseconds.
    pub fn now_ms(&mut self, wall_us: u64, boot_us: u64) -> u64 {
        let (min, max) = advance_bounds(boot_us.saturating_sub(self.boot_us));
        self.time_us += wall_us.saturating_sub(self.time_us).clamp(min, max);
        self.boot_us = self.boot_us.max(boot_us);
        self.time_us / 1000
    }
}

/// This node's observations of cluster time. It pairs the timestamps of applied log entries with
/// the local monotonic (boot) clock, so that the node can continue cluster time if it becomes
/// leader.
///
/// Two kinds of timestamp are not trusted. Timestamps seen during a log replay advance faster than
/// a leader's clock can, and timestamps of old entries that commit late lag behind that clock.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockAnchor {
    /// The (cluster time, boot time) in microseconds at which the current unbroken series of
    /// plausible timestamps started; zero if no timestamp was observed.
    since: (u64, u64),
    /// The (cluster time, boot time) in microseconds of the latest plausible timestamp.
    last: (u64, u64),
}

/// Maximum number of microseconds by which a log entry's timestamp may be behind the earliest
/// expected cluster time. An older timestamp is ignored.
const LAG_TOLERANCE_US: u64 = 1_000_000;
/// Maximum number of microseconds by which a log entry's timestamp may be ahead of the latest
/// expected cluster time. Being slightly ahead is normal while a node catches up; a larger jump
/// makes the node discard its earlier observations.
const LEAD_TOLERANCE_US: u64 = 10_000_000;
/// How long a node must observe live leaders before it prefers their time to its wall clock.
const OBSERVATION_MIN_US: u64 = 3_000_000;
/// How long the last timestamp observed from a leader stays valid. A wrong wall clock can skew
/// cluster time by at most half of this duration.
const OBSERVATION_TTL_US: u64 = 60_000_000;

impl ClockAnchor {
    /// Records the timestamp of an applied entry.
    pub fn saw(&mut self, time_ms: u64, boot_us: u64) {
        let time_us = time_ms.saturating_mul(1000);
        let advance_since = |(time, seen): (u64, u64)| {
            let (min, max) = advance_bounds(boot_us.saturating_sub(seen));
            (time_us.saturating_sub(time), min, max)
        };

        // Compare with the first observation rather than the latest, so that many small jumps
        // cannot add up to more than `LEAD_TOLERANCE_US`.
        let (advance, _, max) = advance_since(self.since);
        if self.since.0 == 0 || advance > max + LEAD_TOLERANCE_US {
            self.since = (time_us, boot_us);
            self.last = self.since;
            return;
        }

        let (advance, min, _) = advance_since(self.last);
        if advance + LAG_TOLERANCE_US >= min {
            // Keep the later boot time: shortly after boot, `ClockAnchor::told` sets one that is
            // still in the future.
            self.last = (self.last.0.max(time_us), self.last.1.max(boot_us));
        }
    }

    /// Creates an anchor from a trusted time, as if the node had observed a leader until now.
    pub fn told(time_ms: u64, boot_us: u64) -> ClockAnchor {
        let time_us = time_ms.saturating_mul(1000);
        let boot_us = boot_us.max(OBSERVATION_MIN_US);
        ClockAnchor {
            since: (
                time_us.saturating_sub(OBSERVATION_MIN_US),
                boot_us - OBSERVATION_MIN_US,
            ),
            last: (time_us, boot_us),
        }
    }

    /// Whether the node has observed a leader for long enough, and recently enough, to know the
    /// cluster time.
    pub fn known(&self, boot_us: u64) -> bool {
        self.observed_for_us() >= OBSERVATION_MIN_US
            && boot_us.saturating_sub(self.last.1) <= OBSERVATION_TTL_US
    }

    /// Returns the microseconds elapsed between the first and the latest observed timestamp.
    fn observed_for_us(&self) -> u64 {
        self.last.1.saturating_sub(self.since.1)
    }

    /// Returns the cluster time from which a new leader continues. It is never before `last_ms`,
    /// the latest applied timestamp.
    pub fn resume_ms(&self, last_ms: u64, wall_us: u64, boot_us: u64) -> u64 {
        let mut time_us = wall_us;
        if self.observed_for_us() >= OBSERVATION_MIN_US {
            let (min, max) = advance_bounds(boot_us.saturating_sub(self.last.1));
            time_us = self.last.0 + wall_us.saturating_sub(self.last.0).clamp(min, max);
        }
        last_ms.max(time_us / 1000)
    }
}

/// Returns the lower median of several nodes' wall clocks, so that one fast clock cannot expire
/// keys early.
pub fn middle(mut wall_times: Vec<u64>) -> u64 {
    wall_times.sort_unstable();
    let at = wall_times.len().saturating_sub(1) / 2;
    wall_times.get(at).copied().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn follows_the_wall_clock_and_never_jumps() {
        let mut clock = ServiceClock::start(1_000, 0);
        assert_eq!(clock.now_ms(1_100_000, 100_000), 1_100);
        assert_eq!(
            clock.now_ms(3_700_000_000, 200_000),
            1_250,
            "an hour ahead: one and a half times the rate"
        );
        assert_eq!(clock.now_ms(0, 300_000), 1_300, "far behind: half the rate");
        assert_eq!(clock.now_ms(0, 300_000), 1_300);
    }

    const SECOND: u64 = 1_000_000;
    const DAY: u64 = 86_400 * SECOND;

    /// The anchor of a node that observed one entry per second for a minute, ending at cluster time
    /// 1,000 s and boot time 500 s.
    fn observed_anchor() -> ClockAnchor {
        let mut anchor = ClockAnchor::default();
        for i in 0..=60 {
            anchor.saw((940 + i) * 1000, (440 + i) * SECOND);
        }
        anchor
    }

    #[test]
    fn a_new_leader_resumes_from_the_observed_time() {
        let at =
            |wall_s: u64| observed_anchor().resume_ms(1_000_000, wall_s * SECOND, 502 * SECOND);
        assert_eq!(at(1_002), 1_002_000, "its wall clock agrees");
        assert_eq!(
            at(1_002 + 3600),
            1_003_000,
            "its wall clock is an hour ahead"
        );
        assert_eq!(at(0), 1_001_000, "its wall clock is behind");

        // After a day without a leader, the bounds are wide enough to follow the wall clock.
        let later =
            observed_anchor().resume_ms(1_000_000, 1_000 * SECOND + DAY, 500 * SECOND + DAY);
        assert_eq!(later, 1_000_000 + DAY / 1000);
    }

    #[test]
    fn observations_expire() {
        assert!(!ClockAnchor::default().known(0));
        assert!(observed_anchor().known(501 * SECOND));
        assert!(
            !observed_anchor().known(500 * SECOND + DAY),
            "the observation is a day old"
        );

        // Test both a freshly booted machine and a long-running one.
        for boot_us in [SECOND, DAY] {
            let mut anchor = ClockAnchor::told(1_000_000, boot_us);
            assert!(anchor.known(boot_us));
            let at = anchor.resume_ms(0, 4_600 * SECOND, boot_us);
            assert_eq!(at, 1_000_000, "not its own wall clock");
            anchor.saw(1_001_000, boot_us + SECOND);
            assert!(anchor.known(boot_us + SECOND));
        }
    }

    #[test]
    fn the_median_ignores_one_fast_clock() {
        assert_eq!(middle(vec![7]), 7);
        assert_eq!(middle(vec![3_607, 7]), 7);
        assert_eq!(middle(vec![3_607, 8, 7]), 8);
        assert_eq!(middle(vec![9, 7, 3_607, 8]), 8);
    }

    #[test]
    fn only_live_leaders_are_trusted() {
        let wall = 1_000 * SECOND + DAY;
        let none = ClockAnchor::default();
        assert_eq!(none.resume_ms(5, wall, 0), wall / 1000);
        assert_eq!(
            none.resume_ms(wall, wall, 0),
            wall,
            "not before what was applied"
        );

        // Replay an hour of yesterday's log in ten seconds, in small steps.
        let mut replayed = ClockAnchor::default();
        for i in 0..=360_000 {
            replayed.saw(900_000 + i * 10, i * 10 * SECOND / 360_000);
        }
        assert_eq!(replayed.resume_ms(5, wall, 60 * SECOND), wall / 1000);

        // A node catches up after a partition of several seconds.
        let mut behind = observed_anchor();
        for time_ms in [1_000_100, 1_003_000, 1_005_900, 1_006_000] {
            behind.saw(time_ms, 506 * SECOND);
        }
        let ahead = behind.resume_ms(1_006_000, wall, 506 * SECOND + SECOND / 2);
        assert!((1_006_000..1_010_000).contains(&ahead), "{ahead}");

        // An old entry that commits late does not indicate the current time.
        let mut waited = observed_anchor();
        waited.saw(1_000_500, 500 * SECOND + DAY);
        assert_eq!(
            waited.resume_ms(1_000_500, wall, 500 * SECOND + DAY),
            wall / 1000
        );

        // A large jump in cluster time discards the earlier observations.
        let mut jumped = observed_anchor();
        jumped.saw(5_000_000, 501 * SECOND);
        assert_eq!(jumped.resume_ms(5_000_000, wall, 502 * SECOND), wall / 1000);
    }
}
