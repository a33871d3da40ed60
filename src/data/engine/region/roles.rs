//! Changes a service's role in a pair. Each change is a write of the primary's pending batch, so it
//! survives a crash whole or not at all.
//!
//! Invariants: a handover is the last change in the old source's log. Its successor starts to write
//! with a batch that holds none of the old source's changes, so that the old source can follow it.

use pontoon_common::fault_injection;
use pontoon_keyspace::mutation::{Mutation, version};
use pontoon_keyspace::region::{Following, NAME, Pairing, Position, Stage};
use pontoon_keyspace::system::Table;

use super::{LinkState, Role, held, known_generation, release_writers, role, seen_generation};
use crate::{EngineState, durability, transactions};

/// Why a service cannot get a standby.
#[derive(Debug, thiserror::Error)]
pub enum AttachError {
    #[error("it is a standby itself; promote one of the two services first")]
    Standby,
    #[error("some of its nodes run an older release; finish their upgrade")]
    OldSource,
    #[error("it uses cluster version {0}; upgrade the standby first")]
    OldStandby(u32),
}

pub(super) fn store_entry(
    state: &mut EngineState,
    table: Table,
    name: &[u8],
    value: Option<&[u8]>,
) {
    debug_assert!(state.is_primary());
    let mutation = match value {
        Some(value) => Mutation::SystemPut {
            table: table as u8,
            name,
            value,
        },
        None if state.ks.system.table(table).get(name).is_none() => return,
        None => Mutation::SystemDel {
            table: table as u8,
            name,
        },
    };

    let stored = state.ctx(0).mutate_unchecked(mutation);
    assert!(stored.is_ok(), "a system table accepts any entry");
}

pub(super) fn store_pairing(state: &mut EngineState, pairing: Option<&Pairing>) {
    let row = pairing.map(Pairing::encode);
    store_entry(state, Table::Pairing, NAME, row.as_deref());
}

pub(super) fn store_following(state: &mut EngineState, following: Option<&Following>) {
    let row = following.map(Following::encode);
    store_entry(state, Table::Following, NAME, row.as_deref());
}

/// Returns a pairing in which this cluster is the source, and keeps its log from here on.
fn new_pairing(state: &mut EngineState, link: u64, generation: u64, cluster_id: &str) -> Pairing {
    Pairing {
        link,
        generation,
        cluster_id: cluster_id.into(),
        claim: state.applied.0,
        claim_time_ms: state.tick(),
        standby_version: state.ks.system.cluster_version(),
        second_endpoint: super::announced_endpoint(state, link),
        ..Pairing::default()
    }
}

/// Makes the service the source of the standby on `link`, which is about to get a copy and supports
/// `standby_version`. A shard other than 0 is given that shard's `generation`, which this returns.
pub fn attach(
    state: &mut EngineState,
    link: u64,
    cluster_id: &str,
    standby_version: u32,
    generation: Option<u64>,
) -> Result<u64, AttachError> {
    let cluster_version = state.ks.system.cluster_version();
    if super::is_standby(state) {
        return Err(AttachError::Standby);
    }
    if cluster_version < version::REGIONS {
        return Err(AttachError::OldSource);
    }
    if standby_version < cluster_version {
        return Err(AttachError::OldStandby(cluster_version));
    }

    // A restore removes the pairing, so its standby may remember a later generation.
    let own = Pairing::of(&state.ks.system).filter(|own| own.link == link);
    let generation = generation
        .or(own.map(|own| own.generation))
        .unwrap_or_else(|| seen_generation(state, link) + 1);
    let pairing = new_pairing(state, link, generation, cluster_id);
    store_pairing(state, Some(&pairing));
    Ok(generation)
}

/// Makes a source forget its standby.
pub fn detach(state: &mut EngineState) {
    debug_assert!(!super::is_standby(state));
    super::deleted_users::forget(state, u64::MAX);
    store_pairing(state, None);
    state.region.link = LinkState::default();
}

/// Records at a source how far the standby is, and which cluster version it supports.
pub fn record_standby(state: &mut EngineState, change: impl FnOnce(&mut Pairing)) {
    let stored = Pairing::of(&state.ks.system).filter(|_| role(state) == Role::Source);
    let Some(stored) = stored else {
        return;
    };

    let mut pairing = stored.clone();
    change(&mut pairing);
    if pairing != *stored {
        store_pairing(state, Some(&pairing));
    }
}

/// Records the endpoint that the other end of `link` has announced. A source stores it, because it
/// must be able to ask for the other's generation after a restart.
pub fn record_endpoint(state: &mut EngineState, link: u64, endpoint: String) {
    record_standby(state, |pairing| {
        if pairing.link == link {
            pairing.second_endpoint.clone_from(&endpoint);
        }
    });
    state.region.announced = Some((link, endpoint));
}

