//! Reads cold values on a pool of threads, without the engine's lock.
//!
//! A *fetch* is the set of reads that one owner waits for: a client, the code that applies the log,
//! or the background task. The owner puts the results in memory once all have arrived.
//!
//! Invariant: the threads touch only the store and their fetch, never the engine.

pub(super) mod copies;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};

use pontoon_common::fault_injection;
use pontoon_common::memory::Reservation;
use pontoon_keyspace::Entry;
use pontoon_keyspace::mutation::Mutation;
use pontoon_keyspace::tiering::{self as tiers, ColdKey, ReadError, ValueStore};

use super::loading::UNCHECKED_BYTES;
use super::requests::total_bytes;
use crate::EngineState;

/// The number of reads that the disk works on at once. Further ones wait in the order of arrival.
const THREADS_MAX: usize = 16;
/// A thread exits after this long without work.
const IDLE_MAX: Duration = Duration::from_secs(30);

/// Who waits for a fetch. An owner has one at a time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Owner {
    Client(u64),
    Log,
    Background,
}

#[derive(Default)]
pub struct Fetch(Mutex<Progress>);

#[derive(Default)]
struct Progress {
    unfinished: usize,
    finished: Vec<(ColdKey, Result<Entry, ReadError>, Duration)>,
    waker: Option<Waker>,
    /// The memory for the unfinished reads of a large fetch, so that nobody else is granted it.
    reservation: Reservation,
}

impl Fetch {
    /// Waits until all reads have finished.
    pub async fn finished(&self) {
        std::future::poll_fn(|cx| {
            let mut progress = self.0.lock();
            if progress.unfinished == 0 {
                return Poll::Ready(());
            }
            progress.waker = Some(cx.waker().clone());
            Poll::Pending
        })
        .await;
    }

    fn is_finished(&self) -> bool {
        self.0.lock().unfinished == 0
    }
}

/// A fetch whose results have not been collected.
#[derive(Default)]
struct Open {
    fetch: Arc<Fetch>,
    bytes: u64,
    /// The number of fetches that the owner has started for the same purpose, including this one.
    attempts: u32,
    /// [`EngineState::collect_abandoned`] has seen it finished.
    is_overdue: bool,
}

#[derive(Default)]
pub(super) struct Fetches {
    open: BTreeMap<Owner, Open>,
    /// The memory that the values of all open fetches take once they are read.
    bytes: u64,
    pool: Arc<Pool>,
}

impl Fetches {
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn of(&self, owner: Owner) -> Option<&Arc<Fetch>> {
        self.open.get(&owner).map(|open| &open.fetch)
    }
}

/// The result of [`EngineState::collect`].
pub(super) enum Collected {
    Unfinished,
    /// The owner has no open fetch now, and has made this many attempts.
    Done {
        attempts: u32,
    },
    /// The store is closed, because the node is stopping.
    Closed,
}

impl EngineState {
    /// Opens a fetch without reads. `waker` is woken whenever its last read finishes.
    pub(super) fn open_fetch(&mut self, owner: Owner, attempts: u32, waker: Option<Waker>) {
        let open = self.tiering.fetches.open.entry(owner).or_default();
        open.attempts = attempts + 1;
        open.fetch.0.lock().waker = waker;
    }

    /// Adds reads to the owner's open fetch.
    pub(super) fn start_reads(&mut self, owner: Owner, keys: Vec<ColdKey>) {
        let fetches = &mut self.tiering.fetches;
        let (Some(open), Some(store)) = (fetches.open.get_mut(&owner), tiers::store(&self.ks))
        else {
            return;
        };

        {
            let mut progress = open.fetch.0.lock();
            progress.unfinished += keys.len();
            let bytes = total_bytes(&keys);
            if bytes > UNCHECKED_BYTES {
                progress.reservation.resize(bytes as usize);
            }
        }

        let started = Instant::now();
        for key in keys {
            open.bytes += key.bytes();
            fetches.bytes += key.bytes();
            fetches.pool.submit(Job {
                key,
                store: store.clone(),
                fetch: open.fetch.clone(),
                started,
            });
        }
    }

    /// Closes the owner's fetch if it has finished, and puts its values in memory.
    #[inline]
    pub(super) fn collect(&mut self, owner: Owner) -> Collected {
        match self.tiering.fetches.of(owner) {
            None => Collected::Done { attempts: 0 },
            Some(fetch) if !fetch.is_finished() => Collected::Unfinished,
            Some(_) => self.install_fetch(owner),
        }
    }

