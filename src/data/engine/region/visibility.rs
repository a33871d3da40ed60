//! Keeps the reads of a standby with shards from seeing a part of a transaction.
//!
//! The shards step from one *cut*, a time of their source, to the next (`held`). They do not step
//! at the same instant, and a cut can fall between a transaction's decision and its finish.
//!
//! 1. During a step, a shard *masks* the keys that transactions across shards change, and those
//!    that change after them. Requests wait for a masked key as they do for a locked one.
//! 2. Once all shards have reached the cut, shard 0 *publishes* it with all their decisions.
//! 3. A read of a key whose intent has a decision runs on a *preview*: the intent is applied for
//!    that request, and undone. The stored data thus stays an exact copy of the source's.
//!
//! Invariants:
//! - A read sees a transaction across shards exactly if its decision is within the published cut.
//! - No shard publishes a cut before all have masked the keys on which it differs from the last.
//! - A part of a read across shards ends when its keys may change, so its request runs again.

use std::collections::BTreeSet;

use pontoon_keyspace::locks::{Locks, Mode};
use pontoon_keyspace::mutation::Mutation;
use pontoon_keyspace::mutation::codec::Reader;
use pontoon_keyspace::region::Following;
use pontoon_keyspace::shard::Ownership;
use pontoon_keyspace::system::Table;
use pontoon_keyspace::transactions::{Intent, Ticket, keys_of, qualified_keys_of};

use super::mirror::{Batch, table_of};
use super::{held, is_standby};
use crate::EngineState;
use crate::command::watch::State;
use crate::transactions::{self, queue, tentative};

/// The most bytes of intents that a request applies as a preview. The keys of further intents stay
/// masked until their finish arrives.
const PREVIEW_BYTES_MAX: usize = 1 << 20;

/// What a primary knows about the cuts. It lasts for one era.
#[derive(Default)]
pub(crate) struct Visibility {
    /// The cut that shard 0 has last ordered.
    target_ms: Option<u64>,
    published_ms: Option<u64>,
    /// The intents that reads see although they are not applied.
    previewed: BTreeSet<Ticket>,
}

/// Whether this is a shard of a standby that has had a part in a transaction across shards. Only
/// its primary knows which keys can be read.
#[inline]
pub fn is_restricted(state: &EngineState) -> bool {
    let system = &state.ks.system;
    Following::of(system).is_some()
        && Ownership::of(system).is_some()
        && (system.table(Table::Dependencies).size().0 > 0 || has_intents(state))
}

fn has_intents(state: &EngineState) -> bool {
    !Locks::of(&state.ks).intents().is_empty()
}

/// Whether this shard waits for [`publish`].
pub fn is_masking(state: &EngineState) -> bool {
    Locks::of(&state.ks).is_masking()
}

/// Whether this shard has yet to apply batches of a step that it has started.
pub fn is_behind(state: &EngineState) -> bool {
    let target_ms = state.region.visibility.target_ms.unwrap_or(0);
    let due_ms = target_ms.max(held::progress(state).released_ms);
    !held::due(state, due_ms, 1).is_empty()
}

/// Whether the next step would end the parts of reads across shards.
pub fn may_change(state: &EngineState) -> bool {
    held::exist(state) || has_intents(state)
}

/// Starts a step to the cut `due_ms`. Another shard may decide any stored intent in that step.
pub fn start_step(state: &mut EngineState, due_ms: u64) {
    let visibility = &mut state.region.visibility;
    visibility.target_ms = Some(due_ms);

    if visibility.published_ms != Some(due_ms) && is_standby(state) {
        mask_intents(state);
    }
}

/// Forgets the current cut if a batch of the time `time_ms` has arrived within it. That happens
/// after the source's clock was set back, and the next cut must then be an earlier one.
pub(super) fn check_target(state: &mut EngineState, time_ms: u64) {
    let target_ms = &mut state.region.visibility.target_ms;
    target_ms.take_if(|target_ms| time_ms <= *target_ms);
}

/// Masks the keys of the stored intents until their outcomes are published.
pub(super) fn mask_intents(state: &mut EngineState) {
    if has_intents(state) {
        Locks::of_mut(&mut state.ks).start_masking();
        transactions::forget_parts(state);
    }
}

/// Masks what `batches` are about to change, if that could show a part of a transaction.
pub(super) fn mask_changes(state: &mut EngineState, batches: &[Batch]) {
    if batches.is_empty() {
        return;
    }
    transactions::forget_parts(state);

    let locks = Locks::of_mut(&mut state.ks);
    for batch in batches {
        let mutations = || Reader::new(&batch.content.mutations).flatten();
        if !locks.is_masking() && !mutations().any(|mutation| concerns_others(&mutation)) {
            continue;
        }

        locks.start_masking();
        for mutation in mutations() {
            match mutation {
                Mutation::FlushDb { .. } => locks.mask_all(),
                _ if table_of(&mutation) == Some(Table::Shard as u8) => locks.mask_all(),
                _ => keys_of(&mutation).for_each(|key| locks.mask(key)),
            }
        }
    }
}

