//! The parts of transactions on this primary, from their first `step` until they are finished.
//!
//! A prepared part that only reads needs its locks to survive a failover too. Its intent has no
//! mutations, and stays for a while, so further parts with the same keys need no log entry.
//!
//! Invariants: a part's keys are locked while it is in [`Parts`]. A part that was taken out is put
//! back or ended before the engine's lock is released.

mod step;

use std::collections::BTreeMap;

use bytes::Bytes;

use pontoon_common::fault_injection;
use pontoon_keyspace::Keyspace;
use pontoon_keyspace::locks::{KeySet, Locks, Mode, is_prefix_lock};
use pontoon_keyspace::mutation::codec::Reader;
use pontoon_keyspace::region::Pairing;
use pontoon_keyspace::shard::Ownership;
use pontoon_keyspace::system::Table;
use pontoon_keyspace::transactions::{Intent, Stamp, Ticket, intents, keys_of};
use pontoon_resp::slot;

pub use self::step::Draft;
use super::tentative::Changes;
use super::{Receipt, decisions, delete, depend_on, mark_step, put, queue};
use crate::EngineState;
use crate::command::CommandError;
use crate::command::propagate::{Commands, applied};
use crate::region::is_standby;
use crate::state::events;

/// How long a prepared part waits for its outcome before it asks the decider.
const PREPARED_TIMEOUT_US: u64 = 2_000_000;

/// How long an unprepared part may be idle while others wait for its keys, and how long otherwise.
const CONTENDED_TIMEOUT_US: u64 = 3_000_000;
const IDLE_TIMEOUT_US: u64 = 60_000_000;

/// How long the intent of readers is kept after its last use.
const READ_INTENT_TIMEOUT_US: u64 = 500_000;

/// The intents that one call of [`maintain`] deletes.
const DELETIONS_MAX: usize = 8192;

pub struct Part {
    pub ticket: Ticket,
    client: u64,
    locks: KeySet,
    /// The `locks` are entered in the keyspace. They stay there during most steps, because a script
    /// can take thousands of steps with thousands of locks.
    is_locked: bool,
    changes: Changes,
    summary: step::Summary,
    /// The changes as commands for Redis replicas, if they are known.
    commands: Option<Commands>,
    /// The internal time that all steps see, so that no key expires between them.
    now_ms: u64,
    /// The transaction's time, in cluster time, or 0 until its coordinator has chosen one.
    agreed_ms: u64,
    /// The time of the last step, in microseconds of the boot clock.
    active_us: u64,
    /// Set once the part is prepared.
    decider: Option<u16>,
    /// The encoded intent that the part shares with other readers.
    read_intent: Option<Bytes>,
    /// No session will report the outcome.
    is_orphan: bool,
}

struct ReadIntent {
    ticket: Ticket,
    /// The batch that has stored the intent.
    batch: u64,
    readers: usize,
    used_us: u64,
}

#[derive(Default)]
pub(super) struct Parts {
    by_ticket: BTreeMap<Ticket, Part>,
    read_intents: BTreeMap<Bytes, ReadIntent>,
    serial: u64,
    /// See [`take_stream_gap`].
    has_stream_gap: bool,
}

fn owns(keyspace: &Keyspace, key: &[u8]) -> bool {
    is_prefix_lock(key) || Ownership::of(&keyspace.system).is_none_or(|own| own.owns(slot::of(key)))
}

fn next_ticket(state: &mut EngineState) -> Ticket {
    // The other region of a pair fences this epoch's tickets when it takes over, and the epoch can
    // outlast that. So each generation has tickets of its own, and so has a standby.
    let cluster = Ownership::of(&state.ks.system).map_or(0, |own| own.cluster);
    let generation = Pairing::of(&state.ks.system).map_or(0, |pairing| pairing.generation);
    let cluster = cluster ^ (generation << 1 | u64::from(is_standby(state)));

    state.transactions.parts.serial += 1;
    Ticket {
        epoch: state.sequence.epoch,
        serial: state.transactions.parts.serial,
        cluster,
    }
}

