//! Chooses the proposer task to wake for a batch.
//!
//! A single node has a proposer on each client thread, so that the thread which has executed a
//! write need not wake another. Without such proposers, [`Engine::propose`] is notified.
//!
//! Invariant: no wakeup is lost. A proposer that exits passes one on.

use std::sync::Arc;
use std::thread::ThreadId;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::{Engine, EngineState, durability};

/// The limits of a lone write. The sender of a larger batch probably has more requests on their
/// way, which should run during its sync.
const LONE_CHANGES_MAX: u64 = 16;
const LONE_BYTES_MAX: usize = 16 * 1024;

/// The proposers on client threads.
#[derive(Default)]
pub(crate) struct LocalProposers(Mutex<Vec<(ThreadId, Arc<Notify>)>>);

/// Receives the wakeups for the batches of one thread, until it is dropped.
pub struct Registration<'a> {
    engine: &'a Engine,
    pub wakeups: Arc<Notify>,
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        let mut proposers = self.engine.local_proposers.0.lock();
        proposers.retain(|(_, wakeups)| !Arc::ptr_eq(wakeups, &self.wakeups));
        drop(proposers);
        wake(self.engine);
    }
}

pub(crate) fn this_thread() -> ThreadId {
    thread_local!(static ID: ThreadId = std::thread::current().id());
    ID.with(|id| *id)
}

/// Registers a proposer that runs on the calling thread.
pub fn register(engine: &Engine) -> Registration<'_> {
    let wakeups = Arc::new(Notify::new());
    let mut proposers = engine.local_proposers.0.lock();
    proposers.push((this_thread(), wakeups.clone()));
    Registration { engine, wakeups }
}

/// Wakes the calling thread's proposer, or else another.
pub fn wake(engine: &Engine) {
    let thread = this_thread();
    let proposers = engine.local_proposers.0.lock();
    let own = proposers.iter().find(|(id, _)| *id == thread);
    match own.or(proposers.first()) {
        Some((_, wakeups)) => wakeups.notify_one(),
        None => engine.propose.notify_one(),
    }
}

/// Whether the pending batch is small, and only one synchronous client, on the calling thread,
/// waits for it.
pub fn is_lone_write(state: &EngineState) -> bool {
    state.commits.sole_waiter == Some((state.batch(), this_thread()))
        && state.pending_changes() <= LONE_CHANGES_MAX
        && state.pending_bytes() <= LONE_BYTES_MAX
        && !durability::is_window_open(state)
}