/// Returns the token with which a standby asks for a handover. It must commit before it is sent.
pub fn request_handover(state: &mut EngineState) -> Option<u64> {
    let mut following = Following::of(&state.ks.system)?.clone();
    // The answer to an earlier request may still arrive.
    if following.token == 0 {
        following.token = rand::random::<u64>().max(1);
        store_following(state, Some(&following));
    }
    Some(following.token)
}

/// Stops the writes of a source, and gives the next generation to the standby with this `token`.
/// Returns false if the service, which has this many `shards`, is not a source.
pub fn hand_over(state: &mut EngineState, token: u64, shards: u16) -> bool {
    let stored = Pairing::of(&state.ks.system).filter(|_| role(state) == Role::Source);
    let Some(mut pairing) = stored.cloned() else {
        return false;
    };

    durability::close_window(state);
    pairing.generation += 1;
    pairing.handover = token;
    pairing.start = None;
    store_pairing(state, Some(&pairing));

    let mut following = Following::at_stage(Stage::HandedOver);
    following.position.sequence.time_ms = state.tick();
    following.hold.shards = shards;
    store_following(state, Some(&following));
    release_writers(state);
    true
}

/// Whether this standby has applied the handover that it asked for.
pub fn holds_handover(state: &EngineState) -> bool {
    let system = &state.ks.system;
    let Some((following, pairing)) = Following::of(system).zip(Pairing::of(system)) else {
        return false;
    };

    let is_granted = pairing.handover == following.token || fault_injection::is("early-promotion");
    following.stage == Stage::Follows && following.token != 0 && is_granted
}

/// The token of the handover with which the log that this standby follows has ended, if it has.
pub fn applied_handover(state: &EngineState) -> Option<u64> {
    let following = Following::of(&state.ks.system)?;
    let pairing = Pairing::in_log(&state.ks.system, &following.position.cluster_id)?;
    let has_ended = following.stage == Stage::Follows && pairing.start.is_none();
    (has_ended && pairing.handover != 0).then_some(pairing.handover)
}

/// Makes a standby that has applied a handover the source. All of its batches must have committed.
pub fn complete_handover(state: &mut EngineState, cluster_id: &str) {
    debug_assert!(state.last_uncommitted_batch().is_none());
    let Some(old) = Pairing::of(&state.ks.system).cloned() else {
        return;
    };

    let mut pairing = new_pairing(state, old.link, old.generation, cluster_id);
    let mut sequence = state.sequence;
    sequence.time_ms = pairing.claim_time_ms;
    pairing.handover = old.handover;
    pairing.start = Some(Position {
        cluster_id: cluster_id.into(),
        index: state.applied.0,
        term: state.applied.1,
        sequence,
    });
    start_writing(state, Some(&pairing));
}

/// Makes a standby the source of a new generation, without the other service's consent.
pub fn promote_by_force(state: &mut EngineState, cluster_id: &str) {
    let link = Pairing::of(&state.ks.system).map_or(0, |old| old.link);
    promote_to(state, cluster_id, link, known_generation(state) + 1);
}

/// Like [`promote_by_force`], for a given generation. Without a `link`, the service is unpaired.
pub fn promote_to(state: &mut EngineState, cluster_id: &str, link: u64, generation: u64) {
    let pairing = (link != 0).then(|| Pairing {
        awaits_copy: true,
        ..new_pairing(state, link, generation, cluster_id)
    });
    start_writing(state, pairing.as_ref());
}

/// Records at shard 0 that all shards are to be cut at `cut_ms`, and promoted to `generation`.
pub fn begin_promotion(state: &mut EngineState, cut_ms: u64, generation: u64) {
    let stored = Following::of(&state.ks.system).cloned();
    let mut following = stored.unwrap_or_else(|| Following::at_stage(Stage::Promoting));
    following.stage = Stage::Promoting;
    following.hold.released_ms = cut_ms;
    following.hold.next_generation = generation;
    store_following(state, Some(&following));
}

pub(super) fn start_writing(state: &mut EngineState, pairing: Option<&Pairing>) {
    store_pairing(state, pairing);
    store_following(state, None);
    held::discard(state);
    transactions::take_over_intents(state);
    super::visibility::stop(state);

    // The marker of asynchronous writes came with the old source's data.
    durability::close_window(state);
    state.schedule_eviction();
    state.region.link = LinkState::default();
}

/// Records that the service needs a new copy, for the reason that `stage` gives.
pub fn await_copy(state: &mut EngineState, stage: Stage) {
    let was_standby = super::is_standby(state);
    let mut following = match Following::of(&state.ks.system) {
        Some(following) => following.clone(),
        None => Following::at_stage(stage),
    };
    following.stage = stage;
    store_following(state, Some(&following));

    if !was_standby {
        release_writers(state);
    }
}
