//! Memory pressure: tracks how close the process is to its memory limit, to bound the allocations
//! that are too small to check the budget.
//!
//! Connections report what they allocate with [`note_growth`], and memory is measured once per
//! `STEP` bytes. If fewer than [`CRITICAL`] bytes are left, all connections pause until the
//! server's memory guard, a background task, has freed memory. Polling alone is too slow: a
//! thousand clients can request a gigabyte between two polls.
//!
//! Invariant: the memory guard always resumes the connections, even if it could not free memory.

use std::cell::Cell;
use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::cgroup::Cgroup;
use super::{CGROUP_CEILING, IS_HOST_LIMIT, MARGIN, MIB, STEP, loan, machine, plan, sockets};

/// When fewer bytes than this are left below the process's memory limit, connections pause and the
/// server's memory guard frees memory.
pub const CRITICAL: usize = MARGIN / 2;
/// When fewer bytes than this are left below the cgroup's limit, writes that add data are delayed
/// or refused.
const EXHAUSTED_HEADROOM: usize = MARGIN / 4;
/// How long writes wait for eviction and the store to release memory before they are refused.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(10);
/// When at most this many bytes are left below the cgroup's limit, [`read_cgroups`] reads the usage
/// at every call, instead of once per `LOOKUP_INTERVAL`.
const NEAR_LIMIT_BYTES: usize = 256 * MIB;
/// How often the cgroups are looked up again: a process can be moved, and a limit changed.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(1);
/// How long [`make_room`] waits for the server's memory guard to free memory.
const ROOM_TIMEOUT: Duration = Duration::from_secs(1);

/// Resident bytes at the last measurement.
pub(super) static RESIDENT: AtomicUsize = AtomicUsize::new(0);
/// The process's resident bytes at the end of the last attempt to free memory (a [`Round`]).
static RESIDENT_AT_RESUME: AtomicUsize = AtomicUsize::new(0);
/// Bytes that [`make_room`] is waiting for.
static DEMAND: AtomicUsize = AtomicUsize::new(0);
static DATA_LIMIT: AtomicU64 = AtomicU64::new(u64::MAX);
static EXHAUSTED_SINCE: Mutex<Option<Instant>> = Mutex::new(None);
static SHARES_CGROUP: AtomicBool = AtomicBool::new(false);
/// The cgroups that limit this process, and when they were looked up.
static CGROUPS: Mutex<Option<(Instant, Vec<Cgroup>)>> = Mutex::new(None);

static PAUSED: AtomicBool = AtomicBool::new(false);
static PAUSED_TASKS: Mutex<Vec<Waker>> = Mutex::new(Vec::new());
static ALARM: Notify = Notify::const_new();

thread_local! {
    static UNMEASURED: Cell<usize> = const { Cell::new(0) };
}

/// Like [`read_cgroups_now`], but does nothing if the last result is recent and far from any limit.
pub fn read_cgroups() {
    let is_recent = |(at, _): &(Instant, _)| at.elapsed() < LOOKUP_INTERVAL;
    let is_known = CGROUPS.lock().as_ref().is_some_and(is_recent);
    if !is_known || cgroup_headroom() <= NEAR_LIMIT_BYTES {
        read_cgroups_now();
    }
}

/// Recomputes how much memory this process may use in its cgroups: a cgroup's limit minus the usage
/// of the kernel and of other processes. Reads several files. Returns the bytes of socket buffers
/// in the most restrictive cgroup, if that counts them.
pub fn read_cgroups_now() -> Option<usize> {
    let plan = plan()?;

    let mut known = CGROUPS.lock();
    known.take_if(|(at, _)| at.elapsed() >= LOOKUP_INTERVAL);
    let (_, cgroups) = known.get_or_insert_with(|| (Instant::now(), Cgroup::of_this_process()));

    let ceilings = cgroups.iter().map(|cgroup| {
        // Measure this process both before and after reading the cgroup's usage, so that memory
        // that it allocates or frees in between is not attributed to other processes.
        let before = plan.resident();
        let usage = cgroup.usage().unwrap_or_default();
        let own = plan.resident().max(before);

        let others = usage.total.saturating_sub(own);
        let own_sockets = usage.sockets.unwrap_or(0).min(sockets::queued());
        let is_shared = others.saturating_sub(own_sockets) > own;
        (
            cgroup.limit.saturating_sub(others),
            is_shared,
            usage.sockets,
        )
    });
    let (mut ceiling, mut is_shared, sockets) = ceilings.min().unwrap_or((usize::MAX, false, None));

    // The machine counts as one more cgroup.
    if IS_HOST_LIMIT.load(Relaxed)
        && let Some(available) = machine::available()
    {
        let own = plan.resident();
        if own.saturating_add(available) < ceiling {
            ceiling = own + available;
            is_shared = own < plan.ceiling / 2;
        }
    }

    CGROUP_CEILING.store(ceiling, Relaxed);
    SHARES_CGROUP.store(is_shared, Relaxed);
    sockets
}

/// Whether other processes use more memory than this one in the most restrictive cgroup.
pub fn shares_cgroup() -> bool {
    SHARES_CGROUP.load(Relaxed)
}

/// Returns how many more bytes this process could allocate, as of the last measurement, before its
/// cgroup reaches its limit and the kernel kills a process.
#[inline]
pub fn cgroup_headroom() -> usize {
    let ceiling = plan().map_or(usize::MAX, |_| CGROUP_CEILING.load(Relaxed));
    ceiling.saturating_sub(RESIDENT.load(Relaxed))
}

