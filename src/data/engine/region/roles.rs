//! Changes a service's role in a pair. Each change is a write of the primary's pending batch, so it
//! survives a crash whole or not at all.
//!
//! Invariants: a handover is the last change in the old source's log. Its successor starts to write
//! with a batch that holds none of the old source's changes, so that the old source can follow it.

use pontoon_common::fault_injection;
use pontoon_keyspace::SystemTables;
use pontoon_keyspace::mutation::{Mutation, version};
use pontoon_keyspace::region::{Following, NAME, Pairing, Position, Stage};
use pontoon_keyspace::shard::Ownership;
use pontoon_keyspace::system::Table;

use super::{LinkState, Role, release_writers, role, seen_generation};
use crate::{EngineState, durability};

/// Why a service cannot get a standby.
#[derive(Debug, thiserror::Error)]
pub enum AttachError {
    #[error("it is a standby itself; promote one of the two services first")]
    Standby,
    #[error("it has shards, which a standby cannot follow")]
    Shards,
    #[error("some of its nodes run an older release; finish their upgrade")]
    OldSource,
    #[error("it uses cluster version {0}; upgrade the standby first")]
    OldStandby(u32),
}

fn store(state: &mut EngineState, table: Table, value: Option<Vec<u8>>) {
    debug_assert!(state.is_primary());
    let name = NAME;
    let mutation = match &value {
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

fn store_pairing(state: &mut EngineState, pairing: Option<&Pairing>) {
    store(state, Table::Pairing, pairing.map(Pairing::encode));
}

pub(super) fn store_following(state: &mut EngineState, following: Option<&Following>) {
    store(state, Table::Following, following.map(Following::encode));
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
/// `standby_version`.
pub fn attach(
    state: &mut EngineState,
    link: u64,
    cluster_id: &str,
    standby_version: u32,
) -> Result<(), AttachError> {
    let cluster_version = state.ks.system.cluster_version();
    if super::is_standby(state) {
        return Err(AttachError::Standby);
    }
    if Ownership::of(&state.ks.system).is_some() {
        return Err(AttachError::Shards);
    }
    if cluster_version < version::REGIONS {
        return Err(AttachError::OldSource);
    }
    if standby_version < cluster_version {
        return Err(AttachError::OldStandby(cluster_version));
    }

    // A restore removes the pairing, so its standby may remember a later generation.
    let generation = match Pairing::of(&state.ks.system).filter(|own| own.link == link) {
        Some(own) => own.generation,
        None => seen_generation(state, link) + 1,
    };
    let pairing = new_pairing(state, link, generation, cluster_id);
    store_pairing(state, Some(&pairing));
    Ok(())
}

/// Makes a source forget its standby.
pub fn detach(state: &mut EngineState) {
    debug_assert!(!super::is_standby(state));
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
/// Returns false if the service is not a source.
pub fn hand_over(state: &mut EngineState, token: u64) -> bool {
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

/// Makes a standby that [`holds_handover`] the source. All of its batches must have committed.
pub fn complete_handover(state: &mut EngineState, cluster_id: &str) {
    debug_assert!(holds_handover(state) && state.last_uncommitted_batch().is_none());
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
    let old = Pairing::of(&state.ks.system).map(|old| (old.link, old.generation));
    let pairing = old.map(|(link, generation)| {
        let generation = generation.max(seen_generation(state, link)) + 1;
        new_pairing(state, link, generation, cluster_id)
    });
    start_writing(state, pairing.as_ref());
}

fn start_writing(state: &mut EngineState, pairing: Option<&Pairing>) {
    store_pairing(state, pairing);
    store_following(state, None);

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
