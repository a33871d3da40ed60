//! What a shard stores as the decider of transactions. An intent without a decision is aborted once
//! its ticket is fenced, so an abort leaves nothing behind that would have to be deleted.
//!
//! Invariants: no transaction commits with a fenced ticket. A decision is deleted only after its
//! participant has committed the finish.

use pontoon_common::fault_injection;
use pontoon_keyspace::system::Table;
use pontoon_keyspace::transactions::{Stamp, Ticket, decision_name, is_committed, is_fenced};

use super::{LOST, Receipt, delete, depend_on, mark_step, put};
use crate::EngineState;
use crate::command::CommandError;

/// Adds the decisions for the `prepared` parts to the pending batch: all of them, or none.
pub(super) fn record(state: &mut EngineState, prepared: &[Receipt]) -> Result<(), CommandError> {
    let is_lost = |part: &Receipt| {
        is_fenced(&state.ks.system, part.ticket)
            && (part.has_changes || !fault_injection::is("read-lock-outlives-lease"))
    };
    if prepared.iter().any(is_lost) {
        return Err(LOST);
    }

    let start = state.savepoint();
    let mut writers = prepared.iter().filter(|part| part.has_changes);
    let recorded = writers.try_for_each(|part| {
        mark_step(state);
        depend_on(state, part.shard, part.stamp)?;
        put(
            state,
            Table::Decisions,
            &decision_name(part.shard, part.ticket),
            b"",
        )
    });
    recorded.inspect_err(|_| state.rollback(start))
}

/// Returns whether the transaction of a `participant`'s part has committed, and makes sure that it
/// cannot do so later. The answer holds once the pending batch has committed.
///
/// `epoch` is the participant's current one. All tickets of any other are fenced together, because
/// a recovered intent can stand for many readers.
///
/// # Errors
/// Fails if the pending batch is full.
pub fn inquire(
    state: &mut EngineState,
    participant: u16,
    epoch: u64,
    ticket: Ticket,
) -> Result<bool, CommandError> {
    if is_committed(&state.ks.system, participant, ticket) {
        return Ok(true);
    }

    let serial = if ticket.epoch == epoch {
        ticket.serial
    } else {
        u64::MAX
    };
    let fence = Ticket { serial, ..ticket };
    if !is_fenced(&state.ks.system, fence) {
        put(
            state,
            Table::Fences,
            &ticket.cluster.to_be_bytes(),
            &fence.encode(),
        )?;
    }
    Ok(false)
}

/// Deletes the decisions that a `participant` has applied up to `stamp` in its log. There is no
/// stamp if that shard has been removed.
///
/// # Errors
/// Fails if the pending batch is full.
pub fn forget(
    state: &mut EngineState,
    participant: u16,
    tickets: &[Ticket],
    stamp: Option<Stamp>,
) -> Result<(), CommandError> {
    if let Some(stamp) = stamp {
        depend_on(state, participant, stamp)?;
    }
    for ticket in tickets {
        delete(
            state,
            Table::Decisions,
            &decision_name(participant, *ticket),
        )?;
    }
    Ok(())
}
