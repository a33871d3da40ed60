//! A shard's side of transactions across shards: two-phase commit with two-phase locking.
//!
//! A transaction has a *part* on each of its shards (`parts`). The part's commands run `tentative`ly,
//! which yields their replies and mutations. Others wait for its keys in a `queue`.
//!
//! 1. **Prepare.** Each shard but one commits an *intent*, with its locks and mutations.
//! 2. **Decide.** The last one, the *decider*, commits its own mutations together with a decision
//!    for each intent (`decisions`). That is the transaction's only point of commit.
//! 3. **Finish.** The others apply their intents and unlock. The decider then deletes its decisions.
//! 4. **Recover.** A shard that hears no outcome asks the decider, which commits a *fence*: no
//!    transaction can commit with that ticket or an older one any more.
//!
//! Invariants:
//! - A prepared part keeps its locks, also through failovers, until its outcome is known.
//! - The log entry of each step has no earlier time than that of the step before, as long as the
//!   clocks differ by at most [`SKEW_MAX_MS`]. A restore to one time thus tears no transaction.

pub mod decisions;
pub mod parts;
pub mod queue;
pub mod tentative;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::BytesMut;

use pontoon_common::fault_injection;
use pontoon_keyspace::clock_offset::ClockOffset;
use pontoon_keyspace::locks::Locks;
use pontoon_keyspace::mutation::Mutation;
use pontoon_keyspace::system::Table;
use pontoon_keyspace::transactions::{Stamp, Ticket, dependencies};
use pontoon_resp::{Proto, ReplyBuffer};

use crate::EngineState;
use crate::command::CommandError;
use crate::command::blocking::{BlockedReply, ReplySlot};

/// How far the times in the log may run ahead of this shard's clock.
pub const SKEW_MAX_MS: u64 = 1000;

pub const LOCKED: CommandError =
    CommandError::new("TRYAGAIN a key is locked by a transaction across shards");

pub const LOST: CommandError =
    CommandError::new("TRYAGAIN the transaction has lost its locks; nothing was changed");

/// A shard's confirmation that it has prepared or committed its part.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Receipt {
    pub shard: u16,
    pub has_changes: bool,
    pub ticket: Ticket,
    /// An entry of the shard's log that is not before its intent or decision.
    pub stamp: Stamp,
}

