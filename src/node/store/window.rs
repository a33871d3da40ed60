//! Sizes the window: the bytes of changes that the write buffer collects before it is flushed.
//!
//! A window of half the data's size coalesces a fifth of even uniformly random overwrites, and
//! leaves fewer runs to compact. It gains nothing for new keys, so it grows only while the size of
//! the data is steady.
//!
//! Invariants:
//!
//! - The window grows only into the unused part of `maxmemory`, so it adds nothing to the memory of
//!   a full service, and leaves clients at least as much as they have there.
//! - The backlog's limit rises by at most twice the largest growth, which the ballast file covers.
//! - A window that shrinks starts a flush, and lowers the backlog's limit only after it.

use pontoon_common::memory::loan;

/// The window is at most the data divided by this, because a restart replays it.
const DATA_SHARE: u64 = 2;
/// The window grows by at least its minimum divided by this, or not at all. A full cache always has
/// a few unused bytes, which must not count as a loan.
const GROWTH_MIN_SHARE: usize = 2;
/// The window grows by at most the free memory divided by this. There are two buffers, and each
/// needs more than its rows for spare capacity and for sorting.
const MEMORY_SHARE: u64 = 4;
/// The window grows by at most the free disk space divided by this, so that it is back at its
/// minimum before the disk is full.
const DISK_SHARE: u64 = 16;
/// The data is steady if its size changes by less than the submitted bytes divided by this.
const STEADY_SHARE: usize = 4;
/// The bytes that the next buffer may take for each byte of a run, which holds coalesced changes.
const PROGRESS_FACTOR: usize = 2;
/// Once the data is no longer steady, the next buffer may take the run's bytes divided by this, so
/// that the buffers return to their minimum.
const SHRINKING_DIVISOR: usize = 4;

/// The size of the data set in memory, and its limit. The default keeps the window at its minimum.
#[derive(Debug, Clone, Copy, Default)]
pub struct DataSize {
    pub bytes: u64,
    /// The memory that the data and a larger window may share.
    pub limit_bytes: u64,
}

#[derive(Default)]
pub(crate) struct Window {
    bytes_min: usize,
    bytes_max: usize,
    pub data: DataSize,
    is_steady: bool,
    /// The size of the data when `is_steady` was last decided, and the bytes submitted since.
    sampled_data_bytes: u64,
    submitted_bytes: usize,
    /// The bytes by which the backlog may exceed its configured limit.
    borrowed: usize,
}

impl Window {
    pub(crate) fn new(bytes_min: usize, bytes_max: usize) -> Window {
        Window {
            bytes_min,
            bytes_max,
            ..Window::default()
        }
    }

    /// The bytes by which the window now exceeds its minimum.
    pub(crate) fn growth(&self, disk_room: u64) -> usize {
        if self.is_steady {
            self.growth_max(disk_room)
        } else {
            0
        }
    }

    fn growth_max(&self, disk_room: u64) -> usize {
        let wanted = self.bytes_max.min((self.data.bytes / DATA_SHARE) as usize);
        if wanted <= self.bytes_min {
            return 0;
        }

        let unused = self.data.limit_bytes.saturating_sub(self.data.bytes);
        let memory = unused.min(loan::available(self.borrowed) as u64);
        let room = (memory / MEMORY_SHARE).min(disk_room / DISK_SHARE);
        let growth = (wanted - self.bytes_min).min(room as usize);
        if growth < self.bytes_min / GROWTH_MIN_SHARE {
            return 0;
        }
        growth
    }

    pub(crate) fn borrowed(&self) -> usize {
        self.borrowed
    }

    /// Whether the pages that a flush frees should be released at once: the loan is ending,
    /// or the data is filling the last quarter of its limit. Otherwise the next buffer reuses them.
    pub(crate) fn should_release_pages(&self, disk_room: u64) -> bool {
        let DataSize { bytes, limit_bytes } = self.data;
        let is_filling_up = !self.is_steady && limit_bytes > 0 && bytes > limit_bytes / 4 * 3;
        is_filling_up || self.borrowed > 0 && self.growth(disk_room) == 0
    }

    /// Records that `bytes` were submitted, which has brought the backlog to `backlog`.
    pub(crate) fn record_submit(&mut self, bytes: usize, backlog: usize, disk_room: u64) {
        self.submitted_bytes += bytes;
        if self.submitted_bytes >= self.bytes_min / 2 {
            let change = self.data.bytes.abs_diff(self.sampled_data_bytes) as usize;
            self.is_steady = change < self.submitted_bytes / STEADY_SHARE;
            self.sampled_data_bytes = self.data.bytes;
            self.submitted_bytes = 0;
        }

        self.set_borrowed(self.borrowed.max(self.loan_for(backlog, disk_room)));
    }

