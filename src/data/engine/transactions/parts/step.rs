//! One step of a part: commands that run tentatively, on top of the part's earlier changes.
//!
//! A step first applies the earlier changes again, but only those of its own keys if it names them
//! all. The cost of a script's command thus does not grow with its changes to other keys.
//!
//! Invariant: a [`Draft`] changes its part only once it is accepted. A step that finds one of its
//! keys locked can therefore wait, and run again.

use pontoon_common::{fault_injection, memory};
use pontoon_keyspace::clock_offset::ClockOffset;
use pontoon_keyspace::locks::{KeySet, Locks, Mode, PART_BYTES_MAX};
use pontoon_keyspace::mutation::Mutation;
use pontoon_keyspace::mutation::codec::{Reader, Writer};
use pontoon_keyspace::system::Table;
use pontoon_keyspace::transactions::keys_of;

use super::{Part, owns};
use crate::EngineState;
use crate::budget::transactions::run_command;
use crate::command::CommandError;
use crate::command::propagate::Commands;
use crate::limits::EFFECTS_LEN_MAX;
use crate::transactions::SKEW_MAX_MS;
use crate::transactions::tentative::{self, Changes};

pub(crate) const TOO_LARGE: CommandError = CommandError::new(
    "ERR a transaction across shards can have at most 64 MiB of keys and changes on each shard; \
     nothing was changed: split it, or give its keys one hash tag",
);

const UNSUPPORTED: CommandError = CommandError::new(
    "ERR a transaction across shards can change only the keys that it names; nothing was changed",
);

/// The copies of a part's mutations: in the part, its intent, the log entry and the store's row.
const COPIES: usize = 4;

/// What a part knows about its changes without reading them.
#[derive(Default)]
pub(super) struct Summary {
    pub changed_keys: KeySet,
    /// A value was renamed or copied, so one key's changes can depend on another's.
    has_transfers: bool,
    /// The memory of the changes, and of the commands for Redis replicas.
    bytes: usize,
    /// What the changes will add to the weight of the batch that applies them.
    weight: usize,
}

impl Summary {
    /// A recovered part takes no further step, so only its size matters.
    pub(super) fn of_intent(mutations: &[u8]) -> Summary {
        Summary {
            bytes: mutations.len(),
            ..Summary::default()
        }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes + self.changed_keys.bytes()
    }

    fn add(&mut self, draft: &Draft) {
        self.changed_keys.extend(changed_keys(&draft.changes));
        self.has_transfers |= Reader::new(&draft.changes.mutations)
            .flatten()
            .any(|mutation| matches!(mutation, Mutation::Rename { .. } | Mutation::Copy { .. }));

        self.bytes += draft.commands.as_ref().map_or(0, Commands::bytes);
        self.bytes += draft.changes.bytes();
        self.weight += draft.weight;
    }
}

/// The outcome of a step.
pub struct Draft {
    /// The keys that the step has used or changed.
    pub keys: KeySet,
    /// The step's commands for Redis replicas, if they are known.
    pub commands: Option<Commands>,
    changes: Changes,
    /// See [`Summary::weight`].
    weight: usize,
    /// The mutations with which EVAL has cached its script.
    scripts: Changes,
}

