//! Decides whether a paired service may write after a restore in place. The other region may have
//! been promoted since the backup, so the restored rows prove nothing.
//!
//! The service is *unconfirmed* at first: a standby without a position, whose generation is the last
//! one in which the other region was the source. Once the other region reports that it is the
//! standby of a later generation, the service is *confirmed*. It then accepts writes and has no
//! role, but keeps that generation, so that a later promotion outranks it.
//!
//! Invariant: two unconfirmed services never both confirm each other.

use pontoon_keyspace::mutation::Mutation;
use pontoon_keyspace::region::{Following, NAME, Pairing, Position, Stage, unpair};
use pontoon_keyspace::system::Table;
use pontoon_keyspace::{Diverged, Effects, Keyspace};

use super::roles;
use crate::EngineState;

const UNCONFIRMED: &str = "the restored service refuses writes until the other region confirms that \
    it is still the standby. If that region is the source, this service's data is archived, and \
    replaced with a new copy";

/// What a restore in place knows about the pair, apart from the restored data.
#[derive(Debug, Clone, Default)]
pub struct Rejoin {
    /// The ID in the service's link file.
    pub link: u64,
    /// Whether no standby had used that link when the service last reported its role.
    pub is_link_unused: bool,
    /// The other region's endpoint, or empty if that is unknown.
    pub peer: String,
    /// The last generation in which the other region is known to have been the source.
    pub peer_generation: Option<u64>,
    /// The other region's generation, if it has reported that it is a standby.
    pub standby_generation: Option<u64>,
}

/// Gives restored data its rows for the pair. Returns a message for the user, if it needs one.
///
/// # Errors
/// Fails if the keyspace refuses a row.
pub fn rejoin(
    keyspace: &mut Keyspace,
    effects: &mut Effects,
    known: &Rejoin,
) -> Result<Option<String>, Diverged> {
    let stored = Pairing::of(&keyspace.system).filter(|pairing| pairing.link == known.link);
    if known.is_link_unused && stored.is_none() {
        return Ok(unpair(keyspace, effects));
    }

    let stored = stored.cloned().unwrap_or_default();
    let was_source = Following::of(&keyspace.system).is_none();
    let in_backup = stored.generation.saturating_sub(was_source.into());
    let peer_generation = known.peer_generation.unwrap_or(in_backup);
    let confirmed = known.standby_generation.filter(|g| *g > peer_generation);

    let note = unpair(keyspace, effects);
    let mut put = |table: Table, value: &[u8]| {
        let put = Mutation::SystemPut {
            table: table as u8,
            name: NAME,
            value,
        };
        keyspace.mutate(&put, effects)
    };

    let pairing = Pairing {
        link: known.link,
        generation: confirmed.unwrap_or(peer_generation),
        // No standby follows this log, so none limits the cluster version.
        standby_version: u32::MAX,
        second_endpoint: match known.peer.as_str() {
            "" => stored.second_endpoint,
            peer => peer.into(),
        },
        ..Pairing::default()
    };
    put(Table::Pairing, &pairing.encode())?;
    if confirmed.is_some() {
        return Ok(note);
    }

    let following = Following::at_stage(Stage::Follows);
    put(Table::Following, &following.encode())?;
    Ok(Some(UNCONFIRMED.into()))
}

/// Whether a restore has written this row, which therefore refers to no log.
pub(super) fn is_restored(pairing: &Pairing) -> bool {
    pairing.cluster_id.is_empty()
}

/// The generation of a service that is unconfirmed.
pub fn unconfirmed_generation(state: &EngineState) -> Option<u64> {
    let following = Following::of(&state.ks.system)?;
    let pairing = Pairing::of(&state.ks.system).filter(|pairing| is_restored(pairing))?;
    let is_waiting = following.stage == Stage::Follows && following.position == Position::default();
    is_waiting.then_some(pairing.generation)
}

/// Lets an unconfirmed service write, if the other region's `standby_generation` allows that.
/// Returns whether it has.
pub fn confirm(state: &mut EngineState, standby_generation: u64) -> bool {
    let is_due = unconfirmed_generation(state).is_some_and(|own| own < standby_generation);
    let Some(stored) = Pairing::of(&state.ks.system).filter(|_| is_due) else {
        return false;
    };

    let pairing = Pairing {
        generation: standby_generation,
        second_endpoint: super::announced_endpoint(state, stored.link),
        ..stored.clone()
    };
    roles::start_writing(state, Some(&pairing));
    true
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::region::{Role, observe_generation, role};
    use crate::tests::leader;

    const LINK: u64 = 77;
    const READ_ONLY: Role = Role::Standby(Stage::Follows);

    /// Restores a backup that the source of generation 3 has taken.
    fn restore(state: &mut EngineState, peer_generation: Option<u64>, answer: Option<u64>) {
        roles::promote_to(state, "old", LINK, 3);
        let known = Rejoin {
            link: LINK,
            peer_generation,
            standby_generation: answer,
            ..Rejoin::default()
        };
        rejoin(&mut state.ks, &mut Effects::default(), &known).unwrap();
    }

    #[test]
    fn only_a_standby_of_a_later_generation_lets_restored_data_be_written() {
        for (peer_generation, answer, expected) in [
            (None, None, READ_ONLY),
            (None, Some(3), Role::Unpaired),
            (None, Some(2), READ_ONLY),
            (Some(4), Some(5), Role::Unpaired),
            (Some(4), Some(4), READ_ONLY),
        ] {
            let (engine, _) = leader(1);
            let mut state = engine.lock();
            restore(&mut state, peer_generation, answer);
            assert_eq!(role(&state), expected, "{peer_generation:?}, {answer:?}");
        }
    }

    #[test]
    fn a_confirmed_service_gives_way_to_a_later_promotion() {
        let (engine, _) = leader(1);
        let mut state = engine.lock();
        restore(&mut state, None, None);
        assert!(!confirm(&mut state, 2));
        assert!(confirm(&mut state, 3));

        observe_generation(&mut state, LINK, 3);
        assert_eq!(role(&state), Role::Unpaired);
        observe_generation(&mut state, LINK, 4);
        assert_eq!(role(&state), Role::Standby(Stage::Superseded));
    }
}
