//! The progress of a large transfer, such as a backup, and the gRPC headers that describe one.
//!
//! Invariant: the description of a transfer changes only when the transfer advances, so whoever
//! polls it can tell that the transfer has stalled.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The size of the files that a node is about to send, in bytes.
pub const BYTES_HEADER: &str = "pontoon-bytes";
/// The size of the sender's data, and the most that it could hold (0 = unlimited), in bytes.
pub const DATA_BYTES_HEADER: &str = "pontoon-data-bytes";
pub const DATA_LIMIT_HEADER: &str = "pontoon-data-limit";
/// Followed by a node's ID, describes the snapshot that the primary is sending to that node.
pub const SNAPSHOT_HEADER_PREFIX: &str = "pontoon-snapshot-";

/// The time left is not estimated from a shorter run.
const ESTIMATE_DELAY: Duration = Duration::from_secs(1);

/// Counts the bytes of a transfer, and estimates the time left from its average rate.
#[derive(Debug, Default)]
pub struct Meter(Mutex<Option<State>>);

#[derive(Debug)]
struct State {
    verb: &'static str,
    done: u64,
    total: u64,
    started: Instant,
    /// The time from the start to the last advance.
    elapsed: Duration,
}

impl Meter {
    /// Starts a transfer of `total` bytes. `verb` says what happens to them, such as "read".
    pub fn start(&self, total: u64, verb: &'static str) {
        *self.0.lock() = (total > 0).then(|| State {
            verb,
            done: 0,
            total,
            started: Instant::now(),
            elapsed: Duration::ZERO,
        });
    }

    pub fn advance(&self, bytes: u64) {
        if let Some(state) = self.0.lock().as_mut() {
            state.done = state.total.min(state.done + bytes);
            state.elapsed = state.started.elapsed();
        }
    }

    /// Returns a text such as `about 40 s left; 100 of 900 MiB read`, which is empty before the
    /// start. Older consoles recognize it by its last two words.
    pub fn describe(&self) -> String {
        self.0
            .lock()
            .as_ref()
            .map(State::describe)
            .unwrap_or_default()
    }
}

impl State {
    fn describe(&self) -> String {
        let count = format!(
            "{} of {} MiB {}",
            self.done >> 20,
            self.total >> 20,
            self.verb
        );
        if self.elapsed < ESTIMATE_DELAY || !(1..self.total).contains(&self.done) {
            return count;
        }

        let share_left = (self.total - self.done) as f64 / self.done as f64;
        let left = match (self.elapsed.as_secs_f64() * share_left).ceil() as u64 {
            seconds @ ..120 => format!("{seconds} s"),
            seconds @ ..7200 => format!("{} min", seconds.div_ceil(60)),
            seconds => format!("{:.1} h", seconds as f64 / 3600.0),
        };
        format!("about {left} left; {count}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_left_follows_the_average_rate() {
        let describe = |done_mib: u64, seconds| {
            let state = State {
                verb: "read",
                done: done_mib << 20,
                total: 900 << 20,
                started: Instant::now(),
                elapsed: Duration::from_secs(seconds),
            };
            state.describe()
        };

        assert_eq!(describe(100, 0), "100 of 900 MiB read");
        assert_eq!(describe(0, 5), "0 of 900 MiB read");
        assert_eq!(describe(100, 5), "about 40 s left; 100 of 900 MiB read");
        assert_eq!(describe(100, 60), "about 8 min left; 100 of 900 MiB read");
        assert_eq!(describe(100, 3600), "about 8.0 h left; 100 of 900 MiB read");
        assert_eq!(describe(900, 5), "900 of 900 MiB read");
    }

    #[test]
    fn nothing_is_counted_before_the_start_or_beyond_the_total() {
        let meter = Meter::default();
        meter.advance(1 << 20);
        assert_eq!(meter.describe(), "");

        meter.start(2 << 20, "sent");
        meter.advance(3 << 20);
        assert_eq!(meter.describe(), "2 of 2 MiB sent");
    }
}
