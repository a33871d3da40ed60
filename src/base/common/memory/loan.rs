//! Lends unused memory to the store, whose write buffer coalesces more changes if it is larger.
//!
//! Invariant: once the budget has refused an allocation, nothing is lent for [`RECALL_TIME`]. The
//! store then flushes its buffer, so that a request that waits or is repeated finds the memory.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::{MARGIN, RESERVED, is_planned, plan, pressure};

const RECALL_TIME: Duration = Duration::from_secs(30);
/// The longest time that a write waits for the store to return the memory.
pub const RETURN_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a waiting write checks whether the memory has been returned.
pub const POLL_INTERVAL: Duration = Duration::from_millis(20);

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

/// Records whether the store holds borrowed memory, for which a large request can wait.
pub fn set_outstanding(is_outstanding: bool) {
    IS_OUTSTANDING.store(is_outstanding, Relaxed);
}

/// Whether the store holds borrowed memory.
pub fn is_outstanding() -> bool {
    is_planned() && IS_OUTSTANDING.load(Relaxed)
}

/// Makes the store return the memory that it has borrowed.
pub fn recall() {
    *RECALLED_AT.lock() = Some(Instant::now());
}

/// Recalls the loan, and waits until it is returned, or for [`RETURN_TIMEOUT`].
pub(super) async fn recall_and_wait() {
    recall();
    let deadline = Instant::now() + RETURN_TIMEOUT;
    while is_outstanding() && Instant::now() < deadline {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
