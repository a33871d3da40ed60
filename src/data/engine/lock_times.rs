//! Records how long the engine's lock is held, by cause, for INFO and the metrics. Every client
//! that needs the lock meanwhile waits at least that long.
//!
//! Invariant: each hold is counted once, for the first cause that is named during it.

use std::time::Duration;

use crate::EngineState;

/// How long the lock is held, in total, before it is handed to a waiting thread. After an ordinary
/// unlock, a busy thread can take the lock again before the waiting one has woken up.
const HANDOVER_INTERVAL: Duration = Duration::from_micros(500);

/// The upper bounds of the buckets in [`Holds::buckets`].
pub const BOUNDS: [Duration; 5] = [
    Duration::from_micros(100),
    Duration::from_millis(1),
    Duration::from_millis(10),
    Duration::from_millis(100),
    Duration::from_secs(1),
];

/// Why the lock is held.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cause {
    /// A connection runs its requests, including the eviction and indexing that they cause.
    Commands,
    SlowScript,
    Propose,
    Apply,
    Expiry,
    Eviction,
    Defrag,
    Indexing,
    /// A slow query reads documents.
    Search,
    /// A tiered service moves values between memory and the store in the background.
    Tiering,
    /// Uncommitted writes are undone, or the data is replaced.
    RoleChange,
    /// A connection runs reads. Unlike all others, these holds overlap each other.
    SharedReads,
    Other,
}

/// The name of each [`Cause`], in the order of their declaration.
const NAMES: [&str; Cause::Other as usize + 1] = [
    "commands",
    "slow_script",
    "propose",
    "apply",
    "expiry",
    "eviction",
    "defrag",
    "indexing",
    "search",
    "tiering",
    "role_change",
    "shared_reads",
    "other",
];

impl Cause {
    /// Whether this is one slice of longer work, whose next slice would take the lock again before
    /// a waiting thread has woken up.
    fn is_sliced(self) -> bool {
        matches!(
            self,
            Cause::Expiry
                | Cause::Eviction
                | Cause::Defrag
                | Cause::Indexing
                | Cause::Search
                | Cause::Tiering
        )
    }
}

/// The holds that had one cause.
#[derive(Debug, Clone, Copy, Default)]
pub struct Holds {
    pub total: Duration,
    pub longest: Duration,
    /// The number of holds in each bucket, not cumulative. The last has those above all [`BOUNDS`].
    pub buckets: [u64; BOUNDS.len() + 1],
}

impl Holds {
    pub fn count(&self) -> u64 {
        self.buckets.iter().sum()
    }

    #[inline]
    pub(crate) fn record(&mut self, held: Duration) {
        self.total += held;
        self.longest = self.longest.max(held);
        self.buckets[BOUNDS.iter().take_while(|bound| held > **bound).count()] += 1;
    }
}

#[derive(Default)]
pub(crate) struct LockTimes {
    /// The cause of the current hold, once it has been named.
    current: Option<Cause>,
    by_cause: [Holds; NAMES.len()],
    held_since_handover: Duration,
}

impl LockTimes {
    /// Counts the hold that is ending, and returns whether a waiting thread must get the lock next.
    #[inline]
    pub(crate) fn record(&mut self, held: Duration) -> bool {
        let cause = self.current.take().unwrap_or(Cause::Other);
        self.by_cause[cause as usize].record(held);

        self.held_since_handover += held;
        let hands_over = cause.is_sliced() || self.held_since_handover >= HANDOVER_INTERVAL;
        if hands_over {
            self.held_since_handover = Duration::ZERO;
        }
        hands_over
    }

    pub(crate) fn add_shared(&mut self, shared: &Holds) {
        let holds = &mut self.by_cause[Cause::SharedReads as usize];
        holds.total += shared.total;
        holds.longest = holds.longest.max(shared.longest);
        for (count, added) in holds.buckets.iter_mut().zip(shared.buckets) {
            *count += added;
        }
    }

    pub(crate) fn reset(&mut self) {
        self.by_cause = Default::default();
    }
}

/// Names the cause of the current hold, unless it already has one.
#[inline]
pub fn attribute(state: &mut EngineState, cause: Cause) {
    state.lock_times.current.get_or_insert(cause);
}

/// Returns each cause's name and its holds since the start or CONFIG RESETSTAT.
pub fn by_cause(state: &EngineState) -> Vec<(&'static str, Holds)> {
    NAMES.into_iter().zip(state.lock_times.by_cause).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::acl::Users;

    #[test]
    fn the_lock_is_handed_over_after_a_slice_and_at_intervals() {
        let mut times = LockTimes::default();
        let handovers = [(); 4].map(|()| times.record(HANDOVER_INTERVAL / 2));
        assert_eq!(handovers, [false, true, false, true]);

        times.current = Some(Cause::Expiry);
        assert!(times.record(Duration::ZERO));
    }

    #[test]
    fn a_hold_counts_for_its_first_cause() {
        let mut state = crate::state::placeholder(Users::default());
        for micros in [100, 101, 2_000_000] {
            attribute(&mut state, Cause::Apply);
            attribute(&mut state, Cause::RoleChange);
            state.lock_times.record(Duration::from_micros(micros));
        }
        state.lock_times.record(Duration::ZERO);

        let used = by_cause(&state).into_iter().filter(|(_, h)| h.count() > 0);
        let [("apply", apply), ("other", other)] = used.collect::<Vec<_>>()[..] else {
            panic!("{:?}", by_cause(&state));
        };
        assert_eq!(apply.buckets, [1, 1, 0, 0, 0, 1]);
        assert_eq!(apply.longest, Duration::from_secs(2));
        assert_eq!(apply.total, Duration::from_micros(2_000_201));
        assert_eq!(other.count(), 1);
    }
}
