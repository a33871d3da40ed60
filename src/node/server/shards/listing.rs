//! The commands that list or count keys, within a transaction or script: KEYS, SCAN, DBSIZE and
//! RANDOMKEY. On each shard, such a command locks the prefix of all keys that it could return.

use pontoon_engine::command::table::{Routing, Spec};
use pontoon_engine::command::{Args, CommandError};
use pontoon_keyspace::shard::SlotMap;
use pontoon_resp::slot;

use crate::dispatch::locks::listed_prefix;

pub(crate) const TOO_OLD: CommandError = CommandError::new(
    "CROSSSLOT listing keys in a transaction or script across shards needs cluster version 6; \
     nothing was changed: upgrade all nodes of all shards",
);

/// A name that stands for the command's prefix, and is locked like that of an ordinary key.
pub(crate) fn turn_lock(spec: &Spec, args: Args<'_>) -> Vec<u8> {
    [b"\0\xfflisting\xff\0", listed_prefix(spec, args)].concat()
}

/// Returns the shard that has all keys of the command, if there is one.
pub(crate) fn only_shard(map: &SlotMap, spec: &Spec, args: Args<'_>) -> Option<u16> {
    // A scan has a cursor for the whole service, whatever its pattern is.
    let prefix = listed_prefix(spec, args);
    let has_hash_tag = slot::hash_tag(prefix).len() < prefix.len();
    if has_hash_tag && !matches!(spec.routing, Routing::Scan) {
        return Some(map.owner(slot::of(prefix)));
    }

    match map.members()[..] {
        [only] => Some(only),
        _ => None,
    }
}
