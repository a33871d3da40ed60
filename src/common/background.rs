//! Runs blocking work without stalling asynchronous tasks.
//!
//! A node's runtime has dedicated threads for it. The simulation has one thread, and its time
//! stands still during the work, so there the work runs inline. The kind of runtime decides which
//! applies.

use std::cell::Cell;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::JoinError;

/// How much lower than others' threads rank that do what is not urgent.
pub const NICENESS: i32 = 10;

/// For how long work that is not urgent keeps a core before it asks who else wants it.
const TURN: Duration = Duration::from_micros(150);
/// Steps of such work between two looks at the clock.
const STEPS: u32 = 32;

/// This thread ranks lower by so much from now on, and those that it begins. It cannot be taken back.
pub fn lower_priority(niceness: i32) {
    // Without it all works, less politely.
    let _ = rustix::process::nice(niceness);
}

/// To be called with each small step, a row say, of long work that is not urgent.
///
/// A lower rank is a smaller share of the time, and no more: whoever has a core keeps it for its slice, some milliseconds (Linux's
/// `sched-eevdf.rst`). A write wakes ten threads one after the other, and each of them may have to wait for that.
pub fn step() {
    thread_local!(static COUNT: Cell<u32> = const { Cell::new(0) });
    let count = COUNT.get().wrapping_add(1);
    COUNT.set(count);
    if count.is_multiple_of(STEPS) {
        maybe_yield();
    }
}

/// The same after a step of some tens of microseconds or more.
pub fn maybe_yield() {
    thread_local!(static SINCE: Cell<Instant> = Cell::new(Instant::now()));
    if SINCE.get().elapsed() >= TURN {
        #[expect(
            clippy::disallowed_methods,
            reason = "it has work, and waits for nothing"
        )]
        std::thread::yield_now();
        SINCE.set(Instant::now());
    }
}

/// Where there are no threads: what log and store do on theirs is done by tasks, and this says how long each turn
/// takes on the simulated disk.
pub type SimulatedLatency = Arc<dyn Fn() -> Duration + Send + Sync>;

/// Whether the runtime that this is called in has one thread for everything.
pub fn one_thread() -> bool {
    Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread
}

/// Runs `f` where it may block, and returns what it returned. `f` must not wait for another task.
///
/// # Errors
/// It panicked.
pub async fn blocking<T: Send + 'static>(
    f: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    if one_thread() {
        return Ok(f());
    }
    tokio::task::spawn_blocking(f).await
}

/// The same for what takes long and nobody waits for: on a thread of its own, which yields where others want a core.
///
/// # Errors
/// It panicked, or no thread could be made.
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

/// Runs `f`, which may block, on this thread, whose other tasks, if it has any, go elsewhere if they can.
pub fn in_place<T>(f: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|handle| handle.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(f),
        _ => f(),
    }
}
