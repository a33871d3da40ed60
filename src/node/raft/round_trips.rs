//! Estimates the network round trip to each follower from its heartbeats.
//!
//! The estimate is the recent minimum. An average would include time spent in queues, so a busy
//! machine would look like a distant one.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use parking_lot::Mutex;

use super::types::NodeId;

/// The maximum number of round-trip samples kept for each follower: half a minute at the default
/// heartbeat interval.
const SAMPLES_MAX: usize = 300;

#[derive(Default)]
pub(crate) struct RoundTrips(Mutex<HashMap<NodeId, VecDeque<Duration>>>);

impl RoundTrips {
    pub(crate) fn record(&self, follower: NodeId, round_trip: Duration) {
        let mut all = self.0.lock();
        let samples = all.entry(follower).or_default();
        samples.truncate(SAMPLES_MAX - 1);
        samples.push_front(round_trip);
    }

    pub(crate) fn of(&self, follower: NodeId) -> Duration {
        let all = self.0.lock();
        let samples = all.get(&follower).into_iter().flatten();
        samples.min().copied().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_estimate_ignores_slow_replies_until_all_are_slow() {
        let trips = RoundTrips::default();
        let ms = Duration::from_millis;
        trips.record(2, ms(1));
        (1..SAMPLES_MAX).for_each(|_| trips.record(2, ms(9)));
        assert_eq!((trips.of(2), trips.of(3)), (ms(1), ms(0)));
        trips.record(2, ms(9));
        assert_eq!(trips.of(2), ms(9));
    }
}
