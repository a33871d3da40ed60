//! A node's configuration: one TOML file, each key of which can also be set by a flag or an
//! environment variable.
//!
//! - `keys.rs` is the only list of keys. The struct, its defaults, its documentation, the flags and
//!   the variables are all derived from it.
//! - The values of a `Node` returned by `Node::load` are validated, so its users do not check them
//!   again. All problems are reported together.
//! - The password is never printed: it is held in a `Secret`, and no error quotes its value.

mod check;
mod keys;
mod load;
mod normalize;
pub mod open_files;
mod print;
mod source;
mod types;

pub use check::{check_cluster_id, is_host_port, parse_cluster_id};
pub use keys::{
    KEYS, MAXMEMORY_PERCENT, Node, RESTRICTED, TIERED_DATA_FACTOR, TIERED_DISK_FACTOR, maxclients,
    maxdata, maxmemory, tiered_disk_mib, usable_disk_bytes,
};
pub use load::{Error, Problem};
pub use print::documented;
pub use source::Source;
pub use types::{Durability, Eviction, Key, Kind, Member, Role, Secret, StandbyReads};

#[cfg(test)]
mod tests;
