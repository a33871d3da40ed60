//! Runs blocking work without stalling asynchronous tasks.
//!
//! On a multi-threaded Tokio runtime, as in a real node, the work runs on a separate thread. On a
//! single-threaded runtime, as in the simulation tests, it runs inline and takes no simulated time.

use std::cell::Cell;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::JoinError;

/// The nice value of threads whose work is not urgent.
pub const NICENESS: i32 = 10;

/// Minimum and maximum length of a turn, which is the time that background work runs before it
/// yields the CPU again.
const TURN_MIN: Duration = Duration::from_micros(150);
const TURN_MAX: Duration = Duration::from_millis(10);
/// After a yield, background work runs for the duration of that yield divided by this ratio,
/// clamped to `TURN_MIN` and `TURN_MAX`.
const YIELD_RATIO: u32 = 4;
/// Number of calls of [`step`] between two readings of the clock.
const STEPS_PER_CLOCK_READ: u32 = 32;

/// Permanently lowers the priority of this thread, and of the threads that it starts later.
pub fn lower_priority(niceness: i32) {
    // Ignore a failure: the thread keeps its priority, which only costs clients some latency.
    let _ = rustix::process::nice(niceness);
}

/// Yields the CPU periodically. Long background work calls this after each small step, such as one
/// row.
///
/// A low priority is not enough, because it only reduces a thread's share of the CPU. Once the
/// thread runs, it keeps the core for a time slice of several milliseconds (Linux's
/// `sched-eevdf.rst`). A client's write wakes ten threads in sequence, and each of them could have
/// to wait that long.
pub fn step() {
    thread_local!(static COUNT: Cell<u32> = const { Cell::new(0) });
    let count = COUNT.get().wrapping_add(1);
    COUNT.set(count);
    if count.is_multiple_of(STEPS_PER_CLOCK_READ) {
        maybe_yield();
    }
}

/// Yields the CPU if this thread has run long enough since its last yield. Unlike [`step`], it
/// reads the clock at every call, so use it for steps of tens of microseconds or more.
pub fn maybe_yield() {
    thread_local!(static TURN_END: Cell<Instant> = Cell::new(Instant::now() + TURN_MIN));
    let yielded = Instant::now();
    if yielded >= TURN_END.get() {
        #[expect(
            clippy::disallowed_methods,
            reason = "this thread has work to do, and is not spinning on an event"
        )]
        std::thread::yield_now();
        let resumed = Instant::now();
        TURN_END.set(resumed + turn_after(resumed - yielded));
    }
}

/// Returns how long to run after a yield that lasted for `waited`. A competing CPU-bound thread
/// takes whole time slices at every yield, so a fixed run time would leave the store's background
/// work only 2% of a core.
fn turn_after(waited: Duration) -> Duration {
    (waited / YIELD_RATIO).clamp(TURN_MIN, TURN_MAX)
}

/// Returns the duration of one disk operation in the simulation, where the log and the store run as
/// tasks instead of threads.
pub type SimulatedLatency = Arc<dyn Fn() -> Duration + Send + Sync>;

/// Whether the current Tokio runtime is single-threaded, as it is in the simulation tests.
pub fn one_thread() -> bool {
    Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread
}

/// Runs `f` on the blocking thread pool, and returns its result. `f` must not wait for another
/// task, because it runs inline in the simulation.
///
/// # Errors
/// Fails if `f` panics.
pub async fn blocking<T: Send + 'static>(
    f: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    if one_thread() {
        return Ok(f());
    }
    tokio::task::spawn_blocking(f).await
}

/// Like [`blocking`], but on a new low-priority thread, for long work that is not urgent.
///
/// # Errors
/// Fails if `f` panics or the thread cannot be started.
pub async fn lower<T: Send + 'static>(f: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    if one_thread() {
        return Ok(f());
    }

    let (done, result) = tokio::sync::oneshot::channel();
    std::thread::Builder::new()
        .name("lower".into())
        .spawn(move || {
            lower_priority(NICENESS);
            let _ = done.send(f());
        })?;
    result
        .await
        .map_err(|_| io::Error::other("the work panicked"))
}

/// Runs the blocking function `f` on this thread. A multi-threaded runtime first moves the thread's
/// other tasks elsewhere.
pub fn in_place<T>(f: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|handle| handle.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(f),
        _ => f(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_yield_is_followed_by_a_longer_turn() {
        for waited in [1, 3, 12, 40].map(Duration::from_millis) {
            let turn = turn_after(waited);
            assert!(5 * turn >= turn + waited, "{turn:?} after {waited:?}");
        }
    }

    #[test]
    fn turns_stay_short_beside_requests_and_after_a_suspension() {
        assert_eq!(turn_after(Duration::from_micros(300)), TURN_MIN);
        assert_eq!(turn_after(Duration::from_secs(60)), TURN_MAX);
    }
}
