//! The kernel memory of this process's connections: bytes that were written to a socket but not
//! delivered, or received but not read. Cgroup v2 counts it like the process's own memory.
//!
//! Measuring takes a system call per socket, so a background thread does it: the [`Watcher`].
//! Connections only add up what they write, and wake the watcher when the sum could matter.
//!
//! Invariant: while there is a watcher, connections write at most about half of the free memory to
//! their sockets between two measurements.

use std::cell::Cell;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::task::Waker;
use std::thread::{self, Thread};
use std::time::Duration;

use parking_lot::Mutex;

use super::{STEP, pressure};

/// Bytes that all sockets together may hold without reducing the memory budget. They come out of
/// the budget's margin, like other small and short-lived allocations.
pub const ALLOWANCE: usize = pressure::CRITICAL;
/// A thread adds what it has written to `UNMEASURED` in steps of this many bytes.
const REPORT_STEP: usize = STEP / 4;
/// Less free memory than this counts as this much, so that a node at its limit can still reply.
const HEADROOM_FLOOR: usize = 2 * STEP;

/// The bytes in all sockets at the last measurement.
static QUEUED: AtomicUsize = AtomicUsize::new(0);
/// The bytes that were written to sockets since then.
static UNMEASURED: AtomicUsize = AtomicUsize::new(0);
static WATCHER: Mutex<Option<Thread>> = Mutex::new(None);

static HELD: AtomicBool = AtomicBool::new(false);
static HELD_TASKS: Mutex<Vec<Waker>> = Mutex::new(Vec::new());

thread_local! {
    static UNREPORTED: Cell<usize> = const { Cell::new(0) };
}

/// Returns the bytes in all sockets at the last measurement.
pub fn queued() -> usize {
    QUEUED.load(Relaxed)
}

/// Records that `bytes` were written to a socket.
#[inline]
pub fn note_written(bytes: usize) {
    UNREPORTED.set(UNREPORTED.get() + bytes);
    if UNREPORTED.get() >= REPORT_STEP {
        UNMEASURED.fetch_add(UNREPORTED.take(), Relaxed);
        check_unmeasured();
    }
}

/// Wakes the watcher if a measurement is due, and stops writes if it is overdue. A watcher that
/// keeps up therefore never delays a reply.
#[cold]
pub(super) fn check_unmeasured() {
    if is_unmeasured_above_share(8)
        && let Some(watcher) = &*WATCHER.lock()
    {
        HELD.fetch_or(is_unmeasured_above_share(2), Relaxed);
        watcher.unpark();
    }
}

/// Whether the unmeasured bytes exceed the free memory divided by `divisor`.
fn is_unmeasured_above_share(divisor: usize) -> bool {
    UNMEASURED.load(Relaxed) > pressure::headroom().max(HEADROOM_FLOOR) / divisor
}

/// Returns whether writes to sockets must wait for a measurement. If so, `waker` is woken after it.
#[inline]
pub fn holds_writes(waker: &Waker) -> bool {
    if !HELD.load(Relaxed) {
        return false;
    }

    let mut tasks = HELD_TASKS.lock();
    tasks.push(waker.clone());
    HELD.load(Relaxed)
}

fn release_writes() {
    let mut tasks = HELD_TASKS.lock();
    HELD.store(false, Relaxed);
    tasks.drain(..).for_each(Waker::wake);
}

/// The thread that measures the sockets. Once this is dropped, no write waits for it.
pub struct Watcher(());

impl Watcher {
    /// Makes the calling thread the watcher.
    pub fn register() -> Watcher {
        *WATCHER.lock() = Some(thread::current());
        Watcher(())
    }

    /// Lets the connections write again, and waits for up to `timeout`. Returns whether they have
    /// written enough to need a measurement.
    pub fn wait(&self, timeout: Duration) -> bool {
        release_writes();
        thread::park_timeout(timeout);
        is_unmeasured_above_share(8)
    }

    /// Records the bytes in all sockets, which `total` measures, and returns them.
    pub fn measure(&self, total: impl FnOnce() -> usize) -> usize {
        // What is written during the measurement may be missed by it, and so stays unmeasured.
        let covered = UNMEASURED.load(Relaxed);
        let bytes = total();
        QUEUED.store(bytes, Relaxed);
        UNMEASURED.fetch_sub(covered, Relaxed);
        bytes
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        *WATCHER.lock() = None;
        release_writes();
    }
}
