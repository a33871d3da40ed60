//! Code shared by the test programs: mainly a sequential model of the data, and the checkers that
//! compare recorded histories with it.

pub mod linearizability;
pub mod model;
pub mod order;
pub mod pace;
#[cfg(test)]
mod tests;

/// Pontoon's own commands, by full name in lower case. The comparisons with other servers leave
/// them out.
pub const EXTENSIONS: &[&str] = &[];

/// The commands that Redis 7.2 lacks and that Pontoon shares with Valkey 9.1 or Redis 8.8.
pub const ADDITIONS: &[&str] = &[
    "client|capa",
    "commandlog",
    "commandlog|get",
    "commandlog|help",
    "commandlog|len",
    "commandlog|reset",
    "delex",
    "delifeq",
    "digest",
    "hexpire",
    "hexpireat",
    "hexpiretime",
    "hgetdel",
    "hgetex",
    "hpersist",
    "hpexpire",
    "hpexpireat",
    "hpexpiretime",
    "hpttl",
    "hsetex",
    "httl",
    "increx",
    "msetex",
    "script|show",
    "xackdel",
    "xdelex",
    "xnack",
];
