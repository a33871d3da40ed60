//! The queries that run on other threads, and the requests that wait for an index or for a thread.
//!
//! A waiting request stays in its connection, which is woken to dispatch it again. So a query
//! passes all checks at the moment at which it starts, and sees the data of that moment.
//!
//! Invariants: the slow queries of an index start in the order of their arrival. None starts on an
//! index for which another kind of request waits, so that request waits only for those that are
//! already running.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::task::Waker;
use std::time::{Duration, Instant};

use pontoon_search::State;

use super::Indexes;
use super::query::FirstAttempt;
use crate::EngineState;
use crate::command::CommandError;

/// The number of slow queries that may wait.
const WAITING_MAX: usize = 10_000;
const TOO_MANY_WAITING: CommandError = CommandError::new(
    "TRYAGAIN too many searches are waiting: send fewer at once, or make them more selective",
);

/// The memory for the checkpoints of waiting queries. Further queries lose theirs.
const CHECKPOINT_BYTES_MAX: usize = 4 << 20;

/// The number of slow queries that run at once. With two, one query cannot delay all the others.
static RUNNING_MAX: LazyLock<usize> = LazyLock::new(|| {
    std::thread::available_parallelism().map_or(2, |cores| cores.get().clamp(2, 8))
});
/// More may run if each is the only one on its index, so that reports do not delay other indexes.
const RESERVED_THREADS: usize = 2;

/// A waiting request tries again at least this often, and loses its place if it misses several
/// turns.
pub const RETRY_INTERVAL: Duration = Duration::from_millis(250);
const PLACE_LIFETIME: Duration = Duration::from_secs(1);

/// An index, and the state in which a request needs it.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Need {
    pub(super) slot: u32,
    pub(super) name: Vec<u8>,
    /// The request uses a field that FT.ALTER is still adding.
    pub(super) is_built: bool,
    /// The request writes as well, so no query may be running.
    pub(super) is_exclusive: bool,
}

struct Waiter {
    /// A transaction or script can need several indexes at once.
    needs: Vec<Need>,
    waker: Waker,
    seen_at: Instant,
}

impl Waiter {
    fn is_present(&self, now: Instant) -> bool {
        now < self.seen_at + PLACE_LIFETIME
    }
}

struct Running {
    client: u64,
    index_id: u64,
    stop: Arc<AtomicBool>,
}

#[derive(Default)]
pub(super) struct Queue {
    /// The requests that will run under the lock, by client.
    quick: BTreeMap<u64, Waiter>,
    /// The slow queries by their order of arrival, and each client's position in that order.
    slow: BTreeMap<u64, Waiter>,
    arrivals: BTreeMap<u64, u64>,
    /// The first attempts of the slow queries, by client, and their memory.
    attempts: BTreeMap<u64, FirstAttempt>,
    pub(super) checkpoint_bytes: usize,
    /// The running queries by their number.
    running: BTreeMap<u64, Running>,
    last_number: u64,
    /// The clients whose last query lost a document, and runs again.
    pub(super) restarted: BTreeSet<u64>,
}

impl Queue {
    pub(super) fn running(&self) -> usize {
        self.running.len()
    }

    pub(super) fn waiting(&self) -> usize {
        self.quick.len() + self.slow.len()
    }

    fn indexes_in_use(&self) -> Vec<u64> {
        self.running.values().map(|query| query.index_id).collect()
    }

    pub(super) fn add_quick(&mut self, client: u64, need: Need, waker: Waker) {
        if let Some(arrival) = self.arrivals.remove(&client) {
            self.slow.remove(&arrival);
        }

        let earlier = self.quick.remove(&client);
        let mut needs = earlier.map_or_else(Vec::new, |waiter| waiter.needs);
        if !needs.contains(&need) {
            needs.push(need);
        }

        let seen_at = Instant::now();
        self.quick.insert(
            client,
            Waiter {
                needs,
                waker,
                seen_at,
            },
        );
    }

    /// Adds a slow query, or renews its place.
    pub(super) fn add_slow(
        &mut self,
        client: u64,
        need: Need,
        waker: Waker,
    ) -> Result<(), CommandError> {
        if self.slow.len() >= WAITING_MAX && !self.arrivals.contains_key(&client) {
            return Err(TOO_MANY_WAITING);
        }

        self.last_number += 1;
        let arrival = *self.arrivals.entry(client).or_insert(self.last_number);
        let waiter = Waiter {
            needs: vec![need],
            waker,
            seen_at: Instant::now(),
        };
        self.quick.remove(&client);
        self.slow.insert(arrival, waiter);
        Ok(())
    }

    pub(super) fn keep_attempt(&mut self, client: u64, mut attempt: FirstAttempt) {
        self.take_attempt(client);
        if self.checkpoint_bytes + attempt.bytes() > CHECKPOINT_BYTES_MAX {
            attempt.checkpoints = Vec::new();
        }

        self.checkpoint_bytes += attempt.bytes();
        self.attempts.insert(client, attempt);
    }

    pub(super) fn take_attempt(&mut self, client: u64) -> FirstAttempt {
        let attempt = self.attempts.remove(&client).unwrap_or_default();
        self.checkpoint_bytes -= attempt.bytes();
        attempt
    }

    /// Records that a query has started. Returns its number and the flag that stops it.
    pub(super) fn start(&mut self, client: u64, index_id: u64) -> (u64, Arc<AtomicBool>) {
        let stop = Arc::<AtomicBool>::default();
        self.last_number += 1;
        let running = Running {
            client,
            index_id,
            stop: stop.clone(),
        };
        self.running.insert(self.last_number, running);
        (self.last_number, stop)
    }

