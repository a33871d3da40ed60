//! The statistics behind INFO and LATENCY: errors by prefix, latency by command, latency events,
//! rates, and peak memory.
//!
//! Invariants: all of them are bounded in size, and only measured values are reported.

mod counters;
pub(crate) mod slowlog;
pub(crate) mod tally;

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use parking_lot::Mutex;

use pontoon_common::per_thread::PerThread;
use pontoon_engine::EngineState;
use pontoon_engine::command::table::{COUNT, CommandId};

pub(crate) use self::counters::Counters;
use self::slowlog::SizeLog;
use self::tally::Unpublished;
use crate::Server;
use crate::limits::{ERROR_KINDS_MAX, LATENCY_SAMPLES_MAX};

/// Number of samples, `SAMPLE_INTERVAL` apart, over which INFO's instantaneous rates are averaged,
/// as in Redis.
const SAMPLES: usize = 16;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);
/// The highest latency that is recorded: one second, as in Redis.
const LATENCY_NS_MAX: u64 = 1_000_000_000;

/// The history of one latency event.
#[derive(Debug, Clone, Default)]
pub(crate) struct Series {
    /// Pairs of a Unix second and its highest latency in milliseconds, oldest first.
    pub samples: VecDeque<(u64, u64)>,
    /// The highest latency so far, in milliseconds.
    pub max: u64,
}

/// Rates per second.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct Rates {
    pub commands: u64,
    pub bytes_in: f64,
    pub bytes_out: f64,
}

/// A sample of the counters: commands, bytes in and bytes out.
type Counts = [u64; 3];

#[derive(Default)]
struct Samples {
    ring: VecDeque<(Instant, Counts)>,
}

/// The statistics of one node.
pub(crate) struct Stats {
    errors: Mutex<BTreeMap<Box<str>, u64>>,
    latencies: Mutex<Vec<Option<Histogram<u64>>>>,
    /// The setting latency-tracking: whether latencies are recorded per command.
    pub tracking: AtomicBool,
    events: Mutex<BTreeMap<&'static str, Series>>,
    samples: Mutex<Samples>,
    /// When the next sample is due, in microseconds after `started`.
    next_sample_us: AtomicU64,
    started: Instant,
    pub(crate) unpublished: PerThread<Mutex<Unpublished>>,
    peak: AtomicU64,
    pub(crate) large_requests: SizeLog,
    pub(crate) large_replies: SizeLog,
}

impl Default for Stats {
    fn default() -> Self {
        Stats {
            errors: Mutex::default(),
            latencies: Mutex::new(vec![None; COUNT]),
            tracking: AtomicBool::new(true),
            events: Mutex::default(),
            samples: Mutex::default(),
            next_sample_us: AtomicU64::new(0),
            started: Instant::now(),
            unpublished: PerThread::default(),
            peak: AtomicU64::new(0),
            large_requests: SizeLog::default(),
            large_replies: SizeLog::default(),
        }
    }
}

impl Stats {
    /// Counts an error reply by its prefix.
    pub(crate) fn count_error(&self, text: &[u8]) {
        let head = &text[..text.len().min(32)];
        let prefix = match head.iter().position(|&b| b == b' ') {
            Some(end) => String::from_utf8_lossy(&head[..end]),
            None => "ERR".into(),
        };

        let mut errors = self.errors.lock();
        if let Some(count) = errors.get_mut(&*prefix) {
            *count += 1;
        } else if errors.len() < ERROR_KINDS_MAX {
            errors.insert(prefix.into(), 1);
        }
    }

    /// Returns the number of error replies for each error prefix, sorted by prefix.
    pub(crate) fn errors(&self) -> Vec<(String, u64)> {
        let errors = self.errors.lock();
        errors.iter().map(|(k, n)| (k.to_string(), *n)).collect()
    }

    /// Records how long each call took, in nanoseconds.
    pub(crate) fn record_latencies(&self, calls: &[(CommandId, u64)]) {
        if !self.tracking.load(Relaxed) {
            return;
        }

        let mut all = self.latencies.lock();
        for &(id, nanos) in calls {
            let histogram = &mut all[id.index()];
            if histogram.is_none() {
                *histogram = Histogram::new_with_bounds(1, LATENCY_NS_MAX, 2).ok();
            }
            if let Some(histogram) = histogram {
                histogram.saturating_record(nanos.clamp(1, LATENCY_NS_MAX));
            }
        }
    }

    /// Returns a command's latencies in nanoseconds, if it has been called.
    pub(crate) fn histogram(&self, id: CommandId) -> Option<Histogram<u64>> {
        self.latencies.lock()[id.index()].clone()
    }

    /// Records a latency event. Only the highest sample of each second is kept.
    pub(crate) fn record_event(&self, name: &'static str, ms: u64, now_s: u64) {
        let mut events = self.events.lock();
        let series = events.entry(name).or_default();
        series.max = series.max.max(ms);
        match series.samples.back_mut() {
            Some((at, worst)) if *at == now_s => *worst = (*worst).max(ms),
            _ => {
                if series.samples.len() == LATENCY_SAMPLES_MAX {
                    series.samples.pop_front();
                }
                series.samples.push_back((now_s, ms));
            }
        }
    }

