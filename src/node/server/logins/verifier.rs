//! The thread that checks the signatures of tokens.
//!
//! Invariants: anyone who can connect can cause this work, so it has a limited rate and share of a
//! core. Renewals go first, so that a flood of logins does not end established sessions.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::now_s;
use super::tokens::Check;
use crate::clients::Client;

/// The least time per token, which limits a node to 4,000 tokens a second.
const INTERVAL_MIN: Duration = Duration::from_micros(250);
/// The thread works for at most one part in this many of the time.
const CPU_SHARE: u32 = 4;
/// How far the thread may run ahead of its rate. Sleeping after every token would cost more than
/// verifying it.
const BURST: Duration = Duration::from_millis(2);

/// The tokens that wait. A connection has one at most, and that is freed when it closes.
#[derive(Default)]
pub(super) struct Queue(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    renewals: VecDeque<Job>,
    logins: VecDeque<Job>,
    /// The thread exits whenever it has no work.
    has_thread: bool,
}

struct Job {
    check: Weak<Check>,
    client: Weak<Client>,
}

impl Queue {
    pub(super) fn push(&self, check: &Arc<Check>, client: &Arc<Client>, is_renewal: bool) {
        let state = &mut *self.0.lock();
        let jobs = if is_renewal {
            &mut state.renewals
        } else {
            &mut state.logins
        };
        if jobs.len() == jobs.capacity() {
            jobs.retain(|job| job.check.strong_count() > 0);
        }
        jobs.push_back(Job {
            check: Arc::downgrade(check),
            client: Arc::downgrade(client),
        });

        if !state.has_thread {
            let shared = self.0.clone();
            let builder = std::thread::Builder::new().name("tokens".into());
            match builder.spawn(move || work(&shared)) {
                Ok(_) => state.has_thread = true,
                Err(error) => {
                    tracing::warn!(%error, "cannot start the thread that verifies tokens");
                    client.kill();
                }
            }
        }
    }
}

fn work(state: &Mutex<State>) {
    // The time until which the tokens so far have used up the rate.
    let mut paid_until = Instant::now();
    loop {
        let mut locked = state.lock();
        let job = locked
            .renewals
            .pop_front()
            .or_else(|| locked.logins.pop_front());
        let started = Instant::now();
        if job.is_none() && paid_until <= started {
            *locked = State::default();
            return;
        }
        drop(locked);

        let is_idle = job.is_none();
        if job.is_some_and(Job::run) {
            let cost = INTERVAL_MIN.max(started.elapsed() * CPU_SHARE);
            paid_until = paid_until.max(started) + cost;
        }
        let debt = paid_until.saturating_duration_since(Instant::now());
        if is_idle || debt > BURST {
            std::thread::sleep(debt);
        }
    }
}

impl Job {
    /// Returns false if the client has left.
    fn run(self) -> bool {
        let Some((check, client)) = self.check.upgrade().zip(self.client.upgrade()) else {
            return false;
        };

        let result = check.verifier.verify(&check.name, &check.token, now_s());
        let _ = check.result.set(result);
        client.wake();
        true
    }
}
