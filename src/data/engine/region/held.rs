//! Keeps the shards of a standby at one time of their source.
//!
//! Each shard first *holds* its source's batches as rows, and *releases* them once all shards have
//! received everything up to their time. A forced promotion can therefore cut all shards at one time,
//! even after any of them has failed over. As in a restore, such a cut tears no transaction, and
//! leaves each slot with one owner.
//!
//! Invariants: a batch is released only after all those before it, and is deleted as it is applied.
//! The log entry that applies it has no earlier time than the batch, which `roll_forward` relies
//! on.

use pontoon_common::{fault_injection, memory};
use pontoon_keyspace::clock_offset::ClockOffset;
use pontoon_keyspace::region::{Following, HeldBatch, Hold, Position};
use pontoon_keyspace::system::Table;

use super::mirror::{self, Batch, Error};
use super::roles::{store_entry, store_following};
use super::visibility;
use crate::EngineState;
use crate::transactions::{self, SKEW_MAX_MS};

/// The memory of a row beyond its value, in bytes.
const ROW_OVERHEAD: usize = 128;

/// The size above which a shard waits for the others: 1/32 of the plan's memory, from 4 to 64 MiB.
fn bytes_max() -> usize {
    let share = memory::share_of_plan(32).unwrap_or(usize::MAX);
    share.clamp(4 << 20, 64 << 20)
}

/// How far this shard has advanced, including what heartbeats have shown.
pub fn progress(state: &EngineState) -> Hold {
    let mut hold = Following::of(&state.ks.system).map_or(Hold::default(), |own| own.hold);
    hold.received_ms = hold.received_ms.max(state.region.link.received_ms);
    hold
}

/// Whether new batches must wait for other shards.
pub fn is_required(state: &EngineState) -> bool {
    progress(state).shards > 1
}

pub fn exist(state: &EngineState) -> bool {
    HeldBatch::all(&state.ks.system).next().is_some()
}

/// The digest that the source's data had at this standby's position, which follows all held batches.
pub fn digest_at_position(state: &EngineState) -> u128 {
    let newest = HeldBatch::all(&state.ks.system).last();
    newest.map_or_else(|| state.ks.digest(), |batch| batch.digest)
}

/// Whether more batches can be held. The shard that all others wait for, because `due_ms` has
/// reached its time, must go on regardless.
pub fn has_room(state: &EngineState, due_ms: u64) -> bool {
    let (rows, bytes) = state.ks.system.table(Table::Following).size();
    bytes + rows * ROW_OVERHEAD < bytes_max()
        || progress(state).received_ms <= due_ms && due(state, due_ms, 1).is_empty()
}

/// At a source, the cluster time up to which its log can get no further entry.
pub fn complete_ms(state: &mut EngineState, has_lease: bool) -> u64 {
    let next_ms = if has_lease && state.in_flight() == 0 {
        state.tick();
        transactions::log_time_ms(state)
    } else {
        state.sequence.time_ms
    };
    next_ms.saturating_sub(1)
}

/// Stores `batches`, and `position`, which follows the last one. `complete_ms` is the source's
/// [`complete_ms`] at that position, or 0.
pub fn hold(state: &mut EngineState, batches: &[Batch], position: &Position, complete_ms: u64) {
    let mut hold = progress(state);
    for Batch { content, .. } in batches {
        let row = content.encode();
        store_entry(state, Table::Following, &content.name(), Some(&row));
        // The next batch can have the same time. After a correction of the clock, both go back.
        hold.received_ms = content.time_ms.saturating_sub(1);
        hold.released_ms = hold.released_ms.min(hold.received_ms);
        visibility::check_target(state, content.time_ms);
    }
    hold.received_ms = hold.received_ms.max(complete_ms);
    state.region.link.received_ms = hold.received_ms;

    if !mirror::is_stored(state, position) {
        let mut following = mirror::following_at(state, position);
        following.hold = hold;
        store_following(state, Some(&following));
    }
}

/// Returns the first of the batches up to `due_ms`, until they add up to `len` bytes.
pub fn due(state: &EngineState, due_ms: u64, len: usize) -> Vec<Batch> {
    // A batch that is far ahead of the newest one precedes a correction of the clock.
    let latest_ms = progress(state).received_ms.saturating_add(SKEW_MAX_MS);
    let is_due = |batch: &HeldBatch| {
        batch.time_ms <= due_ms
            || batch.time_ms > latest_ms
            || fault_injection::is("shards-apply-at-once")
    };

    let mut batches = Vec::new();
    let mut total = 0;
    for batch in HeldBatch::all(&state.ks.system).take_while(is_due) {
        total += batch.mutations.len() + ROW_OVERHEAD;
        batches.push(batch.into());
        if total >= len {
            break;
        }
    }
    batches
}

/// Applies and deletes the `batches` that [`due`] has just returned for `due_ms`.
///
/// # Errors
/// Fails as [`mirror::apply`] does.
pub fn release(state: &mut EngineState, batches: &[Batch], due_ms: u64) -> Result<(), Error> {
    let mut hold = progress(state);
    let reached_ms = due_ms.min(hold.received_ms);
    let current_ms = match batches {
        [] if reached_ms > 0 => ClockOffset::of(&state.ks).to_internal(reached_ms),
        _ => 0,
    };
    visibility::mask_changes(state, batches);
    mirror::apply_batches(state, batches, current_ms)?;
    if let Some(last) = batches.last() {
        transactions::raise_floor(state, last.content.time_ms);
    }
    for Batch { content, .. } in batches {
        store_entry(state, Table::Following, &content.name(), None);
    }

    let has_passed_copy = (1..=reached_ms).contains(&hold.copied_ms);
    let stored = Following::of(&state.ks.system).filter(|_| has_passed_copy || !batches.is_empty());
    let Some(mut following) = stored.cloned() else {
        return Ok(());
    };

    hold.released_ms = hold.released_ms.max(reached_ms);
    if has_passed_copy {
        hold.copied_ms = 0;
    }
    following.hold = hold;
    following.position.sequence.time_ms = state.region.link.current_ms;
    store_following(state, Some(&following));
    Ok(())
}

/// Sets the number of shards that advance together.
pub fn set_shards(state: &mut EngineState, shards: u16) {
    if let Some(mut following) = Following::of(&state.ks.system).cloned() {
        following.hold.shards = shards;
        store_following(state, Some(&following));
    }
}

/// Deletes the batches that a promotion leaves behind.
pub(super) fn discard(state: &mut EngineState) {
    let names: Vec<_> = HeldBatch::all(&state.ks.system).map(|b| b.name()).collect();
    for name in names {
        store_entry(state, Table::Following, &name, None);
    }
}
