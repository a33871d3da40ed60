//! The threads on which a coordinator runs scripts, without the engine's lock. Each has its own Lua
//! VM (`pool/thread.rs`), and hands the script's commands to the coordinator as [`Event`]s.
//!
//! Invariants: a thread waits for [`Run::resume`] after each event but its last. It returns to the
//! pool only after that last event, so a late attempt to stop a script cannot hit the next one.

mod thread;

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, SemaphorePermit};
use tokio::time::Instant;

use pontoon_common::limits::THREAD_STACK_LEN;
use pontoon_engine::command::CommandError;
use pontoon_resp::Proto;
use pontoon_script::Ended;

use super::program::Program;
use super::seeds::Seed;

/// The most scripts that a node coordinates at once, besides a large one. Further ones wait.
const THREADS_MAX: usize = 32;
/// SCRIPT KILL spares younger scripts, because unlike in Redis, it can arrive while any script runs.
const KILLABLE_AGE: Duration = Duration::from_secs(1);

const NO_THREAD: CommandError =
    CommandError::new("ERR the node cannot run the script on a thread; nothing was changed");

/// One run of a script.
pub(crate) struct Job {
    pub program: Program,
    /// The calling command.
    pub command: Vec<Bytes>,
    pub proto: Proto,
    pub seed: Seed,
    /// The script need not wait for a command whose reply it discards.
    pub may_defer: bool,
    /// The script gets as much memory as a local one. Only one such script runs at a time.
    pub is_large: bool,
}

/// A `redis.call` or `redis.pcall`.
pub(crate) struct Call {
    pub args: Vec<Bytes>,
    pub is_resp3: bool,
}

pub(crate) struct Event {
    /// The commands since the last event. The script has gone on as if they had succeeded.
    pub deferred: Vec<Call>,
    pub need: Need,
}

/// What a script needs in order to go on.
pub(crate) enum Need {
    /// The deferred commands have reached their limit.
    Room,
    Reply(Call),
    /// 1 or 0, for whether the user may run this command.
    Permission(Call),
    /// The script has ended, with this reply unless it has failed.
    Nothing(Result<(Ended, BytesMut), CommandError>),
}

/// What a thread shares with the pool.
#[derive(Default)]
struct Signals {
    has_event: Notify,
    is_stopped: AtomicBool,
    /// The VM's own copy of `is_stopped`, which it clears when it loads a library.
    kill: Arc<AtomicBool>,
}

impl Signals {
    fn set_stopped(&self, is_stopped: bool) {
        self.is_stopped.store(is_stopped, Relaxed);
        self.kill.store(is_stopped, Relaxed);
    }
}

/// The pool's end of a thread, which exits when this is dropped.
struct Worker {
    /// Each job comes with the divisor of the free memory that it may use.
    jobs: mpsc::Sender<(Job, usize)>,
    replies: mpsc::Sender<BytesMut>,
    events: mpsc::Receiver<Event>,
    signals: Arc<Signals>,
}

impl Worker {
    fn start() -> Result<Worker, CommandError> {
        let (jobs, job_queue) = mpsc::channel();
        let (replies, reply_queue) = mpsc::channel();
        let (event_queue, events) = mpsc::channel();
        let signals = Arc::<Signals>::default();

        let channel = thread::Channel {
            events: event_queue,
            replies: reply_queue,
            signals: signals.clone(),
        };
        std::thread::Builder::new()
            .name("shard-scripts".into())
            .stack_size(THREAD_STACK_LEN)
            .spawn(move || thread::serve(&job_queue, &channel))
            .map_err(|_| NO_THREAD)?;
        Ok(Worker {
            jobs,
            replies,
            events,
            signals,
        })
    }
}

struct Running {
    since: Instant,
    is_function: bool,
    signals: Arc<Signals>,
}

pub(crate) struct Pool {
    permits: Semaphore,
    large_permit: Semaphore,
    idle: Mutex<Vec<Worker>>,
    /// The oldest comes first.
    running: Mutex<Vec<Running>>,
}

impl Default for Pool {
    fn default() -> Pool {
        Pool {
            permits: Semaphore::new(THREADS_MAX),
            large_permit: Semaphore::new(1),
            idle: Mutex::default(),
            running: Mutex::default(),
        }
    }
}

