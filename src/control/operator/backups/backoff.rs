//! Decides when a failed task is retried, and whether its failure is reported. No I/O.
//!
//! Invariants: a failure is reported once, however often it recurs. Times are Unix milliseconds.

use std::time::Duration;

use pontoon_backup::events::LastFailure;
use pontoon_backup::schedule::PAUSE_MS;

/// The number of consecutive transient failures that are retried quickly and not reported.
const TRANSIENT_FAILURES_MAX: u32 = 2;

/// The failures of one kind of task since it last succeeded.
#[derive(Default)]
pub(super) struct Backoff {
    failures: u32,
    retry_ms: u64,
    pub reported: LastFailure,
}

impl Backoff {
    /// Records a failure and schedules the retry. Returns the message if it should be reported.
    pub(super) fn fail(
        &mut self,
        message: String,
        is_transient: bool,
        delay: Duration,
        now: u64,
    ) -> Option<String> {
        self.failures = self.failures.saturating_add(1);
        if is_transient && self.failures <= TRANSIENT_FAILURES_MAX {
            tracing::info!(error = message, "retrying a backup");
            self.retry_ms = now + PAUSE_MS;
            return None;
        }

        self.retry_ms = now.saturating_add(delay.as_secs().saturating_mul(1000));
        self.reported.record(message)
    }

    pub(super) fn is_backing_off(&self, now: u64) -> bool {
        now < self.retry_ms
    }

    pub(super) fn retry_now(&mut self) {
        self.retry_ms = 0;
    }
}
