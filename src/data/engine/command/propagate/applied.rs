//! Derives commands for Redis replicas from mutations alone. A part of a transaction across shards
//! has no commands of its own if it ran on borrowed values, or under an earlier primary.
//!
//! Invariant: each key gets either a command for each of its mutations, or its final value.

use std::collections::BTreeSet;

use bytes::Bytes;

use pontoon_keyspace::Keyspace;
use pontoon_keyspace::clock_offset::ClockOffset;
use pontoon_keyspace::mutation::Mutation;
use pontoon_keyspace::mutation::codec::Reader;
use pontoon_keyspace::rdb::{self, payload};
use pontoon_keyspace::transactions::qualified_keys_of;

use super::{Op, changes, command, number};

/// The most memory of values that are encoded whole under the engine's lock.
const VALUE_BYTES_MAX: u64 = 16 << 20;

/// Returns the commands for the encoded `mutations`, which have just been applied.
/// Returns `None` if that needs values of more than [`VALUE_BYTES_MAX`].
pub(crate) fn commands_of(keyspace: &Keyspace, mutations: &[u8]) -> Option<Vec<Op>> {
    let offset = ClockOffset::of(keyspace);
    let mut commands = Vec::new();
    let mut whole = BTreeSet::new();
    for mutation in Reader::new(mutations).flatten() {
        match (equivalent(offset.mutation_to_cluster(mutation)), mutation) {
            (Some(args), _) => commands.extend(mutation.key().map(|(db, _)| Op { db, args })),
            (None, Mutation::Copy { to_db, to, .. }) => whole.extend([(to_db, to)]),
            (None, _) => whole.extend(qualified_keys_of(&mutation)),
        }
    }

    let stored = whole.iter().filter_map(|(db, key)| keyspace.key(*db, key));
    if stored.map(|key| key.bytes()).sum::<u64>() > VALUE_BYTES_MAX {
        return None;
    }

    commands.retain(|op| !whole.contains(&(op.db, &op.args[1][..])));
    for (db, key) in whole {
        let args = replacement(keyspace, db, key);
        commands.push(Op { db, args });
    }
    Some(commands)
}

/// Returns the command that does exactly what a mutation does, with its key as the first argument.
fn equivalent(mutation: Mutation<'_>) -> Option<Vec<Bytes>> {
    use Mutation::*;
    match mutation {
        SetDel { key, member, .. } => Some(command(&[b"SREM", key, member])),
        ZSetDel { key, member, .. } => Some(command(&[b"ZREM", key, member])),
        ListSet {
            key, index, value, ..
        } => Some(command(&[b"LSET", key, &number(index), value])),
        ListPop {
            key, front, count, ..
        } => {
            let name = if front { b"LPOP" } else { b"RPOP" };
            Some(command(&[name, key, &number(count)]))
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
        | StreamAck { .. } => changes::translate(&[mutation], 0)
            .pop()
            .map(|(_, args)| args),
        _ => None,
    }
}

/// Returns the command that gives `key` its current value and expiry time.
fn replacement(keyspace: &Keyspace, db: u32, key: &[u8]) -> Vec<Bytes> {
    let Some(stored) = keyspace.key(db, key) else {
        return command(&[b"DEL", key]);
    };

    let offset = ClockOffset::of(keyspace);
    let value = stored.with_entry(|entry| {
        let converted = offset.value_to_cluster(entry.value());
        let value = converted.as_ref().map_or(entry.value(), rdb::Value::view);
        payload::encode(value, &keyspace.limits)
    });
    let expire_at = number(offset.to_cluster(stored.expire_at()));
    command(&[b"RESTORE", key, &expire_at, &value, b"REPLACE", b"ABSTTL"])
}
