//! Re-exports that keep programs written for earlier releases of Pontoon compiling. New code uses
//! the `pontoon_*` crates directly.
//!
//! Each item is exported by name, because a glob or a whole module would add every new internal
//! item to the stable API. `tests/public_paths.rs` fails if a name is added or missing. When an
//! item is renamed or moved, export it here under its released name. Code that only a released item
//! needs is in its crate's `compat.rs`.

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