impl Receipt {
    /// The stamp of a standby region, whose parts can end at any time, even once they are prepared.
    pub const REVOCABLE: Stamp = Stamp {
        time_ms: 0,
        index: u64::MAX,
    };
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Statistics {
    /// The transactions that this node has committed as their decider.
    pub commits: u64,
    /// The parts that were aborted.
    pub aborts: u64,
    /// The parts for whose outcome this node had to ask.
    pub recoveries: u64,
    pub lock_waits: u64,
    pub lock_wait_us: u64,
    pub lock_timeouts: u64,

    // The current state.
    pub locked_keys: u64,
    pub waiting: u64,
    pub intents: u64,
    pub decisions: u64,
    pub bytes: u64,
}

/// The state that lasts for one era, and the counters.
#[derive(Default)]
pub(crate) struct Transactions {
    parts: parts::Parts,
    queue: queue::Queue,
    /// The memory of the parts and the queue.
    bytes: usize,
    /// The earliest internal time that the next log entry may have.
    floor_ms: u64,
    has_reported_skew: bool,
    /// The uncommitted batches that hold a step of the protocol, and the last committed one.
    steps: VecDeque<u64>,
    last_step: Stamp,
    replies: Vec<HeldReply>,
    pub(crate) counters: Statistics,
}

struct HeldReply {
    era: u64,
    batch: u64,
    reply: BytesMut,
    slot: Arc<ReplySlot>,
}

impl HeldReply {
    /// Without a `stamp`, the connection finds the batch's outcome unknown, and closes.
    fn deliver(mut self, stamp: Option<Stamp>) {
        self.reply
            .extend_from_slice(&stamp_reply(stamp.unwrap_or_default()));
        self.slot.deliver(BlockedReply {
            reply: self.reply,
            era: self.era,
            wait: if stamp.is_some() { 0 } else { self.batch },
            ran: None,
            unserved: None,
        });
    }
}

/// Encodes a stamp as a bulk string.
pub fn stamp_reply(stamp: Stamp) -> BytesMut {
    let mut reply = ReplyBuffer::new(Proto::Resp2);
    reply.bulk(&stamp.encode());
    reply.take()
}

pub fn statistics(state: &EngineState) -> Statistics {
    let entries = |table| state.ks.system.table(table).size().0 as u64;
    Statistics {
        locked_keys: Locks::of(&state.ks).len() as u64,
        waiting: state.transactions.queue.count() as u64,
        intents: entries(Table::Intents),
        decisions: entries(Table::Decisions),
        bytes: bytes(state),
        ..state.transactions.counters
    }
}

/// The memory of all locks, parts, intents and decisions.
#[inline]
pub(crate) fn bytes(state: &EngineState) -> u64 {
    (state.transactions.bytes + Locks::of(&state.ks).bytes()) as u64
}

/// The cluster time that a log entry would get now.
pub fn log_time_ms(state: &EngineState) -> u64 {
    ClockOffset::of(&state.ks).to_cluster(state.now_ms().max(state.transactions.floor_ms))
}

/// A log entry that is not before any committed intent, decision or finish of this primary.
pub fn last_step(state: &EngineState) -> Stamp {
    state.transactions.last_step
}

/// Returns the batch whose commit shows that everything executed so far is committed, and that this
/// node still was the primary. Returns 0 if that is known already.
pub fn confirming_batch(state: &mut EngineState, has_lease: bool) -> u64 {
    if has_lease {
        state.last_uncommitted_batch().unwrap_or(0)
    } else {
        state.force_proposal()
    }
}

/// Delivers `reply` and the [`last_step`] once the pending batch, which has a step, is committed.
pub fn reply_with_stamp(state: &mut EngineState, reply: BytesMut) -> Arc<ReplySlot> {
    debug_assert!(!state.pending.is_empty());
    state.end_deferral();

    let slot = Arc::<ReplySlot>::default();
    let held = HeldReply {
        era: state.era(),
        batch: state.batch(),
        reply,
        slot: slot.clone(),
    };
    state.transactions.replies.push(held);
    slot
}

fn applied_stamp(state: &EngineState) -> Stamp {
    Stamp {
        time_ms: state.sequence.time_ms,
        index: state.applied.0,
    }
}

/// Called when a batch of this primary has committed.
pub(crate) fn after_commit(state: &mut EngineState, batch: u64) {
    let stamp = applied_stamp(state);
    let transactions = &mut state.transactions;
    if transactions.steps.front() == Some(&batch) {
        transactions.steps.pop_front();
        transactions.last_step = stamp;
    }

    for held in transactions
        .replies
        .extract_if(.., |held| held.batch <= batch)
    {
        held.deliver(Some(transactions.last_step));
    }
}

/// Drops everything that is not stored.
pub(crate) fn end_era(state: &mut EngineState) {
    parts::unlock_all(state);
    queue::wake_all(state);

    let ended = std::mem::take(&mut state.transactions);
    state.transactions.counters = ended.counters;
    for held in ended.replies {
        held.deliver(None);
    }
}

/// Takes over the intents of earlier primaries, before any command runs.
pub(crate) fn start_leading(state: &mut EngineState) {
    state.transactions.last_step = applied_stamp(state);
    if !crate::region::is_standby(state) {
        parts::recover(state);
    }
}

/// Drops the parts of a standby region. Their requests start again, and the source finishes any
/// intents.
pub(crate) fn forget_parts(state: &mut EngineState) {
    parts::forget_all(state);
    queue::wake_all(state);
}

/// Keeps the next log entry from having an earlier cluster time than `time_ms`, within the skew.
pub(crate) fn raise_floor(state: &mut EngineState, time_ms: u64) {
    let time_ms = ClockOffset::of(&state.ks).to_internal(time_ms);
    let floor_ms = time_ms.min(state.now_ms() + SKEW_MAX_MS);
    state.transactions.floor_ms = state.transactions.floor_ms.max(floor_ms);
}

/// Lets the next log entry have an earlier time than the steps so far, which are another region's now.
pub(crate) fn forget_floor(state: &mut EngineState) {
    state.transactions.floor_ms = 0;
}

/// Takes over the intents of the other region, in the batch that promotes this one.
pub(crate) fn take_over_intents(state: &mut EngineState) {
    forget_parts(state);
    parts::recover(state);
    mark_step(state);
}

/// Records that the pending batch has a step on which other shards will rely.
fn mark_step(state: &mut EngineState) {
    let batch = state.batch();
    if state.transactions.steps.back() != Some(&batch) {
        state.transactions.steps.push_back(batch);
    }
}

/// Records that the pending batch relies on the entry `stamp` in the log of `shard`.
fn depend_on(state: &mut EngineState, shard: u16, stamp: Stamp) -> Result<(), CommandError> {
    let time_ms = ClockOffset::of(&state.ks).to_internal(stamp.time_ms);
    let latest_ms = state.tick() + SKEW_MAX_MS;
    let transactions = &mut state.transactions;
    if time_ms > latest_ms && !std::mem::replace(&mut transactions.has_reported_skew, true) {
        tracing::warn!(
            shard,
            "another shard's clock is more than {SKEW_MAX_MS} ms ahead, so a restore to a time \
             can tear transactions; synchronize the hosts' clocks, and run correct-clock"
        );
    }
    if !fault_injection::is("restore-cuts-transaction") {
        raise_floor(state, stamp.time_ms);
    }

    let is_known = dependencies(&state.ks.system)
        .any(|(number, known)| number == shard && (stamp == known || stamp.precedes(known)));
    if is_known {
        return Ok(());
    }
    put(
        state,
        Table::Dependencies,
        &shard.to_be_bytes(),
        &stamp.encode(),
    )
}

fn put(
    state: &mut EngineState,
    table: Table,
    name: &[u8],
    value: &[u8],
) -> Result<(), CommandError> {
    let table = table as u8;
    state
        .ctx(0)
        .mutate(Mutation::SystemPut { table, name, value })
}

/// Deletes an entry if it exists. Nobody waits for that, so it need not have a batch of its own.
fn delete(state: &mut EngineState, table: Table, name: &[u8]) -> Result<(), CommandError> {
    if state.ks.system.table(table).get(name).is_none() {
        return Ok(());
    }

    let table = table as u8;
    state.allow_deferral();
    state.ctx(0).mutate(Mutation::SystemDel { table, name })
}
