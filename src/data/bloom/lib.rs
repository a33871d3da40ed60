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

use pontoon_module::Handler;

pub use hash::murmur64a;
pub use parts::{Part, from_parts, to_parts};

/// The commands by name. Each checks its own arity, and its first argument is its only key.
pub const COMMANDS: &[(&str, Handler)] = &[
    ("bf.add", commands::add),
    ("bf.card", info::card),
    ("bf.debug", info::debug),
    ("bf.exists", commands::exists),
    ("bf.info", info::info),
    ("bf.insert", commands::insert),
    ("bf.loadchunk", chunks::loadchunk),
    ("bf.madd", commands::madd),
    ("bf.mexists", commands::mexists),
    ("bf.reserve", commands::reserve),
    ("bf.scandump", chunks::scandump),
];
