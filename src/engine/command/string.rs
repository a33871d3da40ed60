//! The string commands. Commands that share options share a file.
//!
//! Invariant: a value is replaced by one mutation with its final bytes and absolute expiry. A
//! partial change is logged as a mutation of that part only.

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