/// Whether a mutation belongs to a transaction across shards, or to a move of slots, which can
/// bring the results of one to this shard.
fn concerns_others(mutation: &Mutation<'_>) -> bool {
    let tables = [Table::Intents, Table::Decisions, Table::Shard];
    table_of(mutation).is_some_and(|number| tables.iter().any(|table| *table as u8 == number))
}

/// Masks all keys at a new primary, which does not know what its predecessor had masked.
pub(crate) fn start_leading(state: &mut EngineState) {
    if is_restricted(state) {
        Locks::of_mut(&mut state.ks).mask_all();
    }
}

/// Masks all keys before a forced promotion, in which each shard takes its last step alone.
pub fn mask_for_promotion(state: &mut EngineState) {
    state.region.visibility.target_ms = None;
    if is_restricted(state) || held::exist(state) {
        Locks::of_mut(&mut state.ks).mask_all();
        transactions::forget_parts(state);
    }
}

/// Shows the cut `due_ms`, which all shards have reached. `committed` lists this shard's intents
/// that have a decision at that cut. A late order changes nothing.
pub fn publish(state: &mut EngineState, due_ms: u64, committed: impl Iterator<Item = Ticket>) {
    let is_current = state.region.visibility.target_ms == Some(due_ms)
        && held::progress(state).released_ms <= due_ms;
    if !is_current || !is_masking(state) || is_behind(state) {
        return;
    }

    let mut previewed = BTreeSet::new();
    let mut withheld = BTreeSet::new();
    let mut room = PREVIEW_BYTES_MAX;
    for ticket in committed {
        let intents = state.ks.system.table(Table::Intents);
        let Some(len) = intents.get(&ticket.encode()).map(|entry| entry.len()) else {
            continue;
        };
        if len <= room {
            room -= len;
            previewed.insert(ticket);
        } else {
            withheld.insert(ticket);
        }
    }

    let earlier = std::mem::take(&mut state.region.visibility.previewed);
    for ticket in previewed.difference(&earlier) {
        notify_watchers(state, *ticket);
    }
    state.region.visibility.previewed = previewed;
    state.region.visibility.published_ms = Some(due_ms);
    show(state, withheld);
}

/// Triggers WATCH and client-side caching for the keys of an intent that reads start to see.
fn notify_watchers(state: &mut EngineState, ticket: Ticket) {
    let entry = state.ks.system.table(Table::Intents).get(&ticket.encode());
    let Some(intent) = entry.and_then(|entry| Intent::decode(entry)) else {
        return;
    };

    let mutations = Reader::new(intent.mutations).flatten();
    for (db, key) in mutations.flat_map(|mutation| qualified_keys_of(&mutation)) {
        state.tracking.touch(key, 0, 0);
        state.watches.touch(db, key, State::Present);
    }
}

/// Stops masking keys, except those of the `withheld` intents, and serves the waiting requests.
fn show(state: &mut EngineState, withheld: BTreeSet<Ticket>) {
    Locks::of_mut(&mut state.ks).stop_masking(withheld);
    queue::after_unlock_of_all(state);
    state.schedule_events();
}

/// Shows the data as it is, because the shard accepts writes from now on.
pub(super) fn stop(state: &mut EngineState) {
    state.region.visibility = Visibility::default();
    show(state, BTreeSet::new());
}

pub(crate) fn end_era(state: &mut EngineState) {
    state.region.visibility = Visibility::default();
    Locks::of_mut(&mut state.ks).stop_masking(BTreeSet::new());
}

/// Whether a request may need a [`preview`].
#[inline]
pub fn has_previews(state: &EngineState) -> bool {
    !state.region.visibility.previewed.is_empty()
}

/// Returns the intents that a request for `keys` must see. `None` stands for all keys.
pub fn intents_to_preview(state: &EngineState, keys: Option<&[(&[u8], Mode)]>) -> BTreeSet<Ticket> {
    let previewed = &state.region.visibility.previewed;
    let Some(keys) = keys else {
        return previewed.clone();
    };

    let locks = Locks::of(&state.ks);
    let intents = keys.iter().filter_map(|(key, _)| locks.intent_on(key));
    intents
        .filter(|ticket| previewed.contains(ticket))
        .collect()
}

/// Runs `read` on the data as it will be once the `intents` are finished.
pub fn preview<T>(
    state: &mut EngineState,
    intents: &BTreeSet<Ticket>,
    read: impl FnOnce(&mut EngineState) -> T,
) -> T {
    if intents.is_empty() {
        return read(state);
    }

    let table = state.ks.system.table(Table::Intents);
    let entries = intents.iter().map(|ticket| table.get(&ticket.encode()));
    let entries: Vec<_> = entries.flatten().cloned().collect();
    let intents = entries.iter().filter_map(|entry| Intent::decode(entry));
    let mutations = intents.flat_map(|intent| Reader::new(intent.mutations).flatten());
    tentative::preview(state, mutations, read)
}
