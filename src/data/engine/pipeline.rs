//! Decides whether a batch may be proposed while earlier ones are still uncommitted.
//!
//! On a low-latency link, one batch in flight is best: a second would halve the batch size and
//! double the number of disk syncs. On a high-latency link, a single batch in flight would make a
//! write wait for two round trips, so the pipeline's depth grows with the round-trip time.
//!
//! A further batch is proposed only once its number of changes reaches about the number already in
//! flight divided by the depth. That spreads batches over the round trip without a timer, and lets
//! them grow with the load.
//!
//! Invariant: overlapping batches stay within `IN_FLIGHT_ENTRIES_MAX` and `IN_FLIGHT_BYTES_MAX`.

use std::time::Duration;

use crate::limits::{IN_FLIGHT_BYTES_MAX, IN_FLIGHT_ENTRIES_MAX};

/// The approximate CPU and fsync time of one log entry. One more batch may be in flight for each
/// `ENTRY_TIME` of network round-trip time.
const ENTRY_TIME: Duration = Duration::from_millis(1);

/// The size of one batch.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BatchSize {
    pub changes: u64,
    pub bytes: usize,
}

#[derive(Debug, Default)]
pub(crate) struct Pipeline {
    /// The number of equally sized batches that may be in flight in addition to the first.
    extra: u64,
}

impl Pipeline {
    pub(crate) fn set_round_trip(&mut self, round_trip: Duration) {
        let extra = round_trip.div_duration_f64(ENTRY_TIME) as u64;
        // Use at most half of the limit. The rest is for the many small batches that are proposed
        // when writes resume after an idle period.
        self.extra = extra.min(IN_FLIGHT_ENTRIES_MAX as u64 / 2);
    }

    pub(crate) fn overlaps(&self) -> bool {
        self.extra > 0
    }

    /// Whether the batch `next` may be proposed while the batches `in_flight` are uncommitted.
    pub(crate) fn admits(
        &self,
        in_flight: impl ExactSizeIterator<Item = BatchSize>,
        next: BatchSize,
    ) -> bool {
        let batches = in_flight.len();
        if batches == 0 || !self.overlaps() {
            return batches == 0;
        }

        let (changes, bytes) = in_flight.fold((0, next.bytes), |(changes, bytes), batch| {
            (changes + batch.changes.max(1), bytes + batch.bytes)
        });
        // The `+ 1` relaxes the threshold under light load, so that a batch with a single write
        // need not wait for a second one.
        (next.changes + 1) * self.extra >= changes
            && batches < IN_FLIGHT_ENTRIES_MAX
            && bytes <= IN_FLIGHT_BYTES_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn admits(round_trip_us: u64, in_flight: &[u64], next: u64) -> bool {
        let size = |changes: &u64| BatchSize {
            changes: *changes,
            bytes: *changes as usize * 100,
        };
        let mut pipeline = Pipeline::default();
        pipeline.set_round_trip(Duration::from_micros(round_trip_us));
        pipeline.admits(in_flight.iter().map(size), size(&next))
    }

    #[test]
    fn close_nodes_have_one_batch_in_flight() {
        assert!(admits(200, &[], 1));
        assert!(!admits(200, &[1], 1000));
    }

    #[test]
    fn on_a_slow_link_a_batch_leaves_once_it_has_its_share() {
        assert!(admits(2000, &[1, 1, 1], 1));
        assert!(!admits(2000, &[200, 200], 16));
        assert!(admits(2000, &[200, 200], 200));
    }

    #[test]
    fn overlapping_batches_are_limited() {
        let large = IN_FLIGHT_BYTES_MAX as u64 / 100;
        assert!(admits(50_000, &[], 2 * large));
        assert!(!admits(50_000, &[1], large));
        assert!(admits(50_000, &[1; IN_FLIGHT_ENTRIES_MAX - 1], 10));
        assert!(!admits(50_000, &[1; IN_FLIGHT_ENTRIES_MAX], 10));
    }
}
