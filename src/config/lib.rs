//! A node's configuration: one TOML file, each key of which can also be set by a flag or an
//! environment variable.
//!
//! - `keys.rs` is the only list of keys. The struct, its defaults, its documentation, the flags and
//!   the variables are all derived from it.
//! - A `Node` returned by `Node::load` is fully validated, so its users do not check it again. All
//!   problems are reported together.
//! - The password is never printed: it is held in a `Secret`, and no error quotes its value.

mod check;
mod keys;
mod load;
mod print;
mod types;

pub use check::check_cluster_id;
pub use check::is_host_port;
pub use keys::{KEYS, MAXMEMORY_PERCENT, Node, RESTRICTED, maxclients, maxmemory};
pub use load::{Error, Problem};
pub use print::documented;
pub use types::{Eviction, Key, Kind, Member, Role, Secret, StandbyReads};

#[cfg(test)]
mod tests;