impl Part {
    pub fn new(state: &mut EngineState, client: u64) -> Part {
        Part {
            ticket: next_ticket(state),
            client,
            locks: KeySet::default(),
            is_locked: false,
            changes: Changes::default(),
            summary: step::Summary::default(),
            commands: Some(Commands::default()),
            now_ms: state.now_ms(),
            agreed_ms: 0,
            active_us: 0,
            decider: None,
            read_intent: None,
            is_orphan: false,
        }
    }

    /// Takes out an unprepared part for its next step. Returns `None` if it has lost its locks.
    pub fn resume(state: &mut EngineState, ticket: Ticket) -> Option<Part> {
        match state.transactions.parts.by_ticket.get(&ticket)?.decider {
            Some(_) => None,
            None => Part::remove(state, ticket),
        }
    }

    fn remove(state: &mut EngineState, ticket: Ticket) -> Option<Part> {
        let part = state.transactions.parts.by_ticket.remove(&ticket)?;
        state.transactions.bytes -= part.bytes();
        Some(part)
    }

    fn take(state: &mut EngineState, ticket: Ticket) -> Option<Part> {
        let mut part = Part::remove(state, ticket)?;
        part.unlock(state);
        Some(part)
    }

    /// Removes the part's locks from the keyspace until [`Part::hold`], so that any lock that it
    /// meets there is another part's.
    pub fn unlock(&mut self, state: &mut EngineState) {
        if std::mem::take(&mut self.is_locked) {
            Locks::of_mut(&mut state.ks).unlock(&self.locks);
        }
    }

    /// Locks the part's keys until its next step.
    pub fn hold(mut self, state: &mut EngineState) {
        self.active_us = state.boottime_us();
        if !std::mem::replace(&mut self.is_locked, true) {
            Locks::of_mut(&mut state.ks).lock(&self.locks);
        }
        state.transactions.bytes += self.bytes();
        state.transactions.parts.by_ticket.insert(self.ticket, self);
    }

    pub fn has_changes(&self) -> bool {
        !self.changes.mutations.is_empty()
    }

    fn bytes(&self) -> usize {
        size_of::<Part>() + self.locks.bytes() + self.summary.bytes()
    }

    /// Stores the part's intent, and returns the batch that has it, or 0 if that is committed.
    ///
    /// # Errors
    /// Fails if the pending batch is full. The part has then ended.
    pub fn prepare(mut self, state: &mut EngineState, decider: u16) -> Result<u64, CommandError> {
        self.unlock(state);

        // Only the keys that the part has really changed stay exclusive.
        let reserved = std::mem::take(&mut self.locks);
        self.locks
            .extend(reserved.iter().map(|(key, _)| (key, Mode::Shared)));
        self.locks.extend(self.summary.changed_keys.iter());
        let is_downgraded = !self.missing(&reserved).is_empty();

        let stored = self.store_intent(state, decider);
        if stored.is_err() {
            self.end(state);
            return stored;
        }

        self.decider = Some(decider);
        self.hold(state);
        if is_downgraded {
            queue::after_unlock(state, &reserved);
        }
        stored
    }

    fn store_intent(&mut self, state: &mut EngineState, decider: u16) -> Result<u64, CommandError> {
        let intent = Intent {
            decider,
            locks: self.locks.iter().collect(),
            mutations: &self.changes.mutations,
        };
        let entry = Bytes::from(intent.encode());
        let batch = state.batch();
        if self.has_changes() {
            put(state, Table::Intents, &self.ticket.encode(), &entry)?;
            mark_step(state);
            return Ok(batch);
        }

        // A standby region can store nothing, and no client writes there.
        if is_standby(state) {
            return Ok(0);
        }

        self.read_intent = Some(entry.clone());
        if let Some(known) = state.transactions.parts.read_intents.get_mut(&entry) {
            known.readers += 1;
            let is_committed = known.batch <= state.commits.last;
            return Ok(if is_committed { 0 } else { known.batch });
        }

        let ticket = next_ticket(state);
        put(state, Table::Intents, &ticket.encode(), &entry)?;
        let shared = ReadIntent {
            ticket,
            batch,
            readers: 1,
            used_us: 0,
        };
        state.transactions.bytes += entry.len();
        state.transactions.parts.read_intents.insert(entry, shared);
        Ok(batch)
    }

