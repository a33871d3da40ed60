//! Runs consecutive requests of a pipeline as one transaction. No write is then seen, or survives a
//! failover, without those before it, and no read misses what an earlier one could have seen.
//!
//! Invariant: a batch is tried only once, and changes nothing if it fails.

use std::sync::atomic::Ordering::Relaxed;

use bytes::{Bytes, BytesMut};

use super::Interruption;
use super::history::History;
use super::transaction::Transaction;
use crate::shards::participant::wire::OpKind;
use crate::shards::router::Caller;

/// A command whose keys all have one slot.
pub(crate) struct Command {
    pub slot: u16,
    pub args: Vec<Bytes>,
}

/// Returns the replies, which are empty if the batch has failed, or `None` if its outcome is
/// unknown.
pub(crate) async fn run(
    caller: Caller,
    commands: Vec<Command>,
    may_write: bool,
) -> Option<BytesMut> {
    let map = caller.map();
    let mut history = History::default();
    let mut transaction = Transaction::new(&caller, &map, &mut history, None);
    // The decider takes no locks, and the last write is the likeliest to be for a busy queue.
    transaction.batch_decider = commands.last().map(|command| map.owner(command.slot));

    let queue = |Command { slot, args }| transaction.queue(map.owner(slot), OpKind::Command, args);
    let ids: Vec<_> = commands.into_iter().map(queue).collect();

    let mut replies = BytesMut::new();
    match transaction.commit(may_write).await {
        Ok(()) => {
            caller.shards.coordinator.crossing.fetch_add(1, Relaxed);
            for id in ids {
                replies.extend_from_slice(&transaction.take_reply(id));
            }
        }
        Err(Interruption::UnknownOutcome) => return None,
        Err(_) => transaction.abort(),
    }
    Some(replies)
}
