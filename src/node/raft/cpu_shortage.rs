//! Detects that CPU time limits the node, from how long Raft's thread waits for a core.
//!
//! The kernel counts that time for each thread, also while a CPU limit throttles it. Where it does
//! not, as in the simulation, no shortage is reported.

use std::thread::ThreadId;
use std::time::{Duration, Instant};

use pontoon_common::background;

/// CPU is short if the thread waits for at least one part in this many of the time.
const WAITING_DIVISOR: u32 = 20;
/// How long a shortage counts after it was last seen. The larger batches that it causes hide it.
const SHORTAGE_DURATION: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(crate) struct CpuShortage {
    last: Option<Sample>,
    seen_at: Option<Instant>,
}

#[derive(Clone, Copy)]
struct Sample {
    thread: ThreadId,
    at: Instant,
    /// The total time for which the thread was ready but not running.
    waited: Duration,
}

impl Sample {
    fn take() -> Option<Sample> {
        let text = std::fs::read_to_string("/proc/thread-self/schedstat").ok()?;
        Some(Sample {
            thread: std::thread::current().id(),
            at: Instant::now(),
            waited: Duration::from_nanos(text.split(' ').nth(1)?.parse().ok()?),
        })
    }
}

impl CpuShortage {
    /// Samples the calling thread, and returns whether CPU has recently been short.
    pub(crate) fn check(&mut self) -> bool {
        !background::one_thread() && Sample::take().is_some_and(|sample| self.record(sample))
    }

    fn record(&mut self, now: Sample) -> bool {
        // The calling task can move to another thread.
        if let Some(last) = self.last.replace(now)
            && last.thread == now.thread
            && now.waited.saturating_sub(last.waited) > (now.at - last.at) / WAITING_DIVISOR
        {
            self.seen_at = Some(now.at);
        }
        self.seen_at
            .is_some_and(|seen| now.at - seen < SHORTAGE_DURATION)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shortage_starts_with_long_waits_and_outlasts_them() {
        let start = Instant::now();
        let mut shortage = CpuShortage::default();
        let mut is_short = |at_ms, waited_ms| {
            shortage.record(Sample {
                thread: std::thread::current().id(),
                at: start + Duration::from_millis(at_ms),
                waited: Duration::from_millis(waited_ms),
            })
        };

        assert!(!is_short(0, 500));
        assert!(!is_short(100, 501));
        assert!(is_short(200, 530));
        assert!(is_short(300, 530));
        assert!(!is_short(2300, 530));
    }
}
