//! Divides long work under the engine's lock into slices, and shares the lock between that work and
//! clients.
//!
//! Invariants:
//! - All slices in one hold of the lock share a deadline, so a pipeline does not multiply it.
//! - A slice makes at least one step, even if its thread is preempted until after the deadline.
//! - A slice also ends after a number of steps. That is the only limit in unit tests, which set no
//!   time limit, and in the simulation, where time stands still while code runs.

use std::time::{Duration, Instant};

use pontoon_common::background;

use crate::EngineState;

/// The usual length of a slice, and the most to which it is extended.
pub const LENGTH: Duration = Duration::from_micros(250);
pub const LENGTH_MAX: Duration = Duration::from_millis(2);
/// While both want the lock, clients get it this many times as long as a background job.
const CLIENT_RATIO: u32 = 3;

/// The time limit of the current hold of the lock.
#[derive(Default)]
pub(crate) struct Slices {
    length: Option<Duration>,
    extended_length: Duration,
    /// Set by the hold's first slice.
    deadline: Option<Instant>,
    /// The number of holds that have ended.
    holds: u64,
}

impl Slices {
    /// Gives the next slice of this hold a deadline of its own.
    pub(crate) fn renew(&mut self) {
        self.deadline = None;
    }

    /// Returns the end of a slice of the usual length, unless slices have no time limit.
    #[inline]
    pub(crate) fn usual_deadline(&self, start: Instant) -> Option<Instant> {
        self.length.map(|length| start + length)
    }

    /// Counts the holds of reads that have shared the lock.
    pub(crate) fn count_shared(&mut self, holds: u64) {
        self.holds += holds;
    }

    #[inline]
    pub(crate) fn end_hold(&mut self) {
        self.deadline = None;
        self.extended_length = Duration::ZERO;
        self.holds += 1;
    }
}

/// Limits all later slices to `length`.
pub fn limit_time(state: &mut EngineState, length: Duration) {
    state.slices.length = Some(length);
}

/// Lets the slices of this hold take `length`. Call it before the first of them starts.
pub fn extend(state: &mut EngineState, length: Duration) {
    state.slices.extended_length = length;
}

/// What remains of one slice.
pub struct Slice {
    deadline: Option<Instant>,
    steps_left: usize,
}

impl Slice {
    pub fn start(state: &mut EngineState, steps_max: usize) -> Slice {
        let slices = &mut state.slices;
        if slices.deadline.is_none()
            && let Some(length) = slices.length
        {
            slices.deadline = Some(Instant::now() + length.max(slices.extended_length));
        }

        Slice {
            deadline: slices.deadline,
            steps_left: steps_max,
        }
    }

    /// Counts steps that have been made, and returns whether there is room for another.
    #[inline]
    pub fn spend(&mut self, steps: usize) -> bool {
        self.steps_left = self.steps_left.saturating_sub(steps);
        self.steps_left > 0 && self.deadline.is_none_or(|end| Instant::now() < end)
    }
}

/// Spaces the slices of one job. On a busy machine, it can take milliseconds to get the CPU and the
/// lock back. The next slice is then longer, so that the job keeps its share of the time.
#[derive(Default)]
pub struct Pacer {
    waiting_since: Option<Instant>,
    /// The count of holds at which nobody else has had the lock since the job's last slice.
    expected_holds: u64,
    is_contended: bool,
}

impl Pacer {
    /// Call this after taking the lock. Extends the hold's slices to the time that the wait has
    /// earned, and returns that time.
    pub fn resume(&mut self, state: &mut EngineState) -> Duration {
        self.is_contended = state.slices.holds != self.expected_holds;
        self.expected_holds = state.slices.holds + 1;

        let waited = self.waiting_since.take().map(|since| since.elapsed());
        let earned = (waited.unwrap_or_default() / CLIENT_RATIO).min(LENGTH_MAX);
        extend(state, earned);
        earned
    }

    /// Lets the thread's other tasks run between two slices.
    pub async fn yield_task(&mut self) {
        self.waiting_since = Some(Instant::now());
        tokio::task::yield_now().await;
    }

    /// Separates two slices of the usual `length` on a thread of their own. The thread sleeps only
    /// while others use the lock, who would otherwise get a single hold after each slice.
    pub(crate) fn yield_thread(&mut self, length: Duration) {
        if self.is_contended {
            self.waiting_since = Some(Instant::now());
            std::thread::sleep(length * CLIENT_RATIO);
        } else {
            background::maybe_yield();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::acl::Users;
    use crate::state::placeholder;

    const HOUR: Duration = Duration::from_secs(3600);

    fn count_steps(state: &mut EngineState) -> usize {
        let mut slice = Slice::start(state, 10);
        1 + (0..100).take_while(|_| slice.spend(1)).count()
    }

    #[test]
    fn the_slices_of_a_hold_share_a_deadline() {
        let state = &mut placeholder(Users::default());
        assert_eq!(count_steps(state), 10);

        limit_time(state, Duration::ZERO);
        assert_eq!(count_steps(state), 1);
        limit_time(state, HOUR);
        assert_eq!(count_steps(state), 1);

        state.slices.end_hold();
        assert_eq!(count_steps(state), 10);
    }

    #[test]
    fn a_long_wait_extends_one_slice() {
        let state = &mut placeholder(Users::default());
        let mut pacer = Pacer {
            waiting_since: Some(Instant::now() - 10 * LENGTH_MAX),
            ..Pacer::default()
        };

        assert_eq!(pacer.resume(state), LENGTH_MAX);
        assert_eq!(pacer.resume(state), Duration::ZERO);
    }

    #[test]
    fn a_job_notices_the_holds_of_others() {
        let state = &mut placeholder(Users::default());
        let mut pacer = Pacer::default();
        for others in [0, 1, 0, 5] {
            (0..others).for_each(|_| state.slices.end_hold());
            pacer.resume(state);
            state.slices.end_hold();
            assert_eq!(pacer.is_contended, others > 0);
        }
    }
}
