//! Clients that take locks with a TTL, and compare cluster time with the simulation's true time.
//!
//! Checks, whatever the clocks do:
//! - A lock's remaining TTL falls at the true rate, within 1 % of the whole TTL.
//! - PEXPIRETIME is TIME plus PTTL.
//! - While only a minority of the wall clocks has been wrong, TIME keeps its distance from the true
//!   time.
//!
//! The length of an outage cannot be known if no reachable voter has kept an estimate. When a node
//! sets cluster time from the wall clocks for that reason, the running measurements are dropped.

use std::io;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use tokio::task::LocalSet;
use tokio::time::{sleep, timeout};

use pontoon_resp::Value;

use crate::clients::{Client, REPLY_TIMEOUT, command, request};

/// The TTL of each client's locks. The longer ones span failovers.
const TTLS_MS: [i64; 3] = [1_000, 3_000, 10_000];
const READ_INTERVAL: Duration = Duration::from_millis(60);
/// How far TIME may move from the true time while a majority of the wall clocks is right. It allows
/// for the drift of boot clocks, and for changes of primary on a slow network.
const DRIFT_MAX_MS: i64 = 40;

/// Returns the lock's TTL, its expiry time, and TIME in milliseconds.
const READ_SCRIPT: &[u8] = b"
local time = redis.call('TIME')
return {redis.call('PTTL', KEYS[1]), redis.call('PEXPIRETIME', KEYS[1]),
        time[1] * 1000 + math.floor(time[2] / 1000)}";

/// What the clients that hold locks share with the fault injector and the invariants.
#[derive(Default)]
pub(crate) struct Observed {
    /// How often a node has set cluster time from the wall clocks.
    pub guesses: u64,
    /// Whether a majority of the wall clocks may have been wrong at some time.
    pub majority_was_wrong: bool,
    /// Number of locks that were followed until they expired.
    pub timed: u64,
}

/// A reply, and the true times in Unix milliseconds between which its request ran.
struct Timed {
    reply: Value,
    sent_ms: i64,
    received_ms: i64,
}

pub(crate) fn start(tasks: &LocalSet, client: impl Fn() -> Client) {
    for ttl_ms in TTLS_MS {
        let holder = Holder {
            client: client(),
            ttl_ms,
            offset: None,
        };
        tasks.spawn_local(holder.run());
    }
}

struct Holder {
    client: Client,
    ttl_ms: i64,
    /// The number of guesses so far, and the bounds on TIME minus the true time after the last.
    offset: Option<(u64, i64, i64)>,
}

impl Holder {
    async fn run(mut self) {
        for number in 0.. {
            sleep(READ_INTERVAL).await;
            if self.is_stopped() {
                return;
            }

            let key = format!("lock-{}-{number}", self.ttl_ms);
            let guesses = self.guesses();
            let take = command(&format!("SET {key} held NX PX {}", self.ttl_ms));
            if let Ok(taken) = self.call(&take).await {
                self.watch(&key, &taken, guesses).await;
            }
        }
    }

    /// Reads a lock until it has expired, and checks each reading.
    async fn watch(&mut self, key: &str, taken: &Timed, guesses: u64) {
        let read = request(&[b"EVAL_RO", READ_SCRIPT, b"1", key.as_bytes()]);
        while !self.is_stopped() {
            sleep(READ_INTERVAL).await;
            let Ok(seen) = self.call(&read).await else {
                continue;
            };
            if self.guesses() != guesses {
                return;
            }

            let numbers = seen.reply.as_slice().unwrap_or_default().iter();
            let numbers: Vec<i64> = numbers.filter_map(Value::as_int).collect();
            let [left_ms, expires_ms, time_ms] = numbers[..] else {
                return self.report(format!("{key}: unexpected reply {:?}", seen.reply));
            };

            self.check_duration(key, taken, &seen, left_ms);
            self.check_drift(&seen, time_ms, guesses);
            if left_ms < 0 {
                self.client.observed.lock().locks.timed += 1;
                return;
            }
            if expires_ms != time_ms + left_ms {
                self.report(format!(
                    "{key} expires at {expires_ms}, but has {left_ms} ms left at {time_ms}"
                ));
            }
        }
    }

    fn check_duration(&self, key: &str, taken: &Timed, seen: &Timed, left_ms: i64) {
        let tolerance_ms = self.ttl_ms / 100;
        let shortest_ms = seen.sent_ms - taken.received_ms;
        let longest_ms = seen.received_ms - taken.sent_ms;
        let counted_ms = self.ttl_ms - left_ms.max(0);

        let is_fast = counted_ms > longest_ms + tolerance_ms;
        let is_slow = left_ms >= 0 && counted_ms < shortest_ms - tolerance_ms;
        if is_fast || is_slow {
            self.report(format!(
                "{key} has a PTTL of {left_ms} after {shortest_ms} to {longest_ms} ms"
            ));
        }
    }

    fn check_drift(&mut self, seen: &Timed, time_ms: i64, guesses: u64) {
        if self.client.observed.lock().locks.majority_was_wrong {
            return;
        }

        let low_ms = time_ms - seen.received_ms;
        let high_ms = time_ms - seen.sent_ms;
        self.offset.take_if(|(since, ..)| *since != guesses);
        let (_, first_low_ms, first_high_ms) =
            *self.offset.get_or_insert((guesses, low_ms, high_ms));
        if low_ms > first_high_ms + DRIFT_MAX_MS || high_ms < first_low_ms - DRIFT_MAX_MS {
            self.report(format!(
                "a minority of the clocks moved TIME from {first_low_ms}..{first_high_ms} to \
                 {low_ms}..{high_ms} ms ahead of the true time"
            ));
        }
    }

    async fn call(&mut self, words: &[u8]) -> io::Result<Timed> {
        if self.client.stream.is_none() {
            self.client.connect().await?;
        }

        let sent = Instant::now();
        let reply = timeout(REPLY_TIMEOUT, self.client.call(words)).await;
        let reply = reply.map_err(io::Error::from).and_then(|reply| reply);
        let reply = reply.inspect_err(|_| self.client.stream = None)?;

        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        let now = now.unwrap_or_default();
        Ok(Timed {
            reply,
            sent_ms: (now - sent.elapsed()).as_millis() as i64,
            received_ms: now.as_millis() as i64,
        })
    }

    fn guesses(&self) -> u64 {
        self.client.observed.lock().locks.guesses
    }

    fn is_stopped(&self) -> bool {
        self.client.observed.lock().stop
    }

    fn report(&self, violation: String) {
        let violations = &mut self.client.observed.lock().violations;
        violations.push(format!("clock: {violation}"));
    }
}
