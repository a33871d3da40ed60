//! Limits the rate of large transfers that compete with client writes: snapshots, full backups, and
//! the log that a lagging follower needs.
//!
//! A rate rises for as long as the transfer uses it and replication does not slow down, so disk and
//! network set the limit.
//!
//! Invariant: every transfer completes under any load.

use crate::limits;
use parking_lot::Mutex;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How often the rate is set anew.
const RATE_UPDATE_INTERVAL: Duration = Duration::from_millis(100);
/// What is not sent in this time, since the disk was slow to read, is not made up for.
const CREDIT: Duration = Duration::from_millis(10);
/// Followers that take so many times as long as usual are held up.
const SLOWDOWN_FACTOR: f64 = 1.5;
/// Nor is a difference of less than this worth waiting for, seconds.
const SLOWDOWN_MIN_SECONDS: f64 = 0.000_5;
/// The factors by which a rate rises at each update: up to its usual value, and beyond that while
/// clients write.
const RECOVERY_FACTOR: f64 = 1.25;
const PROBE_FACTOR: f64 = 1.05;
/// So many entries between two looks at the log are clients'; an idle leader writes two marks a second.
const BUSY_ENTRIES: u64 = 2;
/// A follower that lacks fewer committed entries is merely the slower of two.
const CATCH_UP_LAG_MIN: u64 = 64;
/// A transfer to a member may always be this many times as fast as the log grows. The log that
/// accumulates meanwhile then stays smaller than the transfer, and within its cap.
const LOG_RATE_FACTOR: f64 = 2.0;

/// Whether clients write, and how long followers take to answer their entries.
#[derive(Default)]
pub struct Load(Mutex<Seen>);

#[derive(Default)]
struct Seen {
    /// Averages over some ten answers, and over some thousands while no snapshot was sent; seconds.
    now: f64,
    usual: f64,
    answered: Option<Instant>,
    /// Snapshots that are being sent.
    sending: u32,
    /// Where the log ended at the last look, and whether clients had written since the one before.
    last_index: u64,
    is_busy: bool,
    /// The bytes written to the log at the last report, and the bytes per second before it.
    written: Option<(u64, Instant)>,
    log_rate: f64,
}

impl Load {
    /// A follower answered at `now` what was sent at `sent`.
    pub fn note_answer(&self, sent: Instant, now: Instant) {
        let took = now.duration_since(sent).as_secs_f64();
        let mut seen = self.0.lock();
        if seen.answered.replace(now).is_none() {
            (seen.now, seen.usual) = (took, took);
        }
        seen.now += (took - seen.now) / 16.0;
        if seen.sending == 0 {
            seen.usual += (took - seen.usual) / 4096.0;
        }
    }

    /// Records the total bytes that this node has written to its log by `now`.
    pub(crate) fn note_written(&self, bytes: u64, now: Instant) {
        let mut seen = self.0.lock();
        if let Some((before, at)) = seen.written.replace((bytes, now)) {
            let elapsed = now.duration_since(at).max(RATE_UPDATE_INTERVAL);
            seen.log_rate = bytes.saturating_sub(before) as f64 / elapsed.as_secs_f64();
        }
    }

    /// This node's log ends there. To be told some ten times a second.
    pub fn note_log(&self, last_index: u64) {
        let mut seen = self.0.lock();
        seen.is_busy = last_index.saturating_sub(seen.last_index) >= BUSY_ENTRIES;
        seen.last_index = last_index;
    }
}

/// The pace of one transfer.
pub struct Throttle {
    load: Arc<Load>,
    /// Bytes per second: now, and the usual rate while clients write.
    rate: f64,
    busy_rate: f64,
    /// Whether it tries to exceed `busy_rate`, because the group is a member short meanwhile.
    is_urgent: bool,
    /// When the bytes sent so far are due.
    due: Instant,
    /// When the rate was updated, whether clients were writing then, and the bytes sent since.
    set: Instant,
    was_busy: bool,
    sent: usize,
}

impl Throttle {
    /// For a snapshot that another node needs.
    pub fn of_snapshot(load: Arc<Load>) -> Throttle {
        Throttle::new(load, limits::SNAPSHOT_RATE_BUSY, true)
    }

