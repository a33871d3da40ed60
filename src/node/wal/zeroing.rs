//! Decides where zeros are written ahead of the records.
//!
//! The first write to allocated space changes the file's metadata, which slows its sync. Writing
//! zeros there beforehand avoids that, but doubles the bytes written. So segments are zeroed in the
//! background under light load, and only allocated under heavy load. If the load then falls, the
//! writer zeroes the rest of such a segment in steps.
//!
//! Invariant: these decisions affect only speed, because allocated space also reads as zeros.

use std::time::Duration;

/// The smallest bulk sync, in bytes.
const BULK_LEN: u64 = 16 * 1024;
/// The lowest rate of a bulk sync. A slower one is limited by the disk's latency, which a change of
/// metadata multiplies, and not by its bandwidth.
const BULK_BYTES_PER_US: u64 = 64;
/// The load counts as heavy for this many syncs after a bulk sync.
const HEAVY_SYNCS: u32 = 32;
/// The number of bytes that the writer zeroes at a time.
const STEP_LEN: u32 = 256 * 1024;

/// The default treats the segments that exist at startup as zeroed.
#[derive(Default)]
pub(super) struct Zeroing {
    heavy_syncs_left: u32,
    /// The offset from which the active segment is only allocated, unless all of it was zeroed.
    unwritten_from: Option<u32>,
    is_spare_unwritten: bool,
}

impl Zeroing {
    /// Notes that writing and syncing `len` bytes of records took `time`.
    pub(crate) fn record_sync(&mut self, len: u64, time: Duration) {
        if len >= BULK_LEN.max(time.as_micros() as u64 * BULK_BYTES_PER_US) {
            self.heavy_syncs_left = HEAVY_SYNCS;
        } else {
            self.heavy_syncs_left = self.heavy_syncs_left.saturating_sub(1);
        }
    }

    /// Notes that the spare segment becomes active. Returns whether to zero the next spare.
    pub(crate) fn switch_segment(&mut self) -> bool {
        self.unwritten_from = self.is_spare_unwritten.then_some(0);
        self.is_spare_unwritten = self.heavy_syncs_left > 0;
        !self.is_spare_unwritten
    }

    /// Returns the offset up to which a write that ends at `end` should be padded with zeros.
    pub(crate) fn pad(&mut self, end: u32) -> u32 {
        if self.heavy_syncs_left > 0 || self.unwritten_from.is_none_or(|from| end <= from) {
            return end;
        }
        *self.unwritten_from.insert(end + STEP_LEN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_large_fast_syncs_stop_the_zeroing() {
        for (len, us, is_zeroed) in [(6000, 50, true), (50_000, 2000, true), (50_000, 500, false)] {
            let mut zeroing = Zeroing::default();
            zeroing.record_sync(len, Duration::from_micros(us));
            assert_eq!(zeroing.switch_segment(), is_zeroed, "{len} in {us} µs");
        }
    }

    #[test]
    fn the_writer_zeroes_in_steps_after_the_load_has_fallen() {
        let mut zeroing = Zeroing::default();
        zeroing.record_sync(BULK_LEN, Duration::ZERO);
        zeroing.switch_segment();
        zeroing.switch_segment();
        for _ in 0..HEAVY_SYNCS {
            assert_eq!(zeroing.pad(8192), 8192);
            zeroing.record_sync(100, Duration::ZERO);
        }

        // Neither the active segment nor the spare was zeroed.
        for _ in 0..2 {
            assert_eq!(zeroing.pad(8192), 8192 + STEP_LEN);
            assert_eq!(zeroing.pad(STEP_LEN), STEP_LEN);
            assert!(zeroing.switch_segment());
        }
        assert_eq!(zeroing.pad(8192), 8192);
    }
}
