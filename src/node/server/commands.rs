//! Commands about connections, transactions, subscriptions and the server itself.

pub mod acl;
pub mod client;
mod client_filter;
pub mod cluster;
pub mod commandinfo;
pub(crate) mod commandlog;
pub mod config;
pub mod connection;
pub mod debug;
pub mod functions;
pub mod info;
pub mod latency;
pub mod memory;
pub mod migrate;
pub mod pubsub;
pub mod replication;
pub mod scripting;
pub mod server;
pub mod slowlog;
pub mod tracking;
pub mod transaction;

#[cfg(test)]
mod tests;

use std::sync::LazyLock;

use pontoon_engine::command::table;

use super::dispatch::Handler;

static HANDLERS: LazyLock<Vec<Option<Handler>>> = LazyLock::new(|| {
    table::handlers(&[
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
        server::COMMANDS,
        slowlog::COMMANDS,
        tracking::COMMANDS,
        transaction::COMMANDS,
    ])
});

/// Returns the handler of a connection or server command. The handlers of data commands are in the
/// engine crate.
pub fn handler(id: table::CommandId) -> Option<Handler> {
    HANDLERS[id as usize]
}

/// Whether a command closes the connection or only sets its user, protocol or read mode. A standby
/// runs these commands itself instead of forwarding the session.
pub fn is_of_handshake(name: &str) -> bool {
    matches!(
        name,
        "auth" | "hello" | "quit" | "reset" | "readonly" | "readwrite" | "asking"
    )
}

/// Whether a standby can run a command without the primary. Such commands concern the connection or
/// the node rather than the data.
pub fn is_local(name: &str) -> bool {
    let top = name.split('|').next().unwrap_or(name);
    // Settings belong to the whole service, so they go through the primary's log.
    name != "config|set"
        && matches!(
            top,
            "auth"
                | "hello"
                | "ping"
                | "echo"
                | "select"
                | "quit"
                | "reset"
                | "client"
                | "readonly"
                | "readwrite"
                | "asking"
                | "command"
                | "cluster"
                | "info"
                | "time"
                | "config"
                | "debug"
                | "slowlog"
                | "commandlog"
                | "latency"
                | "role"
                | "lolwut"
        )
}