    /// Commits the transaction, whose other parts are `prepared`. Returns the batch that the reply
    /// must wait for, or 0.
    ///
    /// # Errors
    /// Fails, and changes nothing, if one of the other parts has been aborted.
    pub fn commit(
        mut self,
        state: &mut EngineState,
        prepared: &[Receipt],
    ) -> Result<u64, CommandError> {
        self.unlock(state);
        if let Err(error) = decisions::record(state, prepared) {
            self.end(state);
            return Err(error);
        }

        let batch = if self.has_changes() { state.batch() } else { 0 };
        state.transactions.counters.commits += 1;
        self.apply(state);
        Ok(self.end(state).max(batch))
    }

    /// Applies the part's changes for good. They were admitted when they ran tentatively.
    fn apply(&mut self, state: &mut EngineState) {
        // The client may have read a key after its change, and has cached the new value then.
        let changed = self.summary.changed_keys.iter().map(|(key, _)| key);
        let cached = state.tracking.no_loop_reads(self.client, changed);

        let start = state.savepoint();
        let mut ctx = state.ctx(0);
        ctx.client = self.client;
        for mutation in Reader::new(&self.changes.mutations).flatten() {
            // A shard that was restored alone can have an intent for slots that have moved since.
            if keys_of(&mutation).all(|key| owns(ctx.ks, key)) && ctx.mutate(mutation).is_err() {
                debug_assert!(
                    fault_injection::any(),
                    "a part's keys stay as its steps found them"
                );
                tracing::error!("a change of a transaction across shards cannot be applied");
            }
        }

        state.tracking.restore_reads(self.client, &cached);
        state.pending.events.truncate(start.events);
        for event in std::mem::take(&mut self.changes.events) {
            state.publish(event);
        }

        if state.record.on {
            let derived = || applied::commands_of(&state.ks, &self.changes.mutations);
            match self.commands.take().or_else(derived) {
                Some(commands) => state.record.commands.extend(commands.iter()),
                None => state.transactions.parts.has_stream_gap = true,
            }
        }
        state.propagate_recorded(true);
        events::count_since(state, &start);
    }

    /// Lets others use the part's keys. Returns the batch that the pending events wait for, or 0.
    pub fn end(mut self, state: &mut EngineState) -> u64 {
        self.unlock(state);

        let now_us = state.boottime_us();
        let read_intents = &mut state.transactions.parts.read_intents;
        if let Some(shared) = self
            .read_intent
            .and_then(|entry| read_intents.get_mut(&entry))
        {
            shared.readers -= 1;
            shared.used_us = now_us;
        }

        queue::after_unlock(state, &self.locks);
        state.schedule_events()
    }

    fn is_in_doubt(&self, now_us: u64) -> bool {
        self.is_orphan || now_us.saturating_sub(self.active_us) > PREPARED_TIMEOUT_US
    }
}

