//! Derives commands for Redis replicas from mutations alone. A part of a transaction across shards
//! has no commands of its own if it ran on borrowed values, or under an earlier primary.
//!
//! Invariant: each key gets either a command for each of its mutations, or its final value.

use std::collections::BTreeSet;

use pontoon_keyspace::Keyspace;
use pontoon_keyspace::clock_offset::ClockOffset;
use pontoon_keyspace::mutation::Mutation;
use pontoon_keyspace::mutation::codec::Reader;
use pontoon_keyspace::rdb::{self, payload};
use pontoon_keyspace::transactions::qualified_keys_of;
use pontoon_resp::number::format_u64;

use super::{Commands, changes};

/// The most memory of values that are encoded whole under the engine's lock.
const VALUE_BYTES_MAX: u64 = 16 << 20;

/// Returns the commands for the encoded `mutations`, which have just been applied.
/// Returns `None` if that needs values of more than [`VALUE_BYTES_MAX`].
pub(crate) fn commands_of(keyspace: &Keyspace, mutations: &[u8]) -> Option<Commands> {
    let offset = ClockOffset::of(keyspace);
    let mut equivalents = Commands::default();
    let mut whole = BTreeSet::new();
    for mutation in Reader::new(mutations).flatten() {
        match mutation {
            _ if put_equivalent(offset.mutation_to_cluster(mutation), &mut equivalents) => {}
            Mutation::Copy { to_db, to, .. } => whole.extend([(to_db, to)]),
            _ => whole.extend(qualified_keys_of(&mutation)),
        }
    }

    let stored = whole.iter().filter_map(|(db, key)| keyspace.key(*db, key));
    if stored.map(|key| key.bytes()).sum::<u64>() > VALUE_BYTES_MAX {
        return None;
    }

    let mut commands = Commands::default();
    commands.extend(equivalents.iter().filter(|op| {
        let key = op.words().nth(1).unwrap_or_default();
        !whole.contains(&(op.db, key))
    }));
    for (db, key) in whole {
        put_replacement(keyspace, db, key, &mut commands);
    }
    Some(commands)
}

/// Adds the command that does exactly what a mutation does, with its key as the first argument.
/// Returns false if there is none.
fn put_equivalent(mutation: Mutation<'_>, out: &mut Commands) -> bool {
    use Mutation::*;
    match mutation {
        SetDel { db, key, member } => out.push(db, &[b"SREM", key, member]),
        ZSetDel { db, key, member } => out.push(db, &[b"ZREM", key, member]),
        ListSet {
            db,
            key,
            index,
            value,
        } => out.push(db, &[b"LSET", key, &format_u64(index), value]),
        ListPop {
            db,
            key,
            front,
            count,
        } => {
            let name = if front { b"LPOP" } else { b"RPOP" };
            out.push(db, &[name, key, &format_u64(count)]);
        }
        StrSet { .. }
        | Del { .. }
        | Expire { .. }
        | HashSet { .. }
        | HashDel { .. }
        | HashExpire { .. }
        | SetAdd { .. }
        | ZSetAdd { .. }
        | ListPush { .. }
        | StreamAdd { .. }
        | StreamAck { .. } => changes::translate(&[mutation], 0, out),
        _ => return false,
    }
    true
}

/// Adds the command that gives `key` its current value and expiry time.
fn put_replacement(keyspace: &Keyspace, db: u32, key: &[u8], out: &mut Commands) {
    let Some(stored) = keyspace.key(db, key) else {
        return out.push(db, &[b"DEL", key]);
    };

    let offset = ClockOffset::of(keyspace);
    let value = stored.with_entry(|entry| {
        let converted = offset.value_to_cluster(entry.value());
        let value = converted.as_ref().map_or(entry.value(), rdb::Value::view);
        payload::encode(value, &keyspace.limits)
    });
    let expire_at = format_u64(offset.to_cluster(stored.expire_at()));
    out.push(
        db,
        &[b"RESTORE", key, &expire_at, &value, b"REPLACE", b"ABSTTL"],
    );
}
