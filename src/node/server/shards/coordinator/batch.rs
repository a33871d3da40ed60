//! Runs consecutive writes of a pipeline as one transaction, so that none is seen, or survives a
//! failover, without those before it.
//!
//! Invariant: if the transaction fails for any reason, the writes run one after another, and each
//! gets the reply that it would get alone.

use std::sync::atomic::Ordering::Relaxed;

use bytes::{Bytes, BytesMut};

use super::Interruption;
use super::history::History;
use super::transaction::Transaction;
use crate::shards::participant::wire::OpKind;
use crate::shards::router::{Caller, Failure};

/// A command whose keys all have one slot.
pub(crate) struct Write {
    pub slot: u16,
    pub args: Vec<Bytes>,
}

/// Returns the replies, or `None` if an outcome is unknown.
pub(crate) async fn run(caller: Caller, writes: Vec<Write>) -> Option<BytesMut> {
    match run_together(&caller, &writes).await {
        Ok(replies) => Some(replies),
        Err(Interruption::UnknownOutcome) => None,
        Err(interruption) => {
            if matches!(interruption, Interruption::Conflict) {
                caller.note_conflict();
            }
            run_in_turn(&caller, &writes).await
        }
    }
}

async fn run_together(caller: &Caller, writes: &[Write]) -> Result<BytesMut, Interruption> {
    let map = caller.map();
    let mut history = History::default();
    let mut transaction = Transaction::new(caller, &map, &mut history, None);
    // The decider takes no locks, and the last write is the likeliest to be for a busy queue.
    transaction.batch_decider = writes.last().map(|write| map.owner(write.slot));

    let mut queue = |write: &Write| {
        transaction.queue(map.owner(write.slot), OpKind::Command, write.args.clone())
    };
    let ids: Vec<_> = writes.iter().map(&mut queue).collect();
    if let Err(interruption) = transaction.commit(true).await {
        if !matches!(interruption, Interruption::UnknownOutcome) {
            transaction.abort();
        }
        return Err(interruption);
    }
    caller.shards.coordinator.crossing.fetch_add(1, Relaxed);

    let mut replies = BytesMut::new();
    for id in ids {
        replies.extend_from_slice(&transaction.take_reply(id));
    }
    Ok(replies)
}

async fn run_in_turn(caller: &Caller, mut writes: &[Write]) -> Option<BytesMut> {
    let mut replies = BytesMut::new();
    while let Some(first) = writes.first() {
        let map = caller.map();
        let session = caller.session(map.owner(first.slot));
        let is_here = |write: &&Write| map.owner(write.slot) == session.shard;
        let here = writes.iter().take_while(is_here);
        let calls: Vec<_> = here.map(|write| session.send(&write.args)).collect();

        for call in calls {
            let result = call.await;
            let is_declined = result == Err(Failure::Declined);
            if is_declined && caller.reload_map().await.is_ok() {
                break;
            }

            replies.unsplit(match result {
                Ok(reply) => reply,
                Err(Failure::Lost(_)) => return None,
                Err(failure) => failure.reply(),
            });
            writes = &writes[1..];
        }
    }
    Some(replies)
}