/// Applies a prepared part, whose decision is at or before `stamp` in the decider's log. Does
/// nothing if the part has been finished.
///
/// # Errors
/// Fails if the pending batch is full. The part then stays prepared.
pub fn finish(state: &mut EngineState, ticket: Ticket, stamp: Stamp) -> Result<(), CommandError> {
    let part = state.transactions.parts.by_ticket.get(&ticket);
    let Some((part, decider)) = part.and_then(|part| Some((part, part.decider?))) else {
        return Ok(());
    };

    if part.has_changes() {
        if state.is_batch_full() {
            return Err(CommandError::new("TRYAGAIN the log is behind"));
        }
        depend_on(state, decider, stamp)?;
        delete(state, Table::Intents, &ticket.encode())?;
        mark_step(state);
    }

    if let Some(mut part) = Part::take(state, ticket) {
        part.apply(state);
        if part.is_orphan && fault_injection::is("finish-applied-twice") {
            part.apply(state);
        }
        part.end(state);
    }
    Ok(())
}

/// Discards a part whose transaction can no longer commit.
pub fn abort(state: &mut EngineState, ticket: Ticket) {
    // If the batch has no room for the deletion, the part is recovered later.
    if delete(state, Table::Intents, &ticket.encode()).is_ok()
        && let Some(part) = Part::take(state, ticket)
    {
        state.transactions.counters.aborts += 1;
        part.end(state);
    }
}

/// Ends a part that has only read, and is unprepared or at a standby region. Returns whether it has
/// kept its locks until now.
pub fn release(state: &mut EngineState, ticket: Ticket) -> bool {
    let part = if is_standby(state) {
        Part::take(state, ticket)
    } else {
        Part::resume(state, ticket)
    };
    let Some(mut part) = part else {
        return fault_injection::is("read-lock-outlives-lease");
    };

    // A read can raise `keymiss`.
    if !part.has_changes() {
        part.apply(state);
    }
    part.end(state);
    true
}

/// Handles the loss of a part's session. Returns whether the decider must be asked.
pub fn abandon(state: &mut EngineState, ticket: Ticket) -> bool {
    let Some(part) = state.transactions.parts.by_ticket.get_mut(&ticket) else {
        return false;
    };

    part.is_orphan = true;
    let is_prepared = part.decider.is_some();
    if !is_prepared {
        abort(state, ticket);
    }
    is_prepared
}

/// Ends a part with the decider's answer: the place of its decision, or `None` for an abort.
///
/// # Errors
/// Fails as [`finish`] does.
pub fn resolve(
    state: &mut EngineState,
    ticket: Ticket,
    decision: Option<Stamp>,
) -> Result<(), CommandError> {
    let is_open = state.transactions.parts.by_ticket.contains_key(&ticket);
    match decision {
        Some(stamp) => finish(state, ticket, stamp)?,
        None => abort(state, ticket),
    }
    state.transactions.counters.recoveries += u64::from(is_open);
    Ok(())
}

/// Returns the prepared parts that must ask their deciders, each with that shard.
pub fn in_doubt(state: &EngineState) -> impl Iterator<Item = (u16, Ticket)> {
    let now_us = state.boottime_us();
    let parts = state.transactions.parts.by_ticket.values();
    let parts = parts.filter(move |part| part.is_in_doubt(now_us));
    parts.filter_map(|part| Some((part.decider?, part.ticket)))
}

/// Whether any part is unfinished.
pub fn exist(state: &EngineState) -> bool {
    !state.transactions.parts.by_ticket.is_empty()
}

/// The tickets of the unfinished parts, oldest first.
pub fn tickets(state: &EngineState) -> impl DoubleEndedIterator<Item = Ticket> {
    state.transactions.parts.by_ticket.keys().copied()
}

/// Whether changes were applied since the last call that Redis replicas will not get.
pub fn take_stream_gap(state: &mut EngineState) -> bool {
    std::mem::take(&mut state.transactions.parts.has_stream_gap)
}

