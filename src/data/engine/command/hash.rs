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

use super::Handler;

/// The latest expiry time of a field that Redis accepts, in the year 4199. Valkey and Pontoon
/// accept later ones.
pub const REDIS_EXPIRE_AT_MAX: u64 = (1 << 46) - 1;

/// The name and handler of each command in this family.
pub const COMMANDS: &[(&str, Handler)] = &[
    ("hdel", write::hdel),
    ("hexists", read::hexists),
    ("hexpire", expire::hexpire),
    ("hexpireat", expire::hexpireat),
    ("hexpiretime", expire::hexpiretime),
    ("hget", read::hget),
    ("hgetall", read::hgetall),
    ("hgetdel", combined::hgetdel),
    ("hgetex", combined::hgetex),
    ("hincrby", write::hincrby),
    ("hincrbyfloat", write::hincrbyfloat),
    ("hkeys", read::hkeys),
    ("hlen", read::hlen),
    ("hmget", read::hmget),
    ("hmset", write::hmset),
    ("hpersist", expire::hpersist),
    ("hpexpire", expire::hpexpire),
    ("hpexpireat", expire::hpexpireat),
    ("hpexpiretime", expire::hpexpiretime),
    ("hpttl", expire::hpttl),
    ("hrandfield", read::hrandfield),
    ("hscan", read::hscan),
    ("hset", write::hset),
    ("hsetex", combined::hsetex),
    ("hsetnx", write::hsetnx),
    ("hstrlen", read::hstrlen),
    ("httl", expire::httl),
    ("hvals", read::hvals),
];
