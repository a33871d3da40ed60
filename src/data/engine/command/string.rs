//! The string commands. Commands that share options share a file.
//!
//! Invariant: replacing a value logs one mutation, which holds the new value and its absolute
//! expiry time. A partial change, such as APPEND or SETRANGE, logs only the changed bytes.

mod compare;
pub(crate) mod expiry;
mod get;
mod incr;
mod increx;
mod lcs;
mod range;
mod set;
#[cfg(test)]
mod tests;

use super::table::{Command, ReadCommand};

pub(crate) use range::byte_range;
pub(crate) use range::bytes_of;

pub(crate) const COMMANDS: &[Command] = &[
    range::APPEND,
    incr::DECR,
    incr::DECRBY,
    compare::DELEX,
    compare::DELIFEQ,
    compare::DIGEST,
    get::GETDEL,
    get::GETEX,
    set::GETSET,
    incr::INCR,
    incr::INCRBY,
    incr::INCRBYFLOAT,
    increx::INCREX,
    lcs::LCS,
    set::MSET,
    set::MSETEX,
    set::MSETNX,
    set::PSETEX,
    set::SET,
    set::SETEX,
    set::SETNX,
    range::SETRANGE,
];

pub(crate) const READS: &[ReadCommand] = &[
    get::GET,
    range::GETRANGE,
    get::MGET,
    range::STRLEN,
    range::SUBSTR,
];