impl Part {
    /// Returns those of `keys` for which the part's locks do not suffice.
    pub(super) fn missing<'a>(&self, keys: &'a KeySet) -> Vec<(&'a [u8], Mode)> {
        keys.iter()
            .filter(|(key, mode)| self.locks.mode(key) < Some(*mode))
            .collect()
    }

    /// Like [`Part::missing`], and unlocks the part if its own locks would conflict with those.
    pub fn claim<'a>(
        &mut self,
        state: &mut EngineState,
        keys: &'a KeySet,
    ) -> Vec<(&'a [u8], Mode)> {
        let missing = self.missing(keys);
        let has_prefix_lock = self.locks.has_prefix_lock() || keys.has_prefix_lock();
        if missing
            .iter()
            .any(|(key, _)| has_prefix_lock || self.locks.mode(key).is_some())
        {
            self.unlock(state);
        }
        missing
    }

    /// Makes the following steps run at the transaction's cluster time, or at this shard's current
    /// time if `time_ms` is 0.
    pub fn set_time(&mut self, state: &EngineState, time_ms: u64) {
        if time_ms == 0 {
            self.now_ms = state.now_ms();
        } else if time_ms != self.agreed_ms {
            // Another shard's wrong clock must not expire this one's keys.
            let latest_ms = state.now_ms() + SKEW_MAX_MS;
            self.now_ms = ClockOffset::of(&state.ks)
                .to_internal(time_ms)
                .min(latest_ms);
        }
        self.agreed_ms = time_ms;
    }

    /// Returns the first cluster time after the part's own at which one of `keys` that is new to
    /// the part, or a field of one, expires. That is `u64::MAX` if none does.
    pub fn next_expiry_ms(&self, state: &EngineState, keys: &[(u32, &[u8])]) -> u64 {
        let new_keys = keys
            .iter()
            .filter(|(_, key)| self.locks.mode(key).is_none());
        let stored = new_keys.filter_map(|(db, key)| state.ks.key(*db, key));
        let times =
            stored.flat_map(|key| [key.expire_at(), key.earliest_field_expiry().unwrap_or(0)]);
        let next_ms = times.filter(|at| *at > self.now_ms).min();
        next_ms.map_or(u64::MAX, |at| ClockOffset::of(&state.ks).to_cluster(at))
    }

    /// Deletes those of `keys` that have expired and are new to the part, which would otherwise
    /// count that as its own change. Returns the batch on which a read of `keys` depends.
    pub fn look_up(&self, state: &mut EngineState, keys: &[(u32, &[u8])]) -> u64 {
        let mut ctx = state.ctx(0);
        for (db, key) in keys
            .iter()
            .filter(|(_, key)| self.locks.mode(key).is_none())
        {
            ctx.prepare(*db, key);
        }

        let wait = ctx.wait;
        state.propagate_recorded(false);
        wait
    }

    /// Applies the earlier changes to `keys` again. `None` stands for all keys.
    fn replay(&self, state: &mut EngineState, keys: Option<&KeySet>) -> Result<(), CommandError> {
        let is_changed = |(key, _): (&[u8], Mode)| self.summary.changed_keys.mode(key).is_some();
        if keys.is_some_and(|keys| !keys.iter().any(is_changed))
            || fault_injection::is("step-misses-own-writes")
        {
            return Ok(());
        }

        let keys = keys.filter(|_| !self.summary.has_transfers);
        let events = state.pending.events.len();
        let mut ctx = state.ctx(0);
        for mutation in Reader::new(&self.changes.mutations).flatten() {
            if keys.is_none_or(|keys| keys_of(&mutation).any(|key| keys.mode(key).is_some())) {
                ctx.mutate(mutation)?;
            }
        }

        state.pending.events.truncate(events);
        Ok(())
    }

    /// Runs the `commands` of a step that has declared `keys`, and undoes them. If those keys
    /// `are_complete`, the commands use no others.
    ///
    /// # Errors
    /// Fails if `commands` does, or if the changes cannot be those of a part.
    pub fn run(
        &self,
        state: &mut EngineState,
        mut keys: KeySet,
        are_complete: bool,
        commands: impl FnOnce(&mut EngineState) -> Result<(), CommandError>,
    ) -> Result<Draft, CommandError> {
        let now_ms = std::mem::replace(&mut state.now_ms, self.now_ms);
        let recorded = state.record.commands.len();
        let batch_weight = state.pending.effects.weight();
        let mark = tentative::begin(state);

        let mut replayed_len = 0;
        let mut replayed_weight = batch_weight;
        let (result, _) = run_command(state, false, |state| {
            self.replay(state, are_complete.then_some(&keys))?;
            state.pending.mutations.restart();
            replayed_len = mark.mutations_len(state);
            replayed_weight = state.pending.effects.weight();
            commands(state)
        });

        // The mutations must also fit in the batch that applies them later.
        let weight = state
            .pending
            .effects
            .weight()
            .saturating_sub(replayed_weight);
        let is_too_large = batch_weight + self.summary.weight + weight > EFFECTS_LEN_MAX / 2
            || mark.mutations_len(state) > PART_BYTES_MAX
            || Locks::of(&state.ks).noted.bytes() > PART_BYTES_MAX;
        let commands = state.record.commands.split_off(recorded);
        if result.is_err() || is_too_large {
            mark.roll_back(state);
            replayed_len = 0;
        }

        let mut changes = tentative::end(state, mark);
        changes.mutations.drain(..replayed_len);
        let noted = std::mem::take(&mut Locks::of_mut(&mut state.ks).noted);
        state.now_ms = now_ms;
        result?;

        keys.extend(noted.iter().filter(|(key, _)| owns(&state.ks, key)));
        let scripts = take_scripts(&mut changes)?;
        keys.extend(changed_keys(&changes));
        if !keys.iter().all(|(key, _)| owns(&state.ks, key)) {
            return Err(UNSUPPORTED);
        }

        let lock_bytes = keys.bytes().max(self.locks.bytes());
        let bytes = self.summary.bytes + changes.bytes() + lock_bytes;
        if is_too_large || bytes > PART_BYTES_MAX {
            return Err(TOO_LARGE);
        }
        if !memory::fits_scratch(COPIES * bytes) {
            return Err(CommandError::NO_MEMORY);
        }
        Ok(Draft {
            keys,
            commands: state.record.on.then_some(commands),
            changes,
            weight,
            scripts,
        })
    }

    /// Adds a step to the part, once nobody else holds a conflicting lock on its keys.
    ///
    /// # Errors
    /// Fails if the step's script cannot be cached.
    pub fn accept(&mut self, state: &mut EngineState, draft: Draft) -> Result<(), CommandError> {
        let mut added = KeySet::default();
        added.extend(self.claim(state, &draft.keys));
        if self.is_locked {
            Locks::of_mut(&mut state.ks).lock(&added);
        }
        self.locks.extend(added.iter());

        self.summary.add(&draft);
        self.changes.mutations.extend(draft.changes.mutations);
        self.changes.events.extend(draft.changes.events);
        match (&mut self.commands, draft.commands) {
            (Some(earlier), Some(commands)) => earlier.extend(commands.iter()),
            _ => self.commands = None,
        }
        tentative::apply(state, &draft.scripts)
    }
}

fn changed_keys(changes: &Changes) -> impl Iterator<Item = (&[u8], Mode)> {
    let mutations = Reader::new(&changes.mutations).flatten();
    let keys = mutations.flat_map(|mutation| keys_of(&mutation));
    keys.map(|key| (key, Mode::Exclusive))
}

/// Removes and returns the changes to the script cache, which no lock protects.
fn take_scripts(changes: &mut Changes) -> Result<Changes, CommandError> {
    let mutations = || Reader::new(&changes.mutations).flatten();
    if mutations().all(|mutation| mutation.key().is_some()) {
        return Ok(Changes::default());
    }

    let mut of_keys = Writer::default();
    let mut of_scripts = Writer::default();
    for mutation in mutations() {
        match mutation {
            _ if mutation.key().is_some() => mutation.append_to(&mut of_keys),
            Mutation::SystemPut { table, .. } | Mutation::SystemDel { table, .. }
                if table == Table::Scripts as u8 =>
            {
                mutation.append_to(&mut of_scripts);
            }
            _ => return Err(UNSUPPORTED),
        }
    }

    changes.mutations = of_keys.bytes().to_vec();
    Ok(Changes {
        mutations: of_scripts.bytes().to_vec(),
        events: Vec::new(),
    })
}