    /// Makes room for the next buffer after `bytes` more of a run were written. Clients that are
    /// faster than the store then wait in short steps, instead of until a large run is complete.
    pub(crate) fn record_progress(&mut self, bytes: usize, disk_room: u64) {
        let earned = if self.is_steady {
            bytes * PROGRESS_FACTOR
        } else {
            bytes / SHRINKING_DIVISOR
        };
        let raised = (self.borrowed + earned).min(2 * self.growth_max(disk_room));
        self.set_borrowed(self.borrowed.max(raised));
    }

    /// Records that a buffer was freed, which has left `backlog` bytes.
    pub(crate) fn record_flush(&mut self, backlog: usize, backlog_limit: usize, disk_room: u64) {
        // The next buffer may be large too. It keeps its loan, or writes would stop for its flush.
        let kept = if backlog > backlog_limit {
            self.borrowed.min(backlog.saturating_sub(self.bytes_min))
        } else {
            0
        };
        self.set_borrowed(kept.max(self.loan_for(backlog, disk_room)));
    }

    fn loan_for(&self, backlog: usize, disk_room: u64) -> usize {
        let excess = backlog.saturating_sub(self.bytes_min);
        excess.min(self.growth(disk_room))
    }

    fn set_borrowed(&mut self, bytes: usize) {
        if (bytes > 0) != (self.borrowed > 0) {
            loan::set_outstanding(bytes > 0);
        }
        self.borrowed = bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROOM: u64 = u64::MAX;

    /// A window of 100 to 800 bytes, after overwrites of `bytes` of data.
    fn steady(bytes: u64, limit_bytes: u64) -> Window {
        let mut window = Window::new(100, 800);
        window.data = DataSize { bytes, limit_bytes };
        window.record_submit(50, 50, ROOM);
        window.record_submit(50, 100, ROOM);
        window
    }

    #[test]
    fn growth_is_limited_by_the_data_the_memory_and_the_disk() {
        assert_eq!(steady(2000, 9000).growth(ROOM), 700);
        assert_eq!(steady(600, 9000).growth(ROOM), 200);
        assert_eq!(steady(30, 9000).growth(ROOM), 0);
        assert_eq!(steady(8600, 9000).growth(ROOM), 100);
        assert_eq!(steady(9001, 9000).growth(ROOM), 0);
        assert_eq!(steady(2000, 0).growth(ROOM), 0);
        assert_eq!(steady(2000, 9000).growth(960), 60);
    }

    #[test]
    fn a_full_cache_lends_nothing() {
        let mut window = steady(8990, 9000);
        window.record_submit(100, 200, ROOM);
        window.record_progress(100, ROOM);
        assert_eq!(window.borrowed(), 0);
    }

    #[test]
    fn pages_are_released_only_when_new_data_needs_the_memory() {
        for (bytes, backlog, releases) in [(2000, 100, false), (2000, 500, true), (8000, 100, true)]
        {
            let mut window = steady(bytes, 9000);
            window.record_submit(50, backlog, ROOM);
            assert!(!window.should_release_pages(ROOM));

            window.data.bytes += 50;
            window.record_submit(50, backlog + 50, ROOM);
            assert_eq!(window.should_release_pages(ROOM), releases);
        }
    }

    #[test]
    fn data_that_grows_or_shrinks_gets_the_smallest_window() {
        for bytes in [2050, 1500] {
            let mut window = steady(2000, 9000);
            window.data.bytes = bytes;
            window.record_submit(50, 150, ROOM);
            assert_eq!((window.growth(ROOM), window.borrowed()), (0, 0));
        }
    }

    #[test]
    fn the_next_buffer_gets_room_as_a_run_is_written() {
        let mut window = steady(2000, 9000);
        window.record_submit(900, 1000, ROOM);
        assert_eq!(window.borrowed(), 700);
        window.record_progress(10, ROOM);
        assert_eq!(window.borrowed(), 720);
        window.record_progress(790, ROOM);
        assert_eq!(window.borrowed(), 1400);
        window.record_flush(200, 300, ROOM);
        assert_eq!(window.borrowed(), 100);
    }

    #[test]
    fn new_keys_end_the_loan_gradually() {
        let mut window = steady(2000, 9000);
        window.record_submit(700, 800, ROOM);
        window.data.bytes += 200;
        window.record_submit(200, 1000, ROOM);
        window.record_progress(800, ROOM);
        assert_eq!((window.growth(ROOM), window.borrowed()), (0, 900));

        window.record_flush(400, 300, ROOM);
        assert_eq!(window.borrowed(), 300);
        window.record_flush(300, 300, ROOM);
        assert_eq!(window.borrowed(), 0);
    }
}
