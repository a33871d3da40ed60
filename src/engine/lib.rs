//! Command execution for one shard, without I/O. The primary runs commands in memory ahead of the
//! log and replies when they commit.
//!
//! The commands themselves are in `command`.
//!
//! One lock guards all state (`Engine::lock`). A session holds it while it runs the commands it has
//! read, which makes transactions atomic. The commands between two proposals form one
//! `PendingBatch`. The proposer takes the batch, Raft commits it, and `EngineState::apply` releases
//! the replies that wait for it. If a different entry commits first, `apply` rolls back the
//! uncommitted batches.
//!
//! Invariants: nothing is executed until the entry that opens the epoch has been applied. A reply
//! is released only when the batch it waits for is committed, unless `durability` lets it leave
//! early. After `end_epoch`, memory equals the committed state. The engine depends on neither Raft
//! nor the store; it only produces batches and rows.

pub mod apply;
pub mod blocked;
pub mod budget;
pub mod clock;
pub mod command;
mod data_limit;
pub mod defrag;
pub mod durability;
pub mod evictor;
mod field_expiry;
mod group_commit;
pub mod limits;
pub mod pause;
mod pipeline;
pub mod propagate;
pub mod state;
#[cfg(test)]
mod tests;

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Wake, Waker};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, watch};

pub use self::apply::{Applied, ApplyError};
pub use self::pause::Pause;
pub use self::state::{EngineState, Proposal, Role};

use pontoon_common::background;
use pontoon_common::clock::Clock;
use pontoon_keyspace::Keys;
use pontoon_keyspace::Keyspace;

use self::clock::ClockAnchor;
use crate::command::acl::Users;
use crate::command::batch::Event;
use crate::limits::SETTLE_MAX;

/// How often who waits for the lock looks whether a script has begun to take long.
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// How long who can do without the engine waits for it.
const SOON: Duration = Duration::from_millis(100);

/// Receives what is to be told to subscribers, in order, once committed.
pub type EventSink = Box<dyn Fn(Vec<Event>) + Send + Sync>;

/// Is told of users: as they were, and as they are now.
pub type UsersSink = Box<dyn Fn(&Users, &Users) + Send + Sync>;

