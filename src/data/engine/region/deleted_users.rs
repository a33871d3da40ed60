//! Remembers the users that a source has deleted, until its standby is known to have the deletion.
//! A source that is superseded before that passes these records to its successor.
//!
//! A record is an entry of `Table::Source`, whose unknown entries every release ignores. It is
//! written in the batch that deletes the user, so a standby has either both or neither.

use pontoon_keyspace::region::Pairing;
use pontoon_keyspace::system::Table;

use super::roles::store_entry;
use super::{Role, role};
use crate::EngineState;

/// What precedes the user's name in the name of a record. The value is the time of the deletion.
const PREFIX: &[u8] = b"deleted-user-1:";
/// How far the standby must be past a deletion, whose batch commits later than its time.
const RETENTION_MS: u64 = 60_000;

/// A user's name, and the internal time of its deletion.
pub type Deletion = (Vec<u8>, u64);

fn records(state: &EngineState) -> impl Iterator<Item = (&[u8], u64)> {
    let entries = state.ks.system.table(Table::Source).iter();
    entries.filter_map(|(name, value)| {
        let time_ms = u64::from_be_bytes(value[..].try_into().ok()?);
        Some((name.strip_prefix(PREFIX)?, time_ms))
    })
}

fn exists(state: &EngineState, user: &[u8]) -> bool {
    state.ks.system.table(Table::Users).get(user).is_some()
}

/// Records that `user` has just been deleted, if the service is a source.
pub fn record(state: &mut EngineState, user: &[u8]) {
    if role(state) == Role::Source {
        let time = state.now_ms().to_be_bytes();
        store_entry(state, Table::Source, &[PREFIX, user].concat(), Some(&time));
    }
}

/// Removes the records that a standby with all changes up to `current_ms` makes unnecessary.
pub fn forget(state: &mut EngineState, current_ms: u64) {
    if role(state) != Role::Source {
        return;
    }

    let names: Vec<_> = records(state)
        .filter(|(_, time_ms)| *time_ms < current_ms.saturating_sub(RETENTION_MS))
        .map(|(user, _)| [PREFIX, user].concat())
        .collect();
    for name in names {
        store_entry(state, Table::Source, &name, None);
    }
}

/// Returns the recorded deletions of the users that have not been created again.
pub fn list(state: &EngineState) -> Vec<Deletion> {
    let deleted = records(state).filter(|(user, _)| !exists(state, user));
    deleted.map(|(user, time)| (user.into(), time)).collect()
}

/// Repeats the old source's deletion of `user` at a source that was promoted by force. Returns
/// whether the user was deleted.
pub fn adopt(state: &mut EngineState, user: &[u8], time_ms: u64) -> bool {
    let pairing = Pairing::of(&state.ks.system).filter(|pairing| pairing.awaits_copy);
    let Some(promoted_ms) = pairing.map(|pairing| pairing.claim_time_ms) else {
        return false;
    };

    // If this service has had the deletion, or has made its own since, the user is a new one.
    let is_known = records(state)
        .any(|(name, own_ms)| name == user && (own_ms == time_ms || own_ms >= promoted_ms));
    if is_known || user == b"default" || !exists(state, user) || role(state) != Role::Source {
        return false;
    }

    state.tick();
    store_entry(state, Table::Users, user, None);
    record(state, user);
    true
}