    /// Returns all latency events by name.
    pub(crate) fn events(&self) -> BTreeMap<&'static str, Series> {
        self.events.lock().clone()
    }

    /// Deletes the named latency event, or all of them. Returns the number deleted.
    pub(crate) fn reset_events(&self, name: Option<&[u8]>) -> usize {
        let mut events = self.events.lock();
        let before = events.len();
        match name {
            None => events.clear(),
            Some(name) => events.retain(|k, _| !k.as_bytes().eq_ignore_ascii_case(name)),
        }
        before - events.len()
    }

    /// Resets the statistics for CONFIG RESETSTAT. The memory peak stays.
    pub(crate) fn reset(&self) {
        self.errors.lock().clear();
        self.latencies.lock().fill(None);
        self.samples.lock().ring.clear();
        self.next_sample_us.store(0, Relaxed);
    }

    /// Records the counters for INFO's instantaneous rates and updates the memory peak, at most
    /// once per `SAMPLE_INTERVAL`. `bytes` returns the current size of the data.
    pub(crate) fn sample(&self, now: Instant, counts: Counts, bytes: impl FnOnce() -> u64) {
        let Some(mut samples) = self.samples.try_lock() else {
            return;
        };
        if samples
            .ring
            .back()
            .is_some_and(|(at, _)| now - *at < SAMPLE_INTERVAL)
        {
            return;
        }

        if samples.ring.len() == SAMPLES {
            samples.ring.pop_front();
        }
        samples.ring.push_back((now, counts));
        let next_us = self.microseconds_until(now + SAMPLE_INTERVAL);
        self.next_sample_us.store(next_us, Relaxed);
        self.peak.fetch_max(bytes(), Relaxed);
    }

    #[inline]
    fn microseconds_until(&self, time: Instant) -> u64 {
        time.saturating_duration_since(self.started).as_micros() as u64
    }

    /// Returns the rates per second from the oldest sample of the last `SAMPLES` intervals up to
    /// the current `counts`. If all samples are older than that, the newest one is the baseline.
    pub(crate) fn rates(&self, counts: Counts) -> Rates {
        let samples = self.samples.lock();
        let now = Instant::now();
        let window = SAMPLE_INTERVAL * SAMPLES as u32;
        let baseline = samples
            .ring
            .iter()
            .find(|(at, _)| now - *at <= window)
            .or(samples.ring.back());
        let Some((at, then)) = baseline else {
            return Rates::default();
        };

        let seconds = (now - *at).as_secs_f64().max(0.001);
        let rate = |i: usize| counts[i].saturating_sub(then[i]) as f64 / seconds;
        Rates {
            commands: rate(0) as u64,
            bytes_in: rate(1),
            bytes_out: rate(2),
        }
    }

    /// Updates the memory peak with the `current` bytes, and returns it.
    pub(crate) fn peak(&self, current: u64) -> u64 {
        self.peak.fetch_max(current, Relaxed).max(current)
    }
}

impl Server {
    /// Updates the rates and the peak memory that INFO reports, if a sample is due. Each turn calls
    /// this, so until then it reads nothing that other threads change.
    #[inline]
    pub(crate) fn sample_statistics(&self, now: Instant, core: &EngineState) {
        let stats = &self.stats;
        if stats.microseconds_until(now) >= stats.next_sample_us.load(Relaxed) {
            stats.sample(now, self.counters.throughput_totals(), || core.memory());
        }
    }
}

/// Returns the wall clock in Unix microseconds, for display only.
pub(crate) fn wall_us() -> u64 {
    std::time::SystemTime::now()
        .duration_since(std::time::UNIX_EPOCH)
        .map_or(0, |d| d.as_micros() as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_are_counted_by_prefix_and_bounded() {
        let stats = Stats::default();
        stats.count_error(b"ERR no");
        stats.count_error(b"WRONGTYPE x");
        stats.count_error(b"nospace");
        assert_eq!(
            stats.errors(),
            [("ERR".to_string(), 2), ("WRONGTYPE".to_string(), 1)]
        );

        for i in 0..2 * ERROR_KINDS_MAX {
            stats.count_error(format!("E{i} x").as_bytes());
        }
        assert_eq!(stats.errors().len(), ERROR_KINDS_MAX);
    }

    #[test]
    fn events_keep_the_worst_of_a_second() {
        let stats = Stats::default();
        stats.record_event("command", 5, 100);
        stats.record_event("command", 9, 100);
        stats.record_event("command", 3, 101);
        let series = &stats.events()["command"];
        assert_eq!((series.max, series.samples.len()), (9, 2));
        assert_eq!(series.samples[0], (100, 9));
        assert_eq!(stats.reset_events(Some(b"COMMAND")), 1);

        for s in 0..1000 {
            stats.record_event("command", 1, s);
        }
        assert_eq!(stats.events()["command"].samples.len(), LATENCY_SAMPLES_MAX);
    }
}
