//! Statistics of the log, for metrics and the `Admin` service.

use super::{Id, Shared};
use hdrhistogram::Histogram;
use parking_lot::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Counters and gauges, which start at zero when the log is opened.
pub(super) struct Counters {
    pub syncs: AtomicU64,
    pub bytes_written: AtomicU64,
    pub stalls: AtomicU64,
    pub free: AtomicU64,
    /// Whether more than half of the active segment is used.
    pub half_used: AtomicBool,
    /// Whether more than a quarter of the active segment is used.
    pub quarter_used: AtomicBool,
    sync_us: Mutex<Histogram<u64>>,
    slowest_sync: Mutex<WindowedMax>,
}

impl Default for Counters {
    fn default() -> Self {
        // Covers one microsecond to one minute, with a precision of 1%.
        let sync_us = Histogram::new_with_bounds(1, 60_000_000, 2).expect("sound bounds");
        Counters {
            syncs: AtomicU64::new(0),
            bytes_written: AtomicU64::new(0),
            stalls: AtomicU64::new(0),
            free: AtomicU64::new(0),
            half_used: AtomicBool::new(false),
            quarter_used: AtomicBool::new(false),
            sync_us: Mutex::new(sync_us),
            slowest_sync: Mutex::default(),
        }
    }
}

impl Counters {
    pub(crate) fn progress(&self) -> u64 {
        self.syncs.load(Ordering::Relaxed) + self.bytes_written.load(Ordering::Relaxed)
    }

    pub(crate) fn record_sync(&self, duration: Duration) {
        self.syncs.fetch_add(1, Ordering::Relaxed);
        self.slowest_sync
            .lock()
            .record(Instant::now(), duration.as_micros() as u64);
        self.sync_us
            .lock()
            .saturating_record(duration.as_micros() as u64);
    }
}

/// The length of one window of [`WindowedMax`].
const WINDOW: Duration = Duration::from_secs(30);

/// The slowest sync in the current window and in the previous one, in microseconds.
#[derive(Debug, Default)]
struct WindowedMax {
    window_start: Option<Instant>,
    current: u64,
    previous: u64,
}

impl WindowedMax {
    fn rotate(&mut self, now: Instant) {
        let window_start = *self.window_start.get_or_insert(now);
        let age = now.saturating_duration_since(window_start);
        if age >= WINDOW {
            let current = std::mem::take(&mut self.current);
            self.previous = if age < WINDOW * 2 { current } else { 0 };
            self.window_start = Some(now);
        }
    }

    fn record(&mut self, now: Instant, us: u64) {
        self.rotate(now);
        self.current = self.current.max(us);
    }

    fn max(&mut self, now: Instant) -> u64 {
        self.rotate(now);
        self.current.max(self.previous)
    }
}

/// A snapshot of the log's statistics.
#[derive(Debug, Clone)]
pub struct Stats {
    /// The number of segments that hold records.
    pub segments: usize,
    /// The total size of the segments that hold records, in bytes.
    pub bytes: u64,
    /// The first entry's index.
    pub first: Option<u64>,
    /// The id of the last entry, or of the last purged entry if the log is empty.
    pub last: Option<Id>,
    /// The highest entry index in the newest completed (no longer active) segment that holds
    /// entries.
    pub complete: Option<u64>,
    /// The id of the last purged entry.
    pub purged: Option<Id>,
    /// The approximate memory used by cached entries, in bytes.
    pub memory: usize,
    /// The number of bytes queued for the writer.
    pub queued: usize,
    /// The free bytes of the disk at the last check.
    pub free: u64,
    /// The number of syncs since the log was opened.
    pub syncs: u64,
    /// The number of bytes written since the log was opened.
    pub bytes_written: u64,
    /// The number of times that the writer had to wait for a new segment.
    pub stalls: u64,
    /// The durations of the syncs, in microseconds.
    pub sync_us: Histogram<u64>,
    /// The slowest sync in the last 30 to 60 seconds, in microseconds.
    pub sync_worst_us: u64,
}

impl Stats {
    pub(super) fn of(shared: &Shared) -> Stats {
        let counters = &shared.counters;
        // The histogram has 20 KiB, so copy it before taking the lock that blocks appends.
        let sync_us = counters.sync_us.lock().clone();

        let inner = shared.inner.lock();
        // Skip the active segment.
        let mut completed = inner.segments.iter().rev().skip(1);
        let complete = completed.find_map(|s| s.last_index);

        Stats {
            segments: inner.segments.len(),
            bytes: inner.segments.iter().map(|s| u64::from(s.header.len)).sum(),
            first: inner.index.first(),
            last: inner.index.last(),
            complete,
            purged: inner.index.state.purged,
            memory: inner.index.recent_cost(),
            queued: inner.queued_bytes,
            free: counters.free.load(Ordering::Relaxed),
            syncs: counters.syncs.load(Ordering::Relaxed),
            bytes_written: counters.bytes_written.load(Ordering::Relaxed),
            stalls: counters.stalls.load(Ordering::Relaxed),
            sync_us,
            sync_worst_us: counters.slowest_sync.lock().max(Instant::now()),
        }
    }
}