    pub(super) fn finish(&mut self, number: u64) {
        self.running.remove(&number);
    }

    /// Removes a client's request. Returns whether that can let a slow query start.
    fn remove(&mut self, client: u64) -> bool {
        self.take_attempt(client);
        if let Some(arrival) = self.arrivals.remove(&client) {
            self.slow.remove(&arrival);
            return true;
        }

        let gone = self.quick.remove(&client);
        let is_last = |gone: Waiter| self.quick.values().all(|other| other.needs != gone.needs);
        !self.slow.is_empty() && gone.is_some_and(is_last)
    }
}

impl Indexes {
    pub(super) fn state_of(&self, need: &Need) -> Option<State> {
        self.by_slot.get(&need.slot)?.catalog.state(&need.name)
    }

    /// Whether a request can try again. One whose index is gone can, and gets its error.
    fn is_met(&self, need: &Need) -> bool {
        self.state_of(need).is_none_or(|state| {
            state.is_searchable
                && !(need.is_built && state.is_building)
                && !(need.is_exclusive && state.is_shared)
        })
    }

    /// Whether a request that will run under the lock waits for the backlog of this index, or of
    /// any.
    pub(super) fn is_awaited(&self, id: Option<u64>) -> bool {
        let now = Instant::now();
        let waiters = self
            .queue
            .quick
            .values()
            .filter(|waiter| waiter.is_present(now));
        waiters.flat_map(|waiter| &waiter.needs).any(|need| {
            self.state_of(need).is_some_and(|state| {
                id.is_none_or(|id| id == state.id) && !(need.is_built && state.is_building)
            })
        })
    }

    /// The slow queries that may start now, with their positions in the order of arrival.
    fn startable(&self) -> impl Iterator<Item = (&u64, &Waiter)> {
        let now = Instant::now();
        let mut verdicts = BTreeMap::new();
        let mut in_use = self.queue.indexes_in_use();
        let mut takes_thread = move |state: State| {
            let decide = || state.is_searchable && !self.is_awaited(Some(state.id));
            let may_start =
                has_thread(&in_use, state.id) && *verdicts.entry(state.id).or_insert_with(decide);
            in_use.extend(may_start.then_some(state.id));
            may_start
        };

        let present = self
            .queue
            .slow
            .iter()
            .filter(move |(_, waiter)| waiter.is_present(now));
        present.filter(move |(_, waiter)| {
            self.state_of(&waiter.needs[0])
                .is_none_or(&mut takes_thread)
        })
    }

    pub(super) fn may_start(&self, client: u64, index_id: u64) -> bool {
        // The first check spares most retries a walk through a long queue.
        let arrival = self.queue.arrivals.get(&client);
        has_thread(&self.queue.indexes_in_use(), index_id)
            && self.startable().any(|(other, _)| Some(other) == arrival)
    }
}

/// Whether one more query may run on an index. `in_use` has the index of each running query.
fn has_thread(in_use: &[u64], index_id: u64) -> bool {
    let reserve = if in_use.contains(&index_id) {
        0
    } else {
        RESERVED_THREADS
    };
    in_use.len() < *RUNNING_MAX + reserve
}

impl EngineState {
    /// Wakes the requests that can continue, after the state of an index has changed.
    pub(super) fn wake_searches(&mut self) {
        let indexes = &self.indexes;
        let is_ready = |waiter: &&Waiter| waiter.needs.iter().all(|need| indexes.is_met(need));
        let ready = indexes.queue.quick.values().filter(is_ready);
        self.wake.extend(ready.map(|waiter| waiter.waker.clone()));
        self.wake_slow_searches();
    }

    fn wake_slow_searches(&mut self) {
        let startable = self.indexes.startable();
        self.wake
            .extend(startable.map(|(_, waiter)| waiter.waker.clone()));
    }
}

/// Renews the place of a client's waiting request, and returns whether it must wait on.
pub fn must_wait(state: &mut EngineState, client: u64) -> bool {
    state.advance_without_worker();
    let indexes = &mut state.indexes;
    if let Some(waiter) = indexes.queue.quick.get_mut(&client) {
        waiter.seen_at = Instant::now();
    }

    let waiter = indexes.queue.quick.get(&client);
    waiter.is_some_and(|waiter| !waiter.needs.iter().all(|need| indexes.is_met(need)))
}

/// Whether a client's request waits for an index to be built, as opposed to for other queries.
pub fn awaits_build(state: &EngineState, client: u64) -> bool {
    let indexes = &state.indexes;
    let mut needs = indexes
        .queue
        .quick
        .get(&client)
        .into_iter()
        .flat_map(|waiter| &waiter.needs);
    needs.any(|need| {
        indexes
            .state_of(need)
            .is_some_and(|state| state.is_building)
    })
}

/// Gives up the place of a client's request, which has been answered or has started.
pub fn stop_waiting(state: &mut EngineState, client: u64) {
    if state.indexes.queue.remove(client) {
        state.wake_slow_searches();
    }
}

/// Cancels the waiting or running query of a client that has left.
pub fn cancel(state: &mut EngineState, client: u64) {
    stop_waiting(state, client);
    let queue = &mut state.indexes.queue;
    queue.restarted.remove(&client);
    for query in queue
        .running
        .values()
        .filter(|query| query.client == client)
    {
        query.stop.store(true, Ordering::Relaxed);
    }
}
