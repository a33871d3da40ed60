//! Clients that take locks with a TTL, and follow them from one source to the next.
//!
//! Checks `expiry`: at a source, a lock's remaining TTL is never less than the true time allows, by
//! more than 1 % of the whole TTL. A second key names the lock, which tells a lock that a forced
//! promotion has lost from one that has expired.
//!
//! As in a single region, a lock is exempt if a source has since had to take its time from the wall
//! clocks.

use std::rc::Rc;
use std::time::{Duration, Instant};

use tokio::task::LocalSet;

use pontoon_resp::Value;

use super::Side;
use super::clients::{Client, Outcome, Shared, number_in};

const TTLS: [Duration; 3] = [
    Duration::from_secs(2),
    Duration::from_secs(8),
    Duration::from_secs(30),
];
/// Times and TTLs are whole milliseconds.
const ROUNDING: Duration = Duration::from_millis(2);

pub(super) fn start(local: &LocalSet, shared: &Rc<Shared>) {
    for ttl in TTLS {
        let holder = Holder {
            shared: shared.clone(),
            client: Client::new(shared, Side::First),
            ttl,
        };
        local.spawn_local(holder.run());
    }
}

struct Holder {
    shared: Rc<Shared>,
    client: Client,
    ttl: Duration,
}

impl Holder {
    async fn run(mut self) {
        let ms = self.ttl.as_millis();
        for number in 1.. {
            if !self.shared.pause(200).await {
                return;
            }

            let sent_at = Instant::now();
            let take = [
                format!("SET lock:{ms} held PX {ms}"),
                format!("SET lock-number:{ms} {number}"),
            ];
            if self.write(&take).await.is_some() {
                self.follow(number, sent_at).await;
            }
        }
    }

    /// Runs a transaction that only a source accepts. After a failure, turns to the other region.
    async fn write(&mut self, commands: &[String]) -> Option<Vec<Value>> {
        if let Outcome::Replied(replies) = self.client.transact(commands).await {
            return Some(replies);
        }
        self.client = Client::new(&self.shared, self.client.side.other());
        None
    }

    /// Reads the lock, which was taken after `sent_at`, until it is gone or exempt.
    async fn follow(&mut self, number: u64, sent_at: Instant) {
        let ms = self.ttl.as_millis();
        let taken_at = self.client.cluster_id.clone();
        let read = [
            format!("GET lock-number:{ms}"),
            format!("PTTL lock:{ms}"),
            "INCR lock-reads".into(),
        ];

        while self.shared.pause(300).await {
            let replies = self.write(&read).await;
            let Some([found, Value::Int(left_ms), _]) = replies.as_deref() else {
                continue;
            };
            if number_in(found) != number || self.shared.time_guessed_at.get() >= sent_at {
                return;
            }

            let cluster_id = &self.client.cluster_id;
            let left = Duration::from_millis(u64::try_from(*left_ms).unwrap_or(0));
            let due = self.ttl.saturating_sub(sent_at.elapsed());
            if left + self.ttl / 100 + ROUNDING < due {
                return self.shared.violate(format!(
                    "expiry: a lock of {ms} ms from {taken_at} has {left_ms} ms left at \
                     {cluster_id}, instead of {due:?}"
                ));
            }
            if due.is_zero() {
                return;
            }
            self.shared
                .add("carried-ttls", u64::from(*cluster_id != taken_at));
        }
    }
}
