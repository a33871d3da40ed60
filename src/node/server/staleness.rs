//! Bounded staleness: computes an upper bound on the age of a standby's data. READONLY reads
//! require that bound to be within `standby_staleness_ms`.
//!
//! The standby asks the primary for its read index and records when it asked. Once that index is
//! applied, the data includes everything acknowledged before that moment. Only this node's boot
//! clock is used: wall clocks can differ between nodes or be set, and an [`Instant`] does not
//! advance while the machine is suspended.
//!
//! Invariant: the reported age is never less than the true age, regardless of message delays and
//! changes of primary. The age is measured from when the read index was requested, not from when
//! the response arrived.

use std::sync::Weak;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use parking_lot::Mutex;
use tokio::sync::Notify;

use pontoon_common::clock::Clock;

use super::Server;

/// The time at which a read index was requested.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RequestTime {
    at: Instant,
    boot_us: u64,
}

/// Tracks an upper bound on the age of a standby's data, as confirmed by the primary.
#[derive(Debug)]
pub struct Freshness {
    clock: Clock,
    /// The last read index and when it was requested. It covers every write acknowledged before
    /// then.
    last: Mutex<Option<(u64, RequestTime)>>,
    renewal: Notify,
}

impl Default for Freshness {
    fn default() -> Self {
        Freshness::from(Clock::system())
    }
}

impl From<Clock> for Freshness {
    /// Creates a tracker that measures time with `clock`. The data's age is unknown at first.
    fn from(clock: Clock) -> Freshness {
        Freshness {
            clock,
            last: Mutex::default(),
            renewal: Notify::new(),
        }
    }
}

impl Freshness {
    /// Returns the timestamp for a read index request that is about to be sent.
    pub(crate) fn now(&self) -> RequestTime {
        RequestTime {
            at: Instant::now(),
            boot_us: self.clock.boottime_us(),
        }
    }

    /// Records that the primary answered the request sent at `requested` with the read index
    /// `index`, and that this node has applied the log up to that index.
    pub(crate) fn confirm(&self, index: u64, requested: RequestTime) {
        let mut last = self.last.lock();
        if last.is_none_or(|(_, before)| before.at < requested.at) {
            *last = Some((index, requested));
        }
    }

    /// Returns an upper bound on the age of this node's data in milliseconds, or `u64::MAX` if none
    /// is known. `applied` is the node's applied log index.
    pub(crate) fn age_ms(&self, applied: u64) -> u64 {
        if pontoon_common::fault_injection::is("stale-standby") {
            return 0;
        }
        match *self.last.lock() {
            // Check that the read index is still applied: the data may have been reloaded from an
            // earlier point since it was confirmed.
            Some((index, requested)) if index <= applied => {
                let now_us = self.clock.boottime_us();
                now_us.saturating_sub(requested.boot_us) / 1000
            }
            _ => u64::MAX,
        }
    }

    /// Whether every write acknowledged before `moment` has been applied here.
    pub(crate) fn covers(&self, moment: Instant) -> bool {
        let last = self.last.lock();
        last.is_some_and(|(_, requested)| requested.at >= moment)
    }

    /// Requests a new read index in the background, before a read has to wait for one.
    pub(crate) fn request_renewal(&self) {
        self.renewal.notify_one();
    }
}

/// Fetches a read index after each call of [`Freshness::request_renewal`], for as long as the
/// server exists.
pub async fn renew(server: Weak<Server>) {
    let Some(freshness) = server.upgrade().map(|s| s.freshness.clone()) else {
        return;
    };

    let mut failed = false;
    loop {
        // The timeout lets this task notice that the server was dropped.
        let renewal = tokio::time::timeout(POLL_INTERVAL, freshness.renewal.notified()).await;
        let Some(server) = server.upgrade() else {
            return;
        };

        // Retry after a failure, because a login during loading requests a read index only once, at
        // a time when there may be no primary yet.
        if renewal.is_ok() || failed {
            failed = fetch_read_index(&server).await.is_err();
            // Discard the `want` calls that arrived during the request, so that they do not trigger
            // another one at once.
            freshness.renewal.notified().now_or_never();
        }
    }
}

/// How often `renew` checks that the server still exists, and retries a failed request.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// No primary confirmed a read index. Clients see the message after the code `STALE`.
#[derive(Debug, thiserror::Error)]
#[error("this standby cannot confirm with the primary that its data is recent enough: {reason}")]
pub(crate) struct Unconfirmed {
    pub(crate) reason: String,
}

/// Requests a read index from the primary, and waits until it is applied here.
///
/// # Errors
/// Fails if no primary confirms a read index.
pub(crate) async fn fetch_read_index(server: &Server) -> Result<u64, Unconfirmed> {
    let requested = server.freshness.now();
    let index = server.relay.read_index().await;
    let index = index.map_err(|reason| Unconfirmed { reason })?;
    server.freshness.confirm(index, requested);
    Ok(index)
}

#[cfg(test)]
mod tests {
    use pontoon_common::clock::Manual;

    use super::*;

    #[test]
    fn the_age_counts_from_the_request_and_includes_a_suspend() {
        let time = Manual::new(10_000, 0);
        let freshness = Freshness::from(Clock::new(time.clone()));
        assert_eq!(freshness.age_ms(10), u64::MAX, "nothing is known");

        let long_ago = freshness.now();
        // Only the boot clock advances, as during a suspend.
        time.advance(5000);
        freshness.confirm(7, long_ago);
        assert_eq!(freshness.age_ms(7), 5000);
        assert_eq!(
            freshness.age_ms(6),
            u64::MAX,
            "the read index is not applied"
        );

        let now = freshness.now();
        freshness.confirm(9, now);
        freshness.confirm(8, long_ago);
        assert_eq!(freshness.age_ms(9), 0, "an older answer changes nothing");
        assert!(freshness.covers(now.at) && !freshness.covers(Instant::now()));
    }
}