/// Returns one of `shards` that must decide before `keys` can be used. `None` stands for all keys.
pub(super) fn awaited_decider(
    state: &EngineState,
    shards: &[u16],
    keys: Option<&KeySet>,
) -> Option<u16> {
    let blocks = |part: &Part| {
        keys.is_none_or(|keys| {
            let mut modes = keys
                .iter()
                .filter_map(|(key, mode)| Some(part.locks.mode(key)?.max(mode)));
            modes.any(|mode| mode == Mode::Exclusive)
        })
    };
    shards.iter().copied().find(|shard| {
        let mut parts = state.transactions.parts.by_ticket.values();
        parts.any(|part| part.decider == Some(*shard) && blocks(part))
    })
}

/// Aborts the unprepared parts that have been idle for too long, and deletes unused intents.
pub fn maintain(state: &mut EngineState) {
    let now_us = state.boottime_us();
    let has_expired = |part: &&Part| {
        let idle_us = now_us.saturating_sub(part.active_us);
        if part.decider.is_some() && is_standby(state) {
            return part.is_in_doubt(now_us);
        }
        if part.decider.is_some() {
            return fault_injection::is("participant-aborts-on-timeout")
                && (part.is_orphan || idle_us > 100_000);
        }
        idle_us > IDLE_TIMEOUT_US
            || idle_us > CONTENDED_TIMEOUT_US && queue::is_wanted(state, &part.locks)
    };
    let expired = state
        .transactions
        .parts
        .by_ticket
        .values()
        .filter(has_expired);
    let expired: Vec<Ticket> = expired.map(|part| part.ticket).collect();
    for ticket in expired {
        abort(state, ticket);
    }

    let unused = state
        .transactions
        .parts
        .read_intents
        .iter()
        .filter(|(_, shared)| {
            shared.readers == 0 && now_us.saturating_sub(shared.used_us) > READ_INTENT_TIMEOUT_US
        });
    let unused = unused.map(|(entry, shared)| (entry.clone(), shared.ticket));
    let unused: Vec<_> = unused.take(DELETIONS_MAX).collect();
    for (entry, ticket) in unused {
        if delete(state, Table::Intents, &ticket.encode()).is_ok() {
            state.transactions.bytes -= entry.len();
            state.transactions.parts.read_intents.remove(&entry);
        }
    }
}

pub(super) fn unlock_all(state: &mut EngineState) {
    for part in state.transactions.parts.by_ticket.values() {
        Locks::of_mut(&mut state.ks).unlock(&part.locks);
    }
}

/// Drops all parts, and leaves their intents stored.
pub(super) fn forget_all(state: &mut EngineState) {
    let tickets: Vec<Ticket> = state.transactions.parts.by_ticket.keys().copied().collect();
    for ticket in tickets {
        Part::take(state, ticket);
    }
    for entry in std::mem::take(&mut state.transactions.parts.read_intents).keys() {
        state.transactions.bytes -= entry.len();
    }
}

/// Turns the stored intents into prepared parts. Their events are lost with the previous primary.
pub(super) fn recover(state: &mut EngineState) {
    let recovered = intents(&state.ks.system).map(|(ticket, intent)| {
        // The intent of readers outlasts them. If another intent changes one of its keys, they had
        // ended, and their lock must not keep that change from being applied.
        let held = Locks::of(&state.ks);
        let mut locks = KeySet::default();
        for (key, mode) in intent.locks {
            if held.intent_on(key).is_none_or(|writer| writer == ticket) {
                locks.insert(key, mode);
            }
        }

        Part {
            ticket,
            client: 0,
            locks,
            is_locked: false,
            changes: Changes {
                mutations: intent.mutations.to_vec(),
                events: Vec::new(),
            },
            summary: step::Summary::of_intent(intent.mutations),
            commands: None,
            now_ms: 0,
            agreed_ms: 0,
            active_us: 0,
            decider: Some(intent.decider),
            read_intent: None,
            is_orphan: true,
        }
    });

    let recovered: Vec<Part> = recovered.collect();
    for part in recovered {
        let ticket = part.ticket;
        part.hold(state);
        if fault_injection::is("intent-lost-in-failover") {
            abort(state, ticket);
        }
    }
}
