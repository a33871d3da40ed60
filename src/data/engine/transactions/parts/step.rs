//! One step of a part: commands that run tentatively, on top of the part's earlier changes.
//!
//! Invariant: a [`Draft`] changes its part only once it is accepted. A step that finds one of its
//! keys locked can therefore wait, and run again.

use pontoon_common::memory;
use pontoon_keyspace::locks::{KeySet, Locks, Mode, PART_BYTES_MAX};
use pontoon_keyspace::mutation::Mutation;
use pontoon_keyspace::mutation::codec::{Reader, Writer};
use pontoon_keyspace::system::Table;
use pontoon_keyspace::transactions::keys_of;

use super::{Part, owns};
use crate::EngineState;
use crate::budget::transactions::run_command;
use crate::command::CommandError;
use crate::command::propagate::Op;
use crate::limits::EFFECTS_LEN_MAX;
use crate::transactions::tentative::{self, Changes};

pub const TOO_LARGE: CommandError = CommandError::new(
    "ERR a transaction across shards can have at most 64 MiB of keys and changes on each shard; \
     nothing was changed: split it, or give its keys one hash tag",
);

const UNSUPPORTED: CommandError = CommandError::new(
    "ERR a transaction across shards can change only the keys that it names; nothing was changed",
);

/// The copies of a part's mutations: in the part, its intent, the log entry and the store's row.
const COPIES: usize = 4;

/// The outcome of a step.
pub struct Draft {
    /// The keys that the step has used, and all that the part changes.
    pub keys: KeySet,
    /// The step's commands for Redis replicas, if they are known.
    pub commands: Option<Vec<Op>>,
    /// The changes of this step and all earlier ones.
    changes: Changes,
    /// The mutations with which EVAL has cached its script.
    scripts: Changes,
}

impl Part {
    /// Returns those of `keys` for which the part's locks do not suffice.
    pub fn missing<'a>(&self, keys: &'a KeySet) -> Vec<(&'a [u8], Mode)> {
        keys.iter()
            .filter(|(key, mode)| self.locks.mode(key) < Some(*mode))
            .collect()
    }

    /// Deletes those of `keys` that have expired and are new to the part, which would otherwise
    /// count that as its own change. Returns the batch on which a read of `keys` depends.
    pub fn look_up(&self, state: &mut EngineState, keys: &KeySet) -> u64 {
        let mut ctx = state.ctx(0);
        for (key, _) in keys
            .iter()
            .filter(|(key, _)| self.locks.mode(key).is_none())
        {
            ctx.prepare(0, key);
        }

        let wait = ctx.wait;
        state.propagate_recorded(false);
        wait
    }

    /// Runs the `commands` of a step that has declared `keys`, and undoes them.
    ///
    /// # Errors
    /// Fails if `commands` does, or if the changes cannot be those of a part.
    pub fn run(
        &self,
        state: &mut EngineState,
        mut keys: KeySet,
        commands: impl FnOnce(&mut EngineState) -> Result<(), CommandError>,
    ) -> Result<Draft, CommandError> {
        let now_ms = std::mem::replace(&mut state.now_ms, self.now_ms);
        let recorded = state.record.len();
        let mark = tentative::begin(state);
        let (result, _) = run_command(state, false, |state| {
            tentative::apply(state, &self.changes)?;
            commands(state)
        });

        // The mutations must also fit in the batch that applies them later.
        let is_too_large = state.pending.effects.weight() > EFFECTS_LEN_MAX / 2
            || mark.mutations_len(state) > PART_BYTES_MAX
            || Locks::of(&state.ks).noted.bytes() > PART_BYTES_MAX;
        let commands = state.record.split_off(recorded);
        if result.is_err() || is_too_large {
            mark.roll_back(state);
        }
        let mut changes = tentative::end(state, mark);
        let noted = std::mem::take(&mut Locks::of_mut(&mut state.ks).noted);
        state.now_ms = state.now_ms.max(now_ms);
        result?;

        keys.extend(noted.iter().filter(|(key, _)| owns(&state.ks, key)));
        let scripts = take_scripts(&mut changes)?;
        keys.extend(changed_keys(&changes));
        if !keys.iter().all(|(key, _)| owns(&state.ks, key)) {
            return Err(UNSUPPORTED);
        }

        let bytes = changes.bytes() + keys.bytes().max(self.locks.bytes());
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
            scripts,
        })
    }

    /// Adds a step to the part, once nobody else holds a conflicting lock on its keys.
    ///
    /// # Errors
    /// Fails if the step's script cannot be cached.
    pub fn accept(&mut self, state: &mut EngineState, draft: Draft) -> Result<(), CommandError> {
        self.locks.extend(draft.keys.iter());
        self.changes = draft.changes;
        match (&mut self.commands, draft.commands) {
            (Some(earlier), Some(commands)) => earlier.extend(commands),
            _ => self.commands = None,
        }
        tentative::apply(state, &draft.scripts)
    }
}

pub(super) fn changed_keys(changes: &Changes) -> impl Iterator<Item = (&[u8], Mode)> {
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
