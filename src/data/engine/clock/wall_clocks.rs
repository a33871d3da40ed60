//! The voters' wall clocks as one poll found them, and what a majority of them says. No I/O.
//!
//! Invariant: a voter that did not answer counts toward the size of the majority, but supports no
//! time. One of three clocks, or one of two, therefore never decides anything.

use std::ops::RangeInclusive;

/// Clocks that differ by more than this disagree.
pub const SKEW_MAX_MS: u64 = 1000;

/// A reading of one voter's wall clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct WallReading {
    pub node: u64,
    /// The voter's wall clock, in Unix microseconds.
    pub wall_us: u64,
    /// This node's boot time when the reading arrived.
    pub boot_us: u64,
    /// How long before `boot_us` the clock may have been read.
    pub delay_us: u64,
}

impl WallReading {
    /// The earliest time that the clock can show at `boot_us`.
    pub(super) fn at(&self, boot_us: u64) -> u64 {
        let elapsed_us = boot_us.saturating_sub(self.boot_us);
        self.wall_us.saturating_add(elapsed_us)
    }
}

/// The result of one poll.
#[derive(Debug, Clone, Default)]
pub struct WallClocks {
    /// The number of voters, including those that did not answer.
    pub voters: usize,
    pub readings: Vec<WallReading>,
}

impl WallClocks {
    fn majority(&self) -> usize {
        self.voters / 2 + 1
    }

    /// The times that no majority contradicts: a majority of the clocks is ahead of any earlier
    /// time, and behind any later one. If all voters answered, this is their median.
    fn accepted(&self, boot_us: u64) -> Option<RangeInclusive<u64>> {
        let readings = self.readings.iter();
        let mut earliest: Vec<u64> = readings.clone().map(|r| r.at(boot_us)).collect();
        let mut latest: Vec<u64> = readings
            .map(|r| r.at(boot_us).saturating_add(r.delay_us))
            .collect();
        earliest.sort_unstable_by(|a, b| b.cmp(a));
        latest.sort_unstable();

        let index = self.majority() - 1;
        Some(*earliest.get(index)?..=*latest.get(index)?)
    }

    /// How far `time_us` is ahead of a majority of the clocks, or behind if negative.
    pub(super) fn error_us(&self, time_us: u64, boot_us: u64) -> i64 {
        self.accepted(boot_us).map_or(0, |accepted| {
            let nearest = time_us.max(*accepted.start()).min(*accepted.end());
            time_us.wrapping_sub(nearest).cast_signed()
        })
    }

    /// The time that a majority of the clocks shows, within [`SKEW_MAX_MS`].
    pub fn agreed_us(&self, boot_us: u64) -> Option<u64> {
        let time_us = *self.accepted(boot_us)?.start();
        let agrees = |r: &&WallReading| r.at(boot_us).abs_diff(time_us) <= SKEW_MAX_MS * 1000;
        (self.readings.iter().filter(agrees).count() >= self.majority()).then_some(time_us)
    }

    /// The best guess at the time, whether or not the clocks agree.
    pub(super) fn median_us(&self, boot_us: u64) -> u64 {
        lower_median(self.readings.iter().map(|r| r.at(boot_us)).collect())
    }
}

/// Returns the lower median of several nodes' wall clocks, so that one fast clock cannot expire
/// keys early.
pub(crate) fn lower_median(mut wall_times: Vec<u64>) -> u64 {
    wall_times.sort_unstable();
    let at = wall_times.len().saturating_sub(1) / 2;
    wall_times.get(at).copied().unwrap_or(0)
}