/// Is told of work of the engine's own, by the name of its latency event, and how long it took, milliseconds.
pub type LatencySink = Box<dyn Fn(&'static str, u64) + Send + Sync>;

/// Says whether this leader's lease holds now.
type LeaseCheck = Box<dyn Fn() -> bool + Send + Sync>;

/// Takes the service's settings as the core has them.
pub type SettingsSink = Box<dyn FnMut(&mut EngineState) + Send + Sync>;

/// The engine of one node, shared by its sessions, its proposer and its state machine.
pub struct Engine {
    core: Mutex<EngineState>,
    /// Rung when there is something to propose or room to propose it.
    pub propose: Notify,
    /// Whether there still was, or a turn waited for more, when the lock was let go last.
    proposable: AtomicBool,
    /// Holds up sessions while the data or the leader is exchanged.
    pub pause: Pause,
    /// Holds up sessions while what they did commits, before a script has the engine for long.
    pub settling: Pause,
    /// Holds up requests, and no replies, while more is executed than the log has taken: whoever writes faster than the
    /// disk, or does not ask for replies, would fill the memory.
    pub crowded: Pause,
    /// A script has the engine for long: who needs the lock goes on with something else ([`Engine::try_lock`]).
    pub long: Pause,
    /// Raised to end the script that runs.
    pub kill: Arc<AtomicBool>,
    /// Service time as leaders at work wrote it. Apart from the core: who asks for the time does not wait for a command.
    pub course: Arc<Mutex<ClockAnchor>>,
    /// The era whose long scripts are to end: the last one in which this node led, once it is known to be over.
    ended_era: AtomicU64,
    /// Counts roles and epochs: a reply waits within one era.
    era: AtomicU64,
    committed: AtomicU64,
    leading: AtomicBool,
    /// The node is shutting down, so every reply waits for its commit.
    stopping: AtomicBool,
    /// There is no data, or none to be trusted: who needs it waits for the end.
    loading: Pause,
    /// Told of each change of `leading`.
    leads: watch::Sender<bool>,
    /// Set once: each read asks, and what may be replaced costs it more.
    lease: OnceLock<LeaseCheck>,
}

struct Unpark(std::thread::Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Has the calling thread, which parks itself, go on: for threads that wait for what tasks wait for.
pub fn unparks() -> Waker {
    Waker::from(Arc::new(Unpark(std::thread::current())))
}

/// What became of a batch that a reply waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Pending,
    Committed,
    /// The epoch ended before it was seen to commit. It may still take effect.
    Unknown,
}

impl Engine {
    /// An engine that serves nothing until it is given data and a role.
    pub fn new(ks: Keyspace, settings: crate::command::Settings) -> Arc<Engine> {
        Engine::with_clock(ks, settings, Clock::system())
    }

    /// The same, by another machine's clocks.
    pub fn with_clock(
        ks: Keyspace,
        settings: crate::command::Settings,
        time: Clock,
    ) -> Arc<Engine> {
        let core = EngineState::new(ks, settings, time);
        let loading = Pause::default();
        loading.begin();
        Arc::new(Engine {
            course: core.course.clone(),
            core: Mutex::new(core),
            propose: Notify::new(),
            proposable: AtomicBool::new(false),
            pause: Pause::default(),
            settling: Pause::default(),
            crowded: Pause::default(),
            long: Pause::default(),
            kill: Arc::default(),
            ended_era: AtomicU64::new(u64::MAX),
            era: AtomicU64::new(0),
            committed: AtomicU64::new(0),
            leading: AtomicBool::new(false),
            stopping: AtomicBool::new(false),
            loading,
            leads: watch::Sender::new(false),
            lease: OnceLock::new(),
        })
    }

    /// Sets how the lease is checked, once. Until then no lease holds.
    pub fn set_lease(&self, check: impl Fn() -> bool + Send + Sync + 'static) {
        let set = self.lease.set(Box::new(check));
        debug_assert!(set.is_ok(), "it is checked in another way already");
    }

    /// Whether replies from committed data alone may leave at once.
    pub fn lease_valid(&self) -> bool {
        self.lease.get().is_some_and(|holds| holds())
    }

    /// The engine, for as long as the guard lives.
    pub fn lock(&self) -> Guard<'_> {
        Guard::new(self, self.core.lock())
    }

    /// The engine; `None` while a script has it for long. For threads that have others to serve: a script that begins
    /// to take long while they wait does not hold them.
    pub fn try_lock(&self) -> Option<Guard<'_>> {
        while !self.long.active() {
            if let Some(core) = self.core.try_lock_for(LOCK_POLL_INTERVAL) {
                return Some(Guard::new(self, core));
            }
        }
        None
    }

    /// The engine, once no one has it for long: for tasks, which must not hold up their thread. Raft's own run on it, and
    /// its heartbeats go on while a command looks at a million keys.
    pub async fn locked(&self) -> Guard<'_> {
        loop {
            if self.long.active() {
                self.long.over().await;
            } else if let Some(core) = self.core.try_lock_for(LOCK_POLL_INTERVAL) {
                return Guard::new(self, core);
            } else {
                // A lock that is let go tells no task of it.
                tokio::time::sleep(LOCK_POLL_INTERVAL).await;
            }
        }
    }

    /// The engine; `None` where somebody has it for longer than a moment. For tasks that can do without.
    pub async fn locked_soon(&self) -> Option<Guard<'_>> {
        tokio::time::timeout(SOON, self.locked()).await.ok()
    }

    /// Ends the epoch, if there is one. What is taken back may be much: the tasks of this thread, which answer other nodes, go on
    /// meanwhile.
    pub async fn end_epoch(&self) {
        let mut core = self.locked().await;
        background::in_place(|| core.end_epoch());
    }

    /// The same of one era's epoch: while this waits for the lock, that one may end and another be opened.
    pub async fn end_epoch_of(&self, era: u64) {
        let mut core = self.locked().await;
        if core.era() == era {
            background::in_place(|| core.end_epoch());
        }
    }

    /// Whether sessions are held up; then the task is woken when they may go on.
    pub fn holds_up(&self, waker: &Waker) -> bool {
        self.pause.holds(waker) || self.settling.holds(waker)
    }

    /// Holds up the calling thread until all that was executed is committed, or for a bounded time. Sessions must be held up.
    pub fn settle(&self) {
        let waker = unparks();
        let deadline = Instant::now() + SETTLE_MAX;
        while let Some(left) = deadline.checked_duration_since(Instant::now()) {
            let mut core = self.lock();
            let Some(last) = core.unsettled() else {
                return;
            };
            core.wait(last, &waker);
            drop(core);
            std::thread::park_timeout(left);
        }
    }

    /// Ends a script that has the engine for long, or is about to: this node leads no more, and what it does is taken back.
    pub fn end_script(&self) {
        let era = self.era();
        if self.leading() {
            self.ended_era.store(era, Ordering::SeqCst);
        }
        // Looked at after that is written: one that begins now looks at it after it has begun.
        if self.long.active() {
            self.kill.store(true, Ordering::SeqCst);
        }
    }

    /// A script begins, and nobody has killed it yet. One that is to have the engine for long may have been ended already.
    pub fn begin_script(&self, long: bool) {
        self.kill.store(false, Ordering::SeqCst);
        if long && self.scripts_ended() {
            self.kill.store(true, Ordering::SeqCst);
        }
    }

    /// Whether this era's scripts are to end, with nothing left of them.
    pub fn scripts_ended(&self) -> bool {
        self.ended_era.load(Ordering::SeqCst) == self.era()
    }

    /// The current era.
    pub fn era(&self) -> u64 {
        self.era.load(Ordering::Acquire)
    }

    /// Whether this node executes commands as leader.
    pub fn leading(&self) -> bool {
        self.leading.load(Ordering::Acquire)
    }

    /// Whether its data is not there yet.
    pub fn loading(&self) -> bool {
        self.loading.active()
    }

    /// Resolves once its data is there.
    pub async fn loaded(&self) {
        self.loading.over().await;
    }

    /// Whether the proposer has anything to do. Without the lock: it is rung for each request that comes before it has taken
    /// the turn, and Raft, on the same thread, would wait for a command each time.
    pub fn proposable(&self) -> bool {
        self.proposable.load(Ordering::Acquire)
    }

    /// Follows whether this node executes commands as leader.
    pub fn follow_role(&self) -> watch::Receiver<bool> {
        self.leads.subscribe()
    }

    /// What became of a batch of an era, without the lock for the common cases.
    pub fn outcome(&self, era: u64, batch: u64) -> Outcome {
        if batch == 0
            || self.era.load(Ordering::Acquire) == era
                && batch <= self.committed.load(Ordering::Acquire)
        {
            // The era may have changed between the two loads, to one whose batches are fewer or more: look again.
            if batch == 0 || self.era.load(Ordering::Acquire) == era {
                return Outcome::Committed;
            }
        }
        if self.era.load(Ordering::Acquire) == era {
            return Outcome::Pending;
        }
        // Who asks while a script has the engine is woken when it ends, and asks again.
        self.try_lock()
            .map_or(Outcome::Pending, |core| core.outcome(era, batch))
    }
}