impl Pool {
    /// Waits for a free thread, and starts a script on it. If the caller `is_simulated`, it blocks
    /// whenever the script runs, so that their steps have only one possible order.
    pub(crate) async fn start(
        &self,
        job: Job,
        is_simulated: bool,
    ) -> Result<Run<'_>, CommandError> {
        let permits = if job.is_large {
            &self.large_permit
        } else {
            &self.permits
        };
        let permit = permits.acquire().await.map_err(|_| NO_THREAD)?;
        let idle = self.idle.lock().pop();
        let worker = idle.map_or_else(Worker::start, Ok)?;
        worker.signals.set_stopped(false);

        let mut running = self.running.lock();
        running.push(Running {
            since: Instant::now(),
            is_function: job.program.is_function,
            signals: worker.signals.clone(),
        });
        // The shares of 1/6, 1/12, 1/20 and so on add up to less than one half.
        let memory_divisor = if job.is_large {
            1
        } else {
            (running.len() + 1) * (running.len() + 2)
        };
        drop(running);

        // If the thread has died, the run finds its channel closed.
        let _ = worker.jobs.send((job, memory_divisor));
        Ok(Run {
            pool: self,
            signals: worker.signals.clone(),
            worker: Some(worker),
            is_simulated,
            _permit: permit,
        })
    }

    /// Stops the oldest script or function that has run for long. Returns whether there was one.
    pub(super) fn kill(&self, is_function: bool) -> bool {
        let running = self.running.lock();
        let oldest = running.iter().find(|script| {
            script.is_function == is_function && !script.signals.is_stopped.load(Relaxed)
        });
        let victim = oldest.filter(|script| script.since.elapsed() >= KILLABLE_AGE);
        victim
            .map(|script| script.signals.set_stopped(true))
            .is_some()
    }

    /// Frees the VMs of the idle threads.
    pub(super) fn shrink(&self) {
        self.idle.lock().clear();
    }
}

/// A script on one of the threads. Dropping this before the script's end also discards the thread.
pub(crate) struct Run<'a> {
    pool: &'a Pool,
    signals: Arc<Signals>,
    /// `None` once the script has ended.
    worker: Option<Worker>,
    is_simulated: bool,
    _permit: SemaphorePermit<'a>,
}

impl Run<'_> {
    /// Returns the script's next event. No event is lost if this is cancelled.
    ///
    /// # Errors
    /// Fails if the script was killed, or its thread has died.
    pub(crate) async fn next(&mut self) -> Result<Event, CommandError> {
        let event = self.receive().await?;
        let has_ended = matches!(event.need, Need::Nothing(_));
        if has_ended {
            self.unregister();
        }

        let is_killed = self.signals.is_stopped.load(Relaxed);
        if has_ended {
            self.pool.idle.lock().extend(self.worker.take());
        }
        if is_killed {
            return Err(super::host::KILLED);
        }
        Ok(event)
    }

    async fn receive(&mut self) -> Result<Event, CommandError> {
        loop {
            let events = &self.worker.as_ref().ok_or(NO_THREAD)?.events;
            if self.is_simulated {
                return events.recv().map_err(|_| NO_THREAD);
            }
            match events.try_recv() {
                Ok(event) => return Ok(event),
                Err(mpsc::TryRecvError::Disconnected) => return Err(NO_THREAD),
                Err(mpsc::TryRecvError::Empty) => {}
            }
            self.signals.has_event.notified().await;
        }
    }

    /// Gives the script what its last event has asked for.
    pub(crate) fn resume(&mut self, reply: BytesMut) {
        if let Some(worker) = &self.worker {
            let _ = worker.replies.send(reply);
        }
    }

    /// Stops a script that waits for [`Run::resume`], and keeps its thread for the next one.
    pub(crate) async fn cancel(mut self) {
        if self.worker.is_some() {
            self.signals.set_stopped(true);
            self.resume(BytesMut::new());
            let _ = self.next().await;
        }
    }

    fn unregister(&self) {
        let mut running = self.pool.running.lock();
        running.retain(|script| !Arc::ptr_eq(&script.signals, &self.signals));
    }
}

impl Drop for Run<'_> {
    fn drop(&mut self) {
        if self.worker.is_some() {
            self.signals.set_stopped(true);
            self.unregister();
        }
    }
}
