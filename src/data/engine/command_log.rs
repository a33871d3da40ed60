//! Passes the commands of a volatile engine to a log, such as Redis's append-only file.
//!
//! A batch commits once the log has written its commands. The log also syncs them first if the
//! durability is `sync`, or a connection that has chosen `sync` waits for the batch.
//!
//! Invariant: the log receives the commands in the order of their execution.

use std::sync::Arc;

use crate::EngineState;
use crate::command::propagate::append::{Appended, Format};
use crate::durability::{self, Durability};
use crate::limits::DEFERRED_BYTES_MAX;

/// Where the commands go. The log deals with its own failures.
pub trait CommandLog: Send + Sync {
    /// Accepts commands, without I/O. The engine is locked.
    fn queue(&self, commands: Appended);

    /// Writes the queued commands if that is quick, and returns whether it did.
    fn try_write(&self) -> bool;

    /// Writes the queued commands. With `sync`, blocks until all commands so far are on disk.
    fn write(&self, sync: bool);
}

/// The engine's state for its log.
#[derive(Default)]
pub(crate) struct Logging {
    log: Option<Arc<dyn CommandLog>>,
    pub pending: Appended,
    format: Format,
    /// Whether even the replies of `async` durability wait for the write.
    replies_wait: bool,
    needs_sync: bool,
    /// Whether a blocked client may need the sync of whichever batch serves it.
    has_blocked_sync_client: bool,
}

/// What a batch needs of the log before it commits.
pub(crate) struct LogWrite {
    pub log: Arc<dyn CommandLog>,
    pub sync: bool,
}

/// Starts or stops logging.
pub fn set(state: &mut EngineState, log: Option<Arc<dyn CommandLog>>, format: Format) {
    queue_pending(state);
    state.record.set_logged(log.is_some());
    state.logging.log = log;
    state.logging.format = format;
}

#[inline]
pub fn is_on(state: &EngineState) -> bool {
    state.logging.log.is_some()
}

/// Sets whether the replies of `async` durability wait until their commands are written.
pub fn set_replies_wait(state: &mut EngineState, replies_wait: bool) {
    state.logging.replies_wait = replies_wait;
}

pub(crate) fn replies_wait(state: &EngineState) -> bool {
    state.logging.replies_wait
}

/// Makes the pending batch commit only after a sync. If the client `is_blocked`, that holds for
/// every batch until no client is blocked.
pub fn require_sync(state: &mut EngineState, is_blocked: bool) {
    state.logging.needs_sync = true;
    state.logging.has_blocked_sync_client |= is_blocked;
}

/// Returns a batch that commits once all executed commands are on disk.
pub fn sync_all(state: &mut EngineState) -> u64 {
    require_sync(state, false);
    state.force_proposal()
}

/// Ends the log's current files here, for example because a replica's full sync is about to change
/// the data without commands.
pub fn interrupt(state: &mut EngineState) {
    state.logging.pending.ends_in_gap = is_on(state);
}

/// Gives the log all commands that have been executed.
pub fn queue_pending(state: &mut EngineState) {
    let Logging { log, pending, .. } = &mut state.logging;
    let has_news = !pending.bytes.is_empty() || pending.ends_in_gap;
    if let Some(log) = log.as_ref().filter(|_| has_news) {
        let queued = std::mem::take(pending);
        // Under load, the next batch has about as many commands.
        if queued.bytes.len() <= DEFERRED_BYTES_MAX {
            pending.bytes.reserve(queued.bytes.len());
        }
        log.queue(queued);
    }
}

/// Adds the recorded commands of a finished request to the pending ones.
pub(crate) fn add_recorded(state: &mut EngineState, atomic: bool) {
    // Without a mutation, the commands have changed nothing, and no batch would write them.
    if is_on(state) && !state.pending.is_empty() {
        let logging = &mut state.logging;
        let format = &logging.format;
        let record = &mut state.record;
        if record.has_replicas() {
            logging.pending.add(&record.commands, atomic, format);
        } else {
            logging
                .pending
                .add_or_take(&mut record.commands, atomic, format);
        }
    }
}

/// Queues the commands of the batch that has just been proposed.
pub(crate) fn after_proposal(state: &mut EngineState) -> Option<LogWrite> {
    let log = state.logging.log.clone()?;
    queue_pending(state);

    let logging = &mut state.logging;
    let is_awaited = std::mem::take(&mut logging.needs_sync) || logging.has_blocked_sync_client;
    logging.has_blocked_sync_client &= !state.blocking.is_empty();
    let sync = is_awaited || durability::mode(state) == Durability::Sync;
    Some(LogWrite { log, sync })
}
