//! What the indexes of a shard need beyond those of a service without shards. The protocol is in
//! [`pontoon_search::shards`].
//!
//! Invariant: a shard answers a round only by the definition that the client's node expects.

use pontoon_keyspace::mutation::version;
use pontoon_keyspace::shard::Ownership;
use pontoon_keyspace::system::Table;
use pontoon_keyspace::{Keyspace, indexing};
use pontoon_module::Error;
use pontoon_resp::slot;
use pontoon_search::Slots;
use pontoon_search::shards::{OUTDATED, expected_checksum};

use crate::EngineState;
use crate::command::Args;

const NEEDS_UPGRADE: Error =
    Error::new("ERR search with shards needs cluster version 6 on every shard; upgrade all nodes");

/// The bytes of all definitions of a service with shards, which travel with its users and settings.
const DEFINITIONS_LEN_MAX: usize = 8 << 20;
const TOO_LARGE: &str = "the definitions of search indexes exceed 8 MiB, which is the limit with \
                         shards; drop some indexes";

/// See [`pontoon_search::Catalog::checksum`].
pub fn checksum(state: &mut EngineState, db: u32, name_or_alias: &[u8]) -> u64 {
    state.activate_indexes();
    state.update_indexes();

    let indexes = state.indexes.by_slot.get(&indexing::slot_of(&state.ks, db));
    indexes.map_or(0, |indexes| indexes.catalog.checksum(name_or_alias))
}

/// Fails unless this shard can answer the round in `args`.
pub(super) fn check_round(state: &mut EngineState, db: u32, args: Args<'_>) -> Result<(), Error> {
    if state.ks.system.cluster_version() < version::SHARDED_SEARCH {
        return Err(NEEDS_UPGRADE);
    }
    match expected_checksum(args) {
        Some(expected) if expected != checksum(state, db, args[1]) => Err(OUTDATED),
        _ => Ok(()),
    }
}

/// See [`pontoon_search::Host::hidden_slots`].
pub(super) fn hidden_slots(keyspace: &Keyspace) -> Option<Slots> {
    let own = Ownership::of(&keyspace.system).filter(|own| own.is_moving())?;
    Some((0..slot::COUNT).filter(|slot| !own.owns(*slot)).collect())
}

fn definitions_len(keyspace: &Keyspace) -> usize {
    keyspace.system.table(Table::Indexes).size().1
}

/// Fails if a service with shards has no room for a definition of `len` bytes.
pub(super) fn check_room_for_definition(keyspace: &Keyspace, len: usize) -> Result<(), Error> {
    let has_shards = Ownership::of(&keyspace.system).is_some();
    if has_shards && definitions_len(keyspace) + len > DEFINITIONS_LEN_MAX {
        return Err(Error::text(format!("ERR {TOO_LARGE}")));
    }
    Ok(())
}

/// The reason for which its indexes keep a service from getting shards.
pub fn obstacle(state: &EngineState) -> Option<&'static str> {
    let len = definitions_len(&state.ks);
    let mut catalogs = state.indexes.catalogs();

    if len > 0 && state.ks.system.cluster_version() < version::SHARDED_SEARCH {
        Some(
            "the service has search indexes, and a node runs a release whose shards have none; \
             upgrade all nodes",
        )
    } else if catalogs.any(|catalog| catalog.has_temporary_index()) {
        Some("the service has TEMPORARY search indexes, which shards do not support; drop them")
    } else {
        (len > DEFINITIONS_LEN_MAX).then_some(TOO_LARGE)
    }
}
