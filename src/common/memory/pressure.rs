//! Memory pressure: how close the process is to its limit, for allocations too small to ask first.
//!
//! Connections report what they allocate with [`note_growth`], and memory is measured once per
//! `STEP` bytes. If it has grown into the last [`CRITICAL`] bytes, all connections pause until the
//! server's memory guard has made room. Polling alone is too slow: a thousand clients can ask for a
//! gigabyte between two polls.
//!
//! Invariant: the guard ends every pause, whether or not it could make room.

use std::cell::Cell;
use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::cgroup::Cgroup;
use super::{CGROUP_CEILING, MARGIN, MIB, STEP, plan};

/// With fewer bytes than this below a limit, the guard makes room.
pub const CRITICAL: usize = MARGIN / 2;
/// With fewer bytes than this below the cgroup's limit, writes that add data do not run.
const EXHAUSTED_HEADROOM: usize = MARGIN / 4;
/// How long writes wait for eviction and the store to release memory before they are refused.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(10);
/// With fewer bytes than this below the cgroup's limit, its usage is read at every poll.
const NEAR_LIMIT_BYTES: usize = 256 * MIB;
/// How often the cgroups are looked up again: a process can be moved, and a limit changed.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(1);
/// How long [`make_room`] waits for the guard.
const ROOM_TIMEOUT: Duration = Duration::from_secs(1);

/// Resident bytes at the last measurement.
pub(super) static RESIDENT: AtomicUsize = AtomicUsize::new(0);
/// Resident bytes at the end of the guard's last round.
static RESIDENT_AT_RESUME: AtomicUsize = AtomicUsize::new(0);
/// Bytes that [`make_room`] is waiting for.
static DEMAND: AtomicUsize = AtomicUsize::new(0);
static DATA_LIMIT: AtomicU64 = AtomicU64::new(u64::MAX);
static EXHAUSTED_SINCE: Mutex<Option<Instant>> = Mutex::new(None);
static SHARES_CGROUP: AtomicBool = AtomicBool::new(false);

static PAUSED: AtomicBool = AtomicBool::new(false);
static PAUSED_TASKS: Mutex<Vec<Waker>> = Mutex::new(Vec::new());
static ALARM: Notify = Notify::const_new();

thread_local! {
    static UNMEASURED: Cell<usize> = const { Cell::new(0) };
}

/// Updates the ceiling that the cgroups leave this process: a limit minus what the kernel and other
/// processes use of it. Reads several files.
pub fn read_cgroups() {
    static KNOWN: Mutex<Option<(Instant, Vec<Cgroup>)>> = Mutex::new(None);
    let Some(plan) = plan() else {
        return;
    };

    let mut known = KNOWN.lock();
    known.take_if(|(at, _)| at.elapsed() >= LOOKUP_INTERVAL);
    if known.is_some() && cgroup_headroom() > NEAR_LIMIT_BYTES {
        return;
    }
    let (_, cgroups) = known.get_or_insert_with(|| (Instant::now(), Cgroup::of_this_process()));

    let ceilings = cgroups.iter().map(|cgroup| {
        // What this process allocates or frees meanwhile must not be attributed to others.
        let before = plan.resident();
        let usage = cgroup.usage().unwrap_or(0);
        let own = plan.resident().max(before);
        let others = usage.saturating_sub(own);
        (cgroup.limit.saturating_sub(others), others > own)
    });
    let (ceiling, shared) = ceilings.min().unwrap_or((usize::MAX, false));
    CGROUP_CEILING.store(ceiling, Relaxed);
    SHARES_CGROUP.store(shared, Relaxed);
}

/// Whether other processes use more memory than this one in the most restrictive cgroup.
pub fn shares_cgroup() -> bool {
    SHARES_CGROUP.load(Relaxed)
}

/// Bytes that were left at the last measurement before the kernel kills a process of the cgroup.
#[inline]
pub fn cgroup_headroom() -> usize {
    let ceiling = plan().map_or(usize::MAX, |_| CGROUP_CEILING.load(Relaxed));
    ceiling.saturating_sub(RESIDENT.load(Relaxed))
}

/// Bytes that were left at the last measurement below the plan's and the cgroup's limit.
pub fn headroom() -> usize {
    let ceiling = plan().map_or(usize::MAX, |plan| plan.ceiling());
    ceiling.saturating_sub(RESIDENT.load(Relaxed))
}

/// Whether the process has grown into its margin.
pub fn is_low() -> bool {
    headroom() < MARGIN
}

/// Whether the kernel is about to kill the process.
#[inline]
pub fn is_exhausted() -> bool {
    cgroup_headroom() < EXHAUSTED_HEADROOM
}

/// Whether memory has been exhausted so briefly that a write should wait instead of failing.
pub fn may_recover() -> bool {
    EXHAUSTED_SINCE
        .lock()
        .get_or_insert_with(Instant::now)
        .elapsed()
        < RECOVERY_TIMEOUT
}

/// The bytes that data may take: `maxmemory`, unless the guard has set a lower limit.
#[inline]
pub fn data_limit(maxmemory: u64) -> u64 {
    maxmemory.min(DATA_LIMIT.load(Relaxed))
}

pub fn set_data_limit(bytes: Option<u64>) {
    DATA_LIMIT.store(bytes.unwrap_or(u64::MAX), Relaxed);
}

/// Reports that about `bytes` were allocated for a client without asking the budget.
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

    // Pause only after growth, so that a node that stays near its limit is not slowed down.
    let has_grown =
        plan().is_some_and(|plan| plan.resident() > RESIDENT_AT_RESUME.load(Relaxed) + STEP);
    if has_grown && headroom() < CRITICAL {
        pause();
    }
}

fn pause() {
    PAUSED.store(true, Relaxed);
    ALARM.notify_one();
}

/// Asks the guard to make room for `bytes` that cannot be refused, and waits for its attempt.
pub async fn make_room(bytes: usize) {
    if plan().is_none_or(|plan| plan.resident() + bytes + CRITICAL <= plan.ceiling()) {
        return;
    }

    DEMAND.store(bytes, Relaxed);
    let attempt = async {
        // A round of the guard that had already started ends the pause without seeing the demand.
        while DEMAND.load(Relaxed) > 0 {
            pause();
            resumed().await;
        }
    };
    let _ = tokio::time::timeout(ROOM_TIMEOUT, attempt).await;
}

/// Whether connections must not allocate now. If so, the task is woken when they may.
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

/// One attempt of the guard to make room. Dropping it resumes the connections.
pub struct Round {
    /// Whether connections were paused when it started.
    pub urgent: bool,
    /// Bytes that are about to be allocated.
    pub demand: usize,
}

impl Round {
    /// Waits until connections are paused, or for `interval`.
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

        // A pause that began during this round is for the next one, which starts at once.
        if self.urgent {
            let mut tasks = PAUSED_TASKS.lock();
            PAUSED.store(false, Relaxed);
            tasks.drain(..).for_each(Waker::wake);
        }
    }
}
