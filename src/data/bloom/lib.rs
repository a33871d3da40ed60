//! Scalable Bloom filters and the `BF.*` commands.
//!
//! A filter is a list of layers, which Redis calls sub-filters. Items go into the last layer. When
//! that is full, a layer with half its error rate is appended, so the rates add up to less than
//! the requested one. Sizing, hashing and dumps follow Redis, so that filters can be migrated.
//!
//! Invariant: adding an item never clears a bit, so a filter has no false negatives.

mod chunks;
mod commands;
mod format;
pub mod fuzz;
mod hash;
mod info;
mod interchange;
mod layer;
mod limits;
mod options;
mod parts;
mod patch;
mod testing;
#[cfg(test)]
mod tests;
mod update;

use pontoon_module::Command;

pub use hash::murmur64a;
pub use parts::{Part, from_parts, to_parts};

/// Each command checks its own arity, and its first argument is its only key.
pub const COMMANDS: &[Command] = &[
    commands::BF_ADD,
    info::BF_CARD,
    info::BF_DEBUG,
    commands::BF_EXISTS,
    info::BF_INFO,
    commands::BF_INSERT,
    chunks::BF_LOADCHUNK,
    commands::BF_MADD,
    commands::BF_MEXISTS,
    commands::BF_RESERVE,
    chunks::BF_SCANDUMP,
];