    /// For the log that a lagging follower needs.
    pub fn of_catch_up(load: Arc<Load>) -> Throttle {
        Throttle::new(load, limits::CATCH_UP_RATE, true)
    }

    /// For a full backup of `bytes`. Only the next archiving of the log waits for it.
    pub fn of_base(load: Arc<Load>, bytes: u64) -> Throttle {
        let in_time = bytes as f64 / limits::BASE_TIME.as_secs_f64();
        Throttle::new(load, in_time.max(limits::SNAPSHOT_RATE_MIN), false)
    }

    fn new(load: Arc<Load>, busy_rate: f64, is_urgent: bool) -> Throttle {
        let now = Instant::now();
        let was_busy = {
            let mut seen = load.0.lock();
            seen.sending += 1;
            seen.is_busy
        };
        Throttle {
            load,
            rate: if was_busy {
                busy_rate
            } else {
                limits::SNAPSHOT_RATE_MAX
            },
            busy_rate,
            is_urgent,
            due: now,
            set: now,
            was_busy,
            sent: 0,
        }
    }

    /// How long to wait at `now`, after sending `bytes`.
    pub fn pause(&mut self, bytes: usize, now: Instant) -> Duration {
        if now.duration_since(self.set) >= RATE_UPDATE_INTERVAL {
            self.rate = self.next_rate(now);
            (self.set, self.sent) = (now, 0);
        }
        self.sent += bytes;
        let behind = now.checked_sub(CREDIT).unwrap_or(now);
        self.due = self.due.max(behind) + Duration::from_secs_f64(bytes as f64 / self.rate);
        self.due.saturating_duration_since(now)
    }

    fn next_rate(&mut self, now: Instant) -> f64 {
        // Rising from the achieved rate keeps the limit close enough that halving it has an effect.
        let achieved = self.sent as f64 / now.duration_since(self.set).as_secs_f64();
        let seen = self.load.0.lock();
        let was_busy = std::mem::replace(&mut self.was_busy, seen.is_busy);
        if !seen.is_busy {
            return (achieved * RECOVERY_FACTOR).max(limits::SNAPSHOT_RATE_MAX);
        }
        let is_recent = |at| now.duration_since(at) < 2 * RATE_UPDATE_INTERVAL;
        let has_feedback = seen.answered.is_some_and(is_recent);
        let are_slow =
            has_feedback && seen.now > seen.usual * SLOWDOWN_FACTOR + SLOWDOWN_MIN_SECONDS;
        let mut most = self.busy_rate;
        if self.is_urgent && has_feedback && was_busy {
            most = most.max(achieved * PROBE_FACTOR);
        }
        let factor = if are_slow { 0.5 } else { RECOVERY_FACTOR };
        let rate = (self.rate * factor).clamp(limits::SNAPSHOT_RATE_MIN, most);

        if self.is_urgent {
            rate.max(seen.log_rate * LOG_RATE_FACTOR)
        } else {
            rate
        }
    }
}

impl Drop for Throttle {
    fn drop(&mut self) {
        self.load.0.lock().sending -= 1;
    }
}

/// Whether a follower that lacks much of the log may take its time. All at once would take its cores and disk, and its leader's, for
/// seconds.
#[derive(Default)]
pub struct CatchUp {
    /// What was committed, and the last entry that it was sent, when it was found far behind.
    began: Option<(u64, u64)>,
    /// What was committed at the request before.
    committed: u64,
}

impl CatchUp {
    /// Whether the follower was far behind at the last request with entries.
    pub fn is_behind(&self) -> bool {
        self.began.is_some()
    }

