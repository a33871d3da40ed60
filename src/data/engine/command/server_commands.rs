//! The declarations of the commands about connections and the server. Each file's header names the
//! file in the `server` crate that holds their functions.
//!
//! The functions need a session, so they belong to the `server` crate. The declarations are here
//! because the table must be complete without a server: the engine parses ACL rules that name these
//! commands, and the importer finds them in append-only files and replication streams.
//!
//! Invariant: the `server` crate has one function for each of these commands that can run. Its
//! tests check that.

mod acl;
mod client;
mod cluster;
mod commandinfo;
mod commandlog;
mod config;
mod connection;
mod debug;
mod functions;
mod info;
mod latency;
mod memory;
mod migrate;
mod pubsub;
mod replication;
mod scripting;
mod sentinel;
mod server;
mod slowlog;
mod tracking;
mod transaction;

use super::table::Command;

pub(crate) const FAMILIES: &[&[Command]] = &[
    acl::COMMANDS,
    client::COMMANDS,
    cluster::COMMANDS,
    commandinfo::COMMANDS,
    commandlog::COMMANDS,
    config::COMMANDS,
    connection::COMMANDS,
    debug::COMMANDS,
    functions::COMMANDS,
    info::COMMANDS,
    latency::COMMANDS,
    memory::COMMANDS,
    migrate::COMMANDS,
    pubsub::COMMANDS,
    replication::COMMANDS,
    scripting::COMMANDS,
    sentinel::COMMANDS,
    server::COMMANDS,
    slowlog::COMMANDS,
    tracking::COMMANDS,
    transaction::COMMANDS,
];
