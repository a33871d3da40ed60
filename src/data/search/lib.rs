//! Indexes over hashes and JSON, and the search commands.
//!
//! The definitions of indexes are replicated rows. Their contents are derived on every node: the
//! engine reports each changed key to the database's [`Catalog`]. A query starts only when its
//! index has caught up with those reports, so it sees every earlier write. It can then continue on
//! another thread ([`Catalog::share`]). With [`shards`], a query runs on each of them.
//!
//! Invariant: a query returns its whole result or an error. It fails if its index is unfinished,
//! or if it exceeds its limits of time, memory or expansions.

mod aggregate;
mod arguments;
mod budget;
mod catalog;
mod collections;
mod commands;
mod cursors;
mod definition;
mod expression;
pub mod fuzz;
mod geo;
mod host;
mod index;
mod language;
mod limits;
mod property;
mod query;
mod ranking;
mod scanner;
mod schema;
pub mod shards;
pub mod testing;
#[cfg(test)]
mod tests;
mod value;

pub use catalog::{Catalog, Loan, State, Stats, UNKNOWN_INDEX};
pub use commands::{COMMANDS, Handler};
pub use cursors::Cursors;
pub use definition::creation_commands;
pub use host::{
    Content, Document, HashFields, Host, NOT_READY, Scan, Source, TIMED_OUT, Timer, UNFINISHED,
    Writer,
};
pub use index::Slots;
pub use limits::CLUSTER_VERSION_OF_ADDITIONS;
pub use pontoon_vector::Linker;
pub use query::Checkpoint;
