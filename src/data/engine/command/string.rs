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

use super::Handler;

pub use range::byte_range;
pub(crate) use range::bytes_of;

/// The name and handler of each command in this family.
pub const COMMANDS: &[(&str, Handler)] = &[
    ("append", range::append),
    ("decr", incr::decr),
    ("decrby", incr::decrby),
    ("delex", compare::delex),
    ("delifeq", compare::delifeq),
    ("digest", compare::digest),
    ("get", get::get),
    ("getdel", get::getdel),
    ("getex", get::getex),
    ("getrange", range::getrange),
    ("getset", set::getset),
    ("incr", incr::incr),
    ("incrby", incr::incrby),
    ("incrbyfloat", incr::incrbyfloat),
    ("increx", increx::increx),
    ("lcs", lcs::lcs),
    ("mget", get::mget),
    ("mset", set::mset),
    ("msetex", set::msetex),
    ("msetnx", set::msetnx),
    ("psetex", set::psetex),
    ("set", set::set),
    ("setex", set::setex),
    ("setnx", set::setnx),
    ("setrange", range::setrange),
    ("strlen", range::strlen),
    ("substr", range::getrange),
];
