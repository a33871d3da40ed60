//! Bounded staleness: the proven age of a standby's data, which `standby_staleness_ms` limits.
//!
//! The standby asks the primary for its read index and records when it asked. Once that index is
//! applied, the data includes everything acknowledged before that moment. Only this node's boot
//! clock is used: wall clocks can differ between nodes or be set, and an [`Instant`] does not
//! advance while the machine is suspended.
//!
//! Invariant: the reported age is never less than the true age, regardless of message delays and
//! changes of primary, because it counts from the request and not from the response.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use parking_lot::Mutex;
use tokio::sync::Notify;

use pontoon_common::clock::Clock;

use super::Server;

/// When the primary was asked.
#[derive(Debug, Clone, Copy)]
pub struct Asked {
    at: Instant,
    boot_us: u64,
}

/// What is known of it.
#[derive(Debug)]
pub struct Freshness {
    clock: Clock,
    /// An index, and a moment: everything acknowledged before the moment is at most at the index.
    last: Mutex<Option<(u64, Asked)>>,
    wanted: Notify,
}

impl Default for Freshness {
    fn default() -> Self {
        Freshness::by(Clock::system())
    }
}

impl Freshness {
    /// Nothing is known yet; ages are told by this clock.
    pub fn by(clock: Clock) -> Freshness {
        Freshness {
            clock,
            last: Mutex::default(),
            wanted: Notify::new(),
        }
    }

    /// The moment of a question that is about to be asked.
    pub fn now(&self) -> Asked {
        Asked {
            at: Instant::now(),
            boot_us: self.clock.boottime_us(),
        }
    }

    /// Notes that the primary answered `index` to what was asked at `asked`, and that it is applied here.
    pub fn confirm(&self, index: u64, asked: Asked) {
        let mut last = self.last.lock();
        if last.is_none_or(|(_, before)| before.at < asked.at) {
            *last = Some((index, asked));
        }
    }

    /// How old data is at most that has applied everything up to `applied`, milliseconds; `u64::MAX` where nothing is known.
    pub fn age_ms(&self, applied: u64) -> u64 {
        if pontoon_common::fault_injection::is("stale-standby") {
            return 0;
        }
        match *self.last.lock() {
            // The data may have been loaded anew from an earlier point since.
            Some((index, asked)) if index <= applied => {
                let now_us = self.clock.boottime_us();
                now_us.saturating_sub(asked.boot_us) / 1000
            }
            _ => u64::MAX,
        }
    }

    /// Whether everything that was acknowledged before a moment was applied here.
    pub fn covers(&self, moment: Instant) -> bool {
        let last = self.last.lock();
        last.is_some_and(|(_, asked)| asked.at >= moment)
    }

    /// Asks for it to be renewed ahead of the next read that needs it.
    pub fn want(&self) {
        self.wanted.notify_one();
    }
}

/// Renews it whenever that is wanted, until the server ends.
pub async fn renew(server: Weak<Server>) {
    let Some(freshness) = server.upgrade().map(|s| s.freshness.clone()) else {
        return;
    };
    let mut failed = false;
    loop {
        // A server that ended wants nothing any more.
        let wanted = tokio::time::timeout(POLL_INTERVAL, freshness.wanted.notified()).await;
        let Some(server) = server.upgrade() else {
            return;
        };
        // Who was let in while the data loaded wants it once, when there may be no primary yet.
        if wanted.is_ok() || failed {
            failed = ask(&server).await.is_err();
            // Those that wanted it meanwhile have it.
            freshness.wanted.notified().now_or_never();
        }
    }
}

/// How often the end of the server is looked for, and a question without an answer is asked again.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Asks the primary, and waits until what it answers is applied here.
///
/// # Errors
/// Why there is no answer.
pub async fn ask(server: &Arc<Server>) -> Result<u64, String> {
    let asked = server.freshness.now();
    let index = server.relay.read_index().await?;
    server.freshness.confirm(index, asked);
    Ok(index)
}

#[cfg(test)]
mod tests {
    use pontoon_common::clock::Manual;

    use super::*;

    #[test]
    fn an_age_counts_from_the_question_while_the_machine_is_suspended_too() {
        let time = Manual::new(10_000, 0);
        let freshness = Freshness::by(Clock::new(time.clone()));
        assert_eq!(freshness.age_ms(10), u64::MAX, "nothing is known");
        let long_ago = freshness.now();
        // No other clock goes on.
        time.advance(5000);
        freshness.confirm(7, long_ago);
        assert_eq!(freshness.age_ms(7), 5000);
        assert_eq!(
            freshness.age_ms(6),
            u64::MAX,
            "it lacks what was there then"
        );
        let now = freshness.now();
        freshness.confirm(9, now);
        freshness.confirm(8, long_ago);
        assert_eq!(freshness.age_ms(9), 0, "an older answer changes nothing");
        assert!(freshness.covers(now.at) && !freshness.covers(Instant::now()));
    }
}
