//! Postpones a request that lacks memory while the store's write buffer has borrowed some.
//!
//! Invariant: a request waits for at most [`loan::RETURN_TIMEOUT`], and is not executed meanwhile,
//! because each failed attempt would hold the engine's lock and invalidate the clients' caches.

use std::time::Instant;

use pontoon_common::memory::loan;

use super::{Delay, DispatchResult};
use crate::session::Attempts;

/// Recalls the loan for a request that lacks memory. Returns whether the request should wait.
#[cold]
pub(crate) fn recall_for(attempts: &mut Attempts) -> bool {
    if !loan::is_outstanding() {
        return false;
    }

    loan::recall();
    let started = attempts.loan_wait_start.get_or_insert_with(Instant::now);
    started.elapsed() < loan::RETURN_TIMEOUT
}

/// Whether the request has recalled the loan, and must continue to wait.
#[inline]
pub(super) fn is_awaited(attempts: &mut Attempts) -> bool {
    attempts.loan_wait_start.is_some() && recall_for(attempts)
}

pub(crate) fn postponed() -> DispatchResult {
    DispatchResult::Postponed {
        until: Instant::now() + loan::POLL_INTERVAL,
        cause: Delay::Memory,
    }
}
