//! Waits for the engine's lock: first without sleeping, and then asleep for a limited time.
//!
//! Most holds last a few microseconds, which is less than it takes to put a thread to sleep and to
//! wake it. A writer blocks new readers only in the second phase, so the first must stay short.

use std::num::NonZero;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};

use crate::LOCK_POLL_INTERVAL;

/// The length of the first phase.
const SPIN_MAX: Duration = Duration::from_micros(20);
/// Limits the first phase in a simulation, whose clock does not advance meanwhile.
const ATTEMPTS_MAX: usize = 1000;
/// The pauses between two attempts. Each attempt takes a cache line away from the lock's holder.
const PAUSES: usize = 8;

static HAS_OTHER_CORES: LazyLock<bool> =
    LazyLock::new(|| std::thread::available_parallelism().map_or(1, NonZero::get) > 1);

/// Locks exclusively. Returns `None` after about `LOCK_POLL_INTERVAL`.
#[inline]
pub(crate) fn exclusive<T>(lock: &RwLock<T>) -> Option<RwLockWriteGuard<'_, T>> {
    let try_if_free = || (!lock.is_locked()).then(|| lock.try_write()).flatten();
    lock.try_write()
        .or_else(|| spin(try_if_free))
        .or_else(|| lock.try_write_for(LOCK_POLL_INTERVAL))
}

/// Like [`exclusive`], for a shared hold.
#[inline]
pub(crate) fn shared<T>(lock: &RwLock<T>) -> Option<RwLockReadGuard<'_, T>> {
    lock.try_read()
        .or_else(|| spin(|| lock.try_read()))
        .or_else(|| lock.try_read_for(LOCK_POLL_INTERVAL))
}

#[cold]
fn spin<G>(attempt: impl Fn() -> Option<G>) -> Option<G> {
    let started = Instant::now();
    for _ in 0..ATTEMPTS_MAX {
        if !*HAS_OTHER_CORES || started.elapsed() >= SPIN_MAX {
            break;
        }
        (0..PAUSES).for_each(|_| std::hint::spin_loop());
        if let Some(guard) = attempt() {
            return Some(guard);
        }
    }
    None
}