    /// Whether a request that ends with the entry `last` may be throttled: while entries are committed without this
    /// follower, and it gets two for each of them. Where none is, nobody writes, or the others wait for this one.
    pub fn has_time(&mut self, last: u64, committed: u64) -> bool {
        let before = std::mem::replace(&mut self.committed, committed);
        if committed < last.saturating_add(CATCH_UP_LAG_MIN) {
            self.began = None;
            return false;
        }
        let (committed_then, last_then) = *self.began.get_or_insert((committed, last));
        let gains = last.saturating_sub(last_then) / 2 >= committed.saturating_sub(committed_then);
        committed > before && gains
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const MIB: usize = 1 << 20;

    /// How many seconds `mib` take where so many entries come between two parts, and followers answer them after `ms`.
    fn sent(mut pace: Throttle, mib: usize, (entries, ms): (u64, u32)) -> f64 {
        let load = pace.load.clone();
        let began = pace.due;
        let mut now = began;
        for _ in 0..mib * 4 {
            for _ in 0..entries {
                load.note_answer(now, now + MS * ms);
            }
            let last = load.0.lock().last_index;
            load.note_log(last + entries);
            now += pace.pause(MIB / 4, now);
        }
        now.duration_since(began).as_secs_f64()
    }

    /// Followers usually answer after 2 ms.
    fn usual() -> Arc<Load> {
        let load = Arc::new(Load::default());
        let now = Instant::now();
        load.note_answer(now, now + 2 * MS);
        load.note_log(100);
        load
    }

    #[test]
    fn a_snapshot_takes_what_entries_leave() {
        let load = usual();
        let pace = || Throttle::of_snapshot(load.clone());
        let busy = sent(pace(), 320, (20, 2));
        assert!((3.0..4.5).contains(&busy), "{busy} s, rising from 32 MiB/s");
        let slow = sent(pace(), 64, (20, 9));
        assert!((6.5..8.5).contains(&slow), "{slow} s at 8 MiB/s");
        let after = sent(pace(), 320, (20, 2));
        assert!(after < 4.5, "what was slow is not usual: {after} s");
        let idle = sent(pace(), 640, (0, 0));
        assert!((1.0..2.0).contains(&idle), "{idle} s, rising from 64 MiB/s");
    }

    #[test]
    fn a_snapshot_outruns_the_log_even_if_replication_slows_down() {
        let load = usual();
        let now = Instant::now();
        load.note_written(0, now);
        load.note_written(50 << 20, now + 1000 * MS);

        let seconds = sent(Throttle::of_snapshot(load), 1000, (20, 9));
        assert!((9.5..10.5).contains(&seconds), "{seconds} s at 100 MiB/s");
    }

    #[test]
    fn catching_up_speeds_up_until_replication_slows_down() {
        let free = sent(Throttle::of_catch_up(usual()), 1200, (20, 2));
        assert!(free < 10.0, "{free} s; a fixed 12 MiB/s would take 100");
        let slow = sent(Throttle::of_catch_up(usual()), 80, (20, 9));
        assert!((9.5..10.5).contains(&slow), "{slow} s at 8 MiB/s");
    }

    #[test]
    fn a_base_takes_its_time_while_clients_write_and_no_more_than_it_has() {
        let base = |mib: usize, entries| {
            let pace = Throttle::of_base(usual(), (mib * MIB) as u64);
            sent(pace, mib, (entries, 2))
        };
        let busy = base(80, 20);
        let idle = base(640, 0);
        let large = base(4800, 20);
        assert!((9.5..10.5).contains(&busy), "{busy} s at 8 MiB/s");
        assert!((1.0..2.0).contains(&idle), "{idle} s, rising from 64 MiB/s");
        assert!((235.0..245.0).contains(&large), "{large} s at 20 MiB/s");
    }

    /// Of a follower that lacks 10,000 entries and gets 100 a request, where so many are committed during one that takes its time and
    /// during one that does not: how many of each it needs.
    fn caught_up((slowly, quickly): (u64, u64)) -> (u32, u32) {
        let mut catch_up = CatchUp::default();
        let mut last = 0;
        let mut committed = 10_000;
        let mut requests = (0, 0);
        while last < committed {
            assert!(requests.0 + requests.1 < 1000, "it never catches up");
            last += 100;
            if catch_up.has_time(last, committed) {
                (requests.0, committed) = (requests.0 + 1, committed + slowly)
            } else {
                (requests.1, committed) = (requests.1 + 1, committed + quickly)
            }
        }
        requests
    }

    #[test]
    fn a_follower_has_time_while_it_gains_on_the_others_and_they_do_not_wait() {
        let (slowly, quickly) = caught_up((10, 1));
        assert!(slowly > 100 && quickly <= 2, "{slowly} and {quickly}");
        // More is written than its pace would make up for.
        let (slowly, quickly) = caught_up((400, 1));
        assert!(slowly + quickly <= 210, "{slowly} and {quickly}");
        // Nothing is committed without it.
        assert_eq!(caught_up((0, 0)), (1, 99));
    }
}
