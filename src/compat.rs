//! The paths under `pontoon::` that releases 382cf59 and 6c20397 had, for programs written against
//! them. New code uses the crates.
//!
//! These modules only re-export, and only by name: a glob or a whole module would turn each new
//! internal item into a promise. `tests/public_paths.rs` fails if a name is added or missing. When
//! an item is renamed or moved, export it here under its released name.

pub mod backup;
pub mod base;
pub mod command;
pub mod config;
pub mod console;
pub mod data;
pub mod engine;
pub mod gateway;
pub mod keyspace;
pub mod log;
pub mod mutation;
pub mod node;
pub mod proto;
pub mod psync;
pub mod raft;
pub mod rdb;
pub mod resp;
pub mod script;
pub mod server;
pub mod store;
pub mod telemetry;
pub mod tls;
