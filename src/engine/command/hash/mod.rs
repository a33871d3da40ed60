//! The hash commands.
//!
//! Writing a field's existing value needs no mutation but still counts as a write: as in Redis,
//! watchers and subscribers are notified.

mod read;
#[cfg(test)]
mod tests;
mod write;

use super::Handler;

/// Names and handlers.
pub const COMMANDS: &[(&str, Handler)] = &[
    ("hdel", write::hdel),
    ("hexists", read::hexists),
    ("hget", read::hget),
    ("hgetall", read::hgetall),
    ("hincrby", write::hincrby),
    ("hincrbyfloat", write::hincrbyfloat),
    ("hkeys", read::hkeys),
    ("hlen", read::hlen),
    ("hmget", read::hmget),
    ("hmset", write::hmset),
    ("hrandfield", read::hrandfield),
    ("hscan", read::hscan),
    ("hset", write::hset),
    ("hsetnx", write::hsetnx),
    ("hstrlen", read::hstrlen),
    ("hvals", read::hvals),
];
