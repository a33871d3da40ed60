//! Lends unused memory to the store, whose write buffer coalesces more changes if it is larger.
//!
//! Invariant: once the budget has refused an allocation, nothing is lent for [`RECALL_TIME`]. The
//! store then flushes its buffer, so that a request that waits or is repeated finds the memory.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::{MARGIN, RESERVED, is_planned, plan, pressure};

const RECALL_TIME: Duration = Duration::from_secs(30);

static RECALLED_AT: Mutex<Option<Instant>> = Mutex::new(None);
static IS_OUTSTANDING: AtomicBool = AtomicBool::new(false);

/// Returns the bytes that would be free, as of the last measurement, without the `borrowed` ones.
/// Returns 0 if the loan is recalled, or if `maxmemory` has turned the measurements off.
pub fn available(borrowed: usize) -> usize {
    if !is_planned() {
        return usize::MAX;
    }

    let recalled_at = *RECALLED_AT.lock();
    if plan().is_none() || recalled_at.is_some_and(|at| at.elapsed() < RECALL_TIME) {
        return 0;
    }
    let free = pressure::headroom().saturating_add(borrowed);
    free.saturating_sub(MARGIN + RESERVED.load(Relaxed))
}

/// Records whether the store holds borrowed memory, for which a large read can wait.
pub fn set_outstanding(is_outstanding: bool) {
    IS_OUTSTANDING.store(is_outstanding, Relaxed);
}

pub(super) fn is_outstanding() -> bool {
    is_planned() && IS_OUTSTANDING.load(Relaxed)
}

pub(super) fn recall() {
    *RECALLED_AT.lock() = Some(Instant::now());
}
