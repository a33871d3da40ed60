//! Indexes over hashes and JSON, and the search commands.
//!
//! The definitions of indexes are replicated rows. Their contents are derived on every node: the
//! engine reports each changed key to the database's [`Catalog`], under the lock that queries also
//! hold. So a query sees every earlier write.
//!
//! Invariant: a query returns its whole result or an error. It fails if its index is unfinished,
//! or if it exceeds its limits of time, memory or expansions.

mod aggregate;
mod arguments;
mod budget;
mod catalog;
mod collections;
mod commands;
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
pub mod testing;
#[cfg(test)]
mod tests;
mod value;

pub use catalog::{Catalog, Stats};
pub use commands::{COMMANDS, Handler};
pub use definition::creation_commands;
pub use host::{Content, Document, HashFields, Host, Source};
pub use pontoon_vector::Linker;