/// The engine's lock; publishes what changed under it when it is let go.
pub struct Guard<'a> {
    engine: &'a Engine,
    /// There until the guard is dropped.
    core: Option<MutexGuard<'a, EngineState>>,
}

impl<'a> Guard<'a> {
    fn new(engine: &'a Engine, core: MutexGuard<'a, EngineState>) -> Self {
        Guard {
            engine,
            core: Some(core),
        }
    }
}

impl std::ops::Deref for Guard<'_> {
    type Target = EngineState;

    fn deref(&self) -> &EngineState {
        match &self.core {
            Some(core) => core,
            None => unreachable!("only drop takes it"),
        }
    }
}

impl std::ops::DerefMut for Guard<'_> {
    fn deref_mut(&mut self) -> &mut EngineState {
        match &mut self.core {
            Some(core) => core,
            None => unreachable!("only drop takes it"),
        }
    }
}

/// Has a flag say what is so, under the lock. It is written only where it changes: other threads look at it for each request, and a
/// write takes it out of their processors' caches.
fn publish(flag: &AtomicBool, is: bool) {
    if flag.load(Ordering::Relaxed) != is {
        flag.store(is, Ordering::Release);
    }
}

impl Drop for Guard<'_> {
    fn drop(&mut self) {
        let Some(mut guard) = self.core.take() else {
            return;
        };
        let core = &mut *guard;
        core.ks.drop_unpacked();
        core.tell_of_users();
        core.take_settings();
        core.note_first_write();
        core.release_ready(|| self.engine.lease_valid());
        // Committed first where the era stays, era first where it changes: `outcome` never sees a batch of the
        // new era as committed by the old one's count.
        if self.engine.era.load(Ordering::Relaxed) != core.era {
            self.engine.committed.store(0, Ordering::Release);
            self.engine.era.store(core.era, Ordering::Release);
        }
        if self.engine.committed.load(Ordering::Relaxed) != core.committed {
            self.engine
                .committed
                .store(core.committed, Ordering::Release);
        }
        if core.role == Role::Loading {
            self.engine.loading.begin();
        } else if self.engine.loading.active() {
            self.engine.loading.end();
        }
        let leads = matches!(core.role, Role::Leading { .. });
        if self.engine.leading.load(Ordering::Relaxed) != leads {
            self.engine.leading.store(leads, Ordering::Release);
            self.engine.leads.send_replace(leads);
        }
        let propose = core.take_tell_of_wait() || core.wants_proposal();
        let proposable = propose || core.is_gathering();
        publish(&self.engine.proposable, proposable);
        let wake = std::mem::take(&mut core.wake);
        if core.is_turn_full() {
            self.engine.crowded.begin();
        } else if self.engine.crowded.active() {
            // Under the lock: after it another may have begun it anew.
            self.engine.crowded.end();
        }
        // Who is woken wants the lock: to wake under it makes both wait.
        drop(guard);
        if propose {
            self.engine.propose.notify_one();
        }
        for waker in wake {
            waker.wake();
        }
    }
}
