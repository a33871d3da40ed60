//! WAIT and WAITAOF. A client gets its reply when enough standbys have logged everything executed
//! before its request or, at its timeout, with the number that have.
//!
//! Invariant: a waiting client is also queued in the engine, on no key and with the same reply
//! slot. CLIENT UNBLOCK, loss of leadership and disconnection therefore end this wait like any
//! other. The leftover entry here is dropped at the next poll.

use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use tokio::sync::Notify;

use pontoon_engine::command::blocking::{Block, Kind, ReplySlot};
use pontoon_engine::{EngineState, Outcome};
use pontoon_resp::ReplyBuffer;

use super::Server;

/// What the standbys are to have.
#[derive(Debug, Clone, Copy)]
pub enum Target {
    /// The log up to this index.
    Index(u64),
    /// A batch that is not committed yet; from then on, the log as it was then.
    Batch { era: u64, batch: u64 },
}

/// What a command waits for.
#[derive(Debug, Clone, Copy)]
pub struct WaitTarget {
    pub target: Target,
    pub standbys: usize,
    /// The reply has two numbers: WAITAOF.
    pub aof: bool,
    /// Milliseconds; 0: for ever.
    pub timeout_ms: u64,
}

impl WaitTarget {
    /// How its session stands in line: for no key.
    pub fn block(&self) -> Block {
        Block {
            keys: Vec::new(),
            kind: Kind::List,
            timeout_ms: self.timeout_ms,
            timeout_at: 0,
            on_gone: false,
            null_array: true,
            args: None,
        }
    }

    /// The reply that so many standbys have it. What is committed is synced here too.
    pub fn write(&self, out: &mut ReplyBuffer, standbys: usize) {
        if self.aof {
            out.array(2);
            out.int(1);
        }
        out.len_int(standbys);
    }
}

struct Waiting {
    client: u64,
    parcel: Arc<ReplySlot>,
    wanted: WaitTarget,
}

impl Waiting {
    fn in_line(&self, core: &EngineState) -> bool {
        let waiter = core.blocking.get(self.client);
        waiter.is_some_and(|w| Arc::ptr_eq(&w.parcel, &self.parcel))
    }
}

/// Everybody who waits for standbys: no more than there are clients, and those that left since the last look.
#[derive(Default)]
pub struct Acks {
    waiting: Mutex<Vec<Waiting>>,
    somebody: Notify,
    /// How many standbys answered, and when that was looked at.
    pub(super) reachable: Mutex<Option<(Instant, usize)>>,
}

impl Acks {
    /// A client waits, and stands in line with this parcel.
    pub fn add(&self, client: u64, parcel: Arc<ReplySlot>, wanted: WaitTarget) {
        self.waiting.lock().push(Waiting {
            client,
            parcel,
            wanted,
        });
        self.somebody.notify_one();
    }

    /// Resolves when somebody waits.
    pub async fn somebody(&self) {
        while self.waiting.lock().is_empty() {
            self.somebody.notified().await;
        }
    }
}

impl Server {
    /// Standbys that have the log up to an index.
    pub fn standbys_with(&self, index: u64) -> usize {
        let followers = (self.facts)().followers;
        followers.iter().filter(|f| f.1 >= index).count()
    }

    /// Answers those in WAIT for whom enough standbys have enough. To be called when a standby, or this node, has more.
    pub fn serve_acks(&self, core: &mut EngineState) {
        // Looked at once for all of them: the engine is held meanwhile.
        let followers = (self.facts)().followers;
        let standbys_with = |index: u64| followers.iter().filter(|f| f.1 >= index).count();
        self.acks.waiting.lock().retain_mut(|w| {
            if !w.in_line(core) {
                return false;
            }
            let n = has(core, &mut w.wanted, standbys_with);
            if n < w.wanted.standbys {
                return true;
            }
            core.unblock(w.client, |out| w.wanted.write(out, n));
            false
        });
    }

    /// Ends a client's wait, whatever for, as if its time were over; says whether it waited.
    pub fn end_wait(&self, core: &mut EngineState, client: u64) -> bool {
        let mut waiting = self.acks.waiting.lock();
        let at = waiting
            .iter()
            .position(|w| w.client == client && w.in_line(core));
        let Some(mut ended) = at.map(|at| waiting.swap_remove(at)) else {
            if !core.blocking.contains(client) {
                return false;
            }
            // That nothing was there is a read like any other.
            let wait = if self.engine.lease_valid() {
                core.unsettled().unwrap_or(0)
            } else {
                core.want_mark()
            };
            return core.unblock_after(client, wait, ReplyBuffer::null_array);
        };
        let n = has(core, &mut ended.wanted, |index| self.standbys_with(index));
        core.unblock(client, |out| ended.wanted.write(out, n))
    }
}

/// Standbys that have what is wanted.
fn has(core: &EngineState, wanted: &mut WaitTarget, standbys_with: impl Fn(u64) -> usize) -> usize {
    if let Target::Batch { era, batch } = wanted.target
        && core.outcome(era, batch) == Outcome::Committed
    {
        wanted.target = Target::Index(core.applied.0);
    }
    match wanted.target {
        Target::Index(index) => standbys_with(index),
        Target::Batch { .. } => 0,
    }
}