    fn install_fetch(&mut self, owner: Owner) -> Collected {
        let open = self.tiering.fetches.open.remove(&owner).unwrap_or_default();
        self.tiering.fetches.bytes -= open.bytes;
        let finished = std::mem::take(&mut open.fetch.0.lock().finished);

        let mut is_closed = false;
        for (key, result, took) in finished {
            if open.bytes > UNCHECKED_BYTES {
                self.note_warmed(key.bytes());
            }

            let is_miss = fault_injection::is("failed-read-is-miss") && self.is_serving();
            let counters = &mut self.tiering.counters;
            match result.map(|entry| tiers::install(&mut self.ks, &key, entry)) {
                Ok(_) if owner == Owner::Background => counters.warmed += 1,
                Ok(_) if owner == Owner::Log => {}
                Ok(_) => counters.record_reads(1, took),
                Err(ReadError::Closed) => is_closed = true,
                Err(_) if is_miss => {
                    let (db, key) = key.id();
                    let _ = self.ctx(0).mutate(Mutation::Del { db, key });
                }
                Err(error) => {
                    tracing::debug!(%error, "a read from the store failed, and will be repeated");
                    counters.failed_reads += 1;
                }
            }
        }

        if is_closed {
            return Collected::Closed;
        }
        Collected::Done {
            attempts: open.attempts,
        }
    }

    /// Closes the fetches that were already finished at the previous call, because their clients
    /// have left or moved to another node.
    pub(super) fn collect_abandoned(&mut self) {
        let mut abandoned = Vec::new();
        for (owner, open) in &mut self.tiering.fetches.open {
            let is_finished = matches!(owner, Owner::Client(_)) && open.fetch.is_finished();
            if std::mem::replace(&mut open.is_overdue, is_finished) && is_finished {
                abandoned.push(*owner);
            }
        }
        for owner in abandoned {
            self.install_fetch(owner);
        }
    }
}

struct Job {
    key: ColdKey,
    store: Arc<dyn ValueStore>,
    fetch: Arc<Fetch>,
    started: Instant,
}

impl Job {
    fn finish(self, result: Result<Entry, ReadError>) {
        let waker = {
            let mut progress = self.fetch.0.lock();
            let took = self.started.elapsed();
            progress.reservation.spend(self.key.bytes() as usize);
            progress.finished.push((self.key, result, took));
            progress.unfinished -= 1;
            progress.waker.clone().filter(|_| progress.unfinished == 0)
        };
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    fn run(self) {
        let result = self.key.read(&*self.store);
        self.finish(result);
    }

    /// Reads in the middle of `latency`, so that the key can change both before and after the read.
    async fn simulate(self, latency: Duration) {
        tokio::time::sleep(latency / 2).await;
        let result = self.key.read(&*self.store);
        tokio::time::sleep(latency / 2).await;
        self.finish(result);
    }
}

#[derive(Default)]
struct Pool {
    queue: Mutex<Queue>,
    has_jobs: Condvar,
}

#[derive(Default)]
struct Queue {
    jobs: VecDeque<Job>,
    threads: usize,
    idle_threads: usize,
}

impl Pool {
    fn submit(self: &Arc<Self>, job: Job) {
        if let Some(latency) = job.store.simulated_latency() {
            tokio::spawn(job.simulate(latency));
            return;
        }

        // Wake only one thread, because the caller holds the engine's lock. It wakes the next.
        let mut queue = self.queue.lock();
        queue.jobs.push_back(job);
        if queue.jobs.len() == 1 {
            self.recruit(&mut queue);
        }
        if queue.threads == 0 {
            queue.jobs.drain(..).for_each(Job::run);
        }
    }

    /// Makes one more thread look at the queue, if the limit allows.
    fn recruit(self: &Arc<Self>, queue: &mut Queue) {
        if queue.idle_threads > 0 {
            self.has_jobs.notify_one();
        } else if queue.threads < THREADS_MAX {
            let pool = self.clone();
            let builder = std::thread::Builder::new().name("cold-reads".into());
            queue.threads += usize::from(builder.spawn(move || pool.serve()).is_ok());
        }
    }

    fn serve(self: Arc<Self>) {
        let mut queue = self.queue.lock();
        loop {
            while let Some(job) = queue.jobs.pop_front() {
                if !queue.jobs.is_empty() {
                    self.recruit(&mut queue);
                }
                MutexGuard::unlocked(&mut queue, || job.run());
            }

            queue.idle_threads += 1;
            let is_expired = self.has_jobs.wait_for(&mut queue, IDLE_MAX).timed_out();
            queue.idle_threads -= 1;
            if is_expired && queue.jobs.is_empty() {
                queue.threads -= 1;
                return;
            }
        }
    }
}
