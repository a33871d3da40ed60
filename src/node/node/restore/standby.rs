//! Passes the log that follows a restore's target to a shard of a standby region, which needs it to
//! reach that time of its source. See [`RollForward`].
//!
//! Invariant: the restore completes only after every file that was passed on has been
//! authenticated.

use std::iter::Flatten;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::mpsc::{IntoIter, SyncSender, sync_channel};

use tokio::sync::oneshot;

use pontoon_backup::Error;
use pontoon_backup::restore::{Reached, Search};
use pontoon_backup::target::Target;
use pontoon_engine::EngineState;
use pontoon_engine::region::roll_forward::RollForward;
use pontoon_keyspace::transactions::Stamp;
use pontoon_raft::types::Payload;
use pontoon_wal::KIND_NORMAL;

use super::{Batch, abort, pass_on};

/// The side that reads the archive.
pub(super) struct Supplier {
    request: oneshot::Receiver<()>,
    entries: SyncSender<Batch>,
    is_done: Arc<AtomicBool>,
}

/// The side of the thread that builds the data.
pub(super) struct Consumer {
    until_ms: Option<u64>,
    /// Taken when the data has reached the target in its own log.
    request: Option<oneshot::Sender<()>>,
    /// Ends when the [`Supplier`] is dropped.
    entries: Flatten<IntoIter<Batch>>,
    is_done: Arc<AtomicBool>,
    roll_forward: Option<RollForward>,
}

pub(super) fn channel(target: Target) -> (Supplier, Consumer) {
    let (request_sender, request_receiver) = oneshot::channel();
    let (entry_sender, entry_receiver) = sync_channel(1);
    let is_done = Arc::<AtomicBool>::default();

    let supplier = Supplier {
        request: request_receiver,
        entries: entry_sender,
        is_done: is_done.clone(),
    };
    let consumer = Consumer {
        until_ms: match target {
            Target::Time(ms) => Some(ms),
            Target::Newest | Target::Index(_) => None,
        },
        request: Some(request_sender),
        entries: entry_receiver.into_iter().flatten(),
        is_done,
        roll_forward: None,
    };
    (supplier, consumer)
}

impl Supplier {
    /// Sends the entries after `reached`, if the consumer asks for them.
    pub(super) async fn run(self, search: &Search<'_>, reached: Reached) -> Result<(), Error> {
        if self.request.await.is_err() {
            return Ok(());
        }

        let apply = pass_on(self.entries.clone());
        let result = search.replay_after(reached, &self.is_done, apply).await;
        match result {
            Err(error) if abort(self.entries, &error).await => Err(error),
            // If the consumer has failed first, it reports the cause.
            _ => Ok(()),
        }
    }
}

impl Consumer {
    /// Returns the next entry that brings `state` closer to the target, if there is one. Blocks.
    pub(super) fn next_payload(&mut self, state: &EngineState) -> anyhow::Result<Option<Payload>> {
        if let Some(request) = self.request.take() {
            self.roll_forward = RollForward::start(state, self.until_ms);
            if self
                .roll_forward
                .as_ref()
                .is_some_and(RollForward::needs_entries)
            {
                let _ = request.send(());
            }
        }
        let Some(roll_forward) = &mut self.roll_forward else {
            return Ok(None);
        };

        loop {
            if let Some(payload) = roll_forward.next_payload(state)? {
                return Ok(Some(Payload(payload)));
            }
            let needs_entries = roll_forward.needs_entries();
            self.is_done.store(!needs_entries, Relaxed);

            let Some(entry) = self.entries.next().transpose()? else {
                return Ok(None);
            };
            if needs_entries {
                let payload = (entry.kind == KIND_NORMAL).then_some(&entry.body);
                roll_forward.push((entry.id.term, entry.id.index), payload)?;
            }
        }
    }

    /// See [`RollForward::end`].
    pub(super) fn end_in_source(&self) -> Option<Stamp> {
        self.roll_forward.as_ref().map(RollForward::end)
    }
}