/// Returns how many more bytes this process could allocate, as of the last measurement, before it
/// reaches the plan's or the cgroup's limit.
pub fn headroom() -> usize {
    let ceiling = plan().map_or(usize::MAX, |plan| plan.ceiling());
    ceiling.saturating_sub(RESIDENT.load(Relaxed))
}

/// Whether so much memory was free at the last measurement that the next is not urgent.
pub fn is_far_from_limits() -> bool {
    headroom() > NEAR_LIMIT_BYTES
}

/// Whether fewer than `MARGIN` bytes are left below the process's memory limit.
pub fn is_low() -> bool {
    headroom() < MARGIN
}

/// Whether fewer than `EXHAUSTED_HEADROOM` bytes are left below the cgroup's limit, so that an OOM
/// kill is imminent.
#[inline]
pub fn is_exhausted() -> bool {
    cgroup_headroom() < EXHAUSTED_HEADROOM
}

/// Whether memory has been exhausted for less than `RECOVERY_TIMEOUT`, in which case a write should
/// wait instead of failing. The first call starts the timer.
pub fn may_recover() -> bool {
    EXHAUSTED_SINCE
        .lock()
        .get_or_insert_with(Instant::now)
        .elapsed()
        < RECOVERY_TIMEOUT
}

/// Returns the effective limit on the data size in bytes: `maxmemory`, unless the server's memory
/// guard has set a lower limit.
#[inline]
pub fn data_limit(maxmemory: u64) -> u64 {
    maxmemory.min(DATA_LIMIT.load(Relaxed))
}

pub fn set_data_limit(bytes: Option<u64>) {
    DATA_LIMIT.store(bytes.unwrap_or(u64::MAX), Relaxed);
}

/// Records that about `bytes` were allocated for a client without checking the memory budget. After
/// every `STEP` bytes on a thread, it measures memory and may pause all connections.
#[inline]
pub fn note_growth(bytes: usize) {
    UNMEASURED.set(UNMEASURED.get() + bytes);
    if UNMEASURED.get() >= STEP {
        measure();
    }
}

#[cold]
fn measure() {
    UNMEASURED.set(0);

    // Pause connections only if memory has grown since the last attempt to free some, so that a
    // node that stays near its limit is not slowed down.
    let has_grown =
        plan().is_some_and(|plan| plan.resident() > RESIDENT_AT_RESUME.load(Relaxed) + STEP);
    if has_grown && headroom() < CRITICAL {
        pause();
    }
    sockets::check_unmeasured();
}

fn pause() {
    PAUSED.store(true, Relaxed);
    ALARM.notify_one();
}

/// Asks the server's memory guard to free memory for an allocation of `bytes` that cannot be
/// refused. Waits for the store's [`loan`], then until the guard has tried or for `ROOM_TIMEOUT`.
pub async fn make_room(bytes: usize) {
    if plan().is_none_or(|plan| plan.resident() + bytes + CRITICAL <= plan.ceiling()) {
        return;
    }

    loan::recall_and_wait().await;
    DEMAND.store(bytes, Relaxed);
    let attempt = async {
        // Repeat until the memory guard has read `DEMAND`. A `Round` that was already running
        // resumes the connections without having seen it.
        while DEMAND.load(Relaxed) > 0 {
            pause();
            resumed().await;
        }
    };
    let _ = tokio::time::timeout(ROOM_TIMEOUT, attempt).await;
}

/// Returns whether connections are paused for lack of memory. If so, `waker` is woken when they
/// resume.
#[inline]
pub fn is_paused(waker: &Waker) -> bool {
    if !PAUSED.load(Relaxed) {
        return false;
    }

    let mut tasks = PAUSED_TASKS.lock();
    tasks.push(waker.clone());
    PAUSED.load(Relaxed)
}

/// Waits while connections are paused.
pub async fn resumed() {
    poll_fn(|cx| {
        if is_paused(cx.waker()) {
            Poll::Pending
        } else {
            Poll::Ready(())
        }
    })
    .await;
}

/// One attempt of the server's memory guard to free memory. Dropping it resumes the paused
/// connections.
pub struct Round {
    /// Whether connections were paused for lack of memory when this attempt started.
    pub urgent: bool,
    /// Number of bytes that a caller of [`make_room`] is waiting to allocate.
    pub demand: usize,
}

impl Round {
    /// Starts the next round as soon as connections are paused, or after `interval` at the latest.
    pub async fn next(interval: Duration) -> Round {
        let _ = tokio::time::timeout(interval, ALARM.notified()).await;
        Round {
            urgent: PAUSED.load(Relaxed),
            demand: DEMAND.swap(0, Relaxed),
        }
    }
}

impl Drop for Round {
    fn drop(&mut self) {
        RESIDENT_AT_RESUME.store(RESIDENT.load(Relaxed), Relaxed);
        if !is_exhausted() {
            *EXHAUSTED_SINCE.lock() = None;
        }

        // Resume the connections only if they were paused when this round started. A later pause is
        // handled by the next round, which starts immediately.
        if self.urgent {
            let mut tasks = PAUSED_TASKS.lock();
            PAUSED.store(false, Relaxed);
            tasks.drain(..).for_each(Waker::wake);
        }
    }
}
