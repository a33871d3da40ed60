//! Pontoon: a replicated cache that speaks the Redis protocol over TLS.
//!
//! This package builds the binary and keeps the released Rust API. Everything else is in the crates
//! of the workspace; `docs/internals/architecture.md` lists them in reading order.

pub mod cli;
mod compat;

#[doc(hidden)]
pub use compat::{
    backup, base, command, config, console, data, engine, gateway, keyspace, log, mutation, node,
    proto, psync, raft, rdb, resp, script, server, store, telemetry, tls,
};
