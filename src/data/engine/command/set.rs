//! The set commands.

mod algebra;
mod members;
mod random;
#[cfg(test)]
mod tests;

use super::table::{Command, ReadCommand};

pub(crate) const COMMANDS: &[Command] = &[
    members::SADD,
    algebra::SDIFF,
    algebra::SDIFFSTORE,
    algebra::SINTER,
    algebra::SINTERCARD,
    algebra::SINTERSTORE,
    members::SMOVE,
    random::SPOP,
    random::SRANDMEMBER,
    members::SREM,
    members::SSCAN,
    algebra::SUNION,
    algebra::SUNIONSTORE,
];

pub(crate) const READS: &[ReadCommand] = &[
    members::SCARD,
    members::SISMEMBER,
    members::SMEMBERS,
    members::SMISMEMBER,
];
