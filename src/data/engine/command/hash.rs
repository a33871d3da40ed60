//! The hash commands.
//!
//! Setting a field to its current value needs no mutation but still counts as a write: as in Redis,
//! it triggers WATCH and keyspace notifications. No command sees an expired field. Where Redis and
//! Valkey disagree about field expiry, these commands follow Valkey.

mod combined;
mod expire;
mod fields;
mod live;
mod read;
#[cfg(test)]
mod tests;
mod write;

pub use live::LiveHash;

use super::table::{Command, ReadCommand};

/// The latest expiry time of a field that Redis accepts, in the year 4199. Valkey and Pontoon
/// accept later ones.
pub(crate) const REDIS_EXPIRE_AT_MAX: u64 = (1 << 46) - 1;

pub(crate) const COMMANDS: &[Command] = &[
    write::HDEL,
    expire::HEXPIRE,
    expire::HEXPIREAT,
    expire::HEXPIRETIME,
    combined::HGETDEL,
    combined::HGETEX,
    write::HINCRBY,
    write::HINCRBYFLOAT,
    write::HMSET,
    expire::HPERSIST,
    expire::HPEXPIRE,
    expire::HPEXPIREAT,
    expire::HPEXPIRETIME,
    expire::HPTTL,
    read::HRANDFIELD,
    read::HSCAN,
    write::HSET,
    combined::HSETEX,
    write::HSETNX,
    expire::HTTL,
];

pub(crate) const READS: &[ReadCommand] = &[
    read::HEXISTS,
    read::HGET,
    read::HGETALL,
    read::HKEYS,
    read::HLEN,
    read::HMGET,
    read::HSTRLEN,
    read::HVALS,
];
