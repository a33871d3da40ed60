//! Commands about connections, transactions, subscriptions and the server itself.
//!
//! Each file's `COMMANDS` gives a function to the commands that the file of the same name in the
//! engine's `command/server_commands/` declares. Scripts and Redis replication have such lists in
//! their own directories.

pub(crate) mod acl;
pub(crate) mod client;
mod client_filter;
pub(crate) mod cluster;
mod commandinfo;
pub(crate) mod commandlog;
pub mod config;
pub(crate) mod connection;
pub(crate) mod debug;
pub(crate) mod info;
mod latency;
pub(crate) mod memory;
mod migrate;
pub(crate) mod pubsub;
pub mod sentinel;
pub(crate) mod server;
pub(crate) mod slowlog;
pub(crate) mod tracking;
pub(crate) mod transaction;

#[cfg(test)]
mod tests;

use std::sync::LazyLock;

use pontoon_engine::EngineState;
use pontoon_engine::command::Args;
use pontoon_engine::command::table::{self, Spec};

use super::dispatch::{Exec, Handler};
use crate::dispatch::hooks::CommandHooks;
use crate::{Server, dropin, replicaof, replicas, scripts, shards};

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
        info::COMMANDS,
        latency::COMMANDS,
        memory::COMMANDS,
        migrate::COMMANDS,
        pubsub::COMMANDS,
        sentinel::COMMANDS,
        server::COMMANDS,
        slowlog::COMMANDS,
        tracking::COMMANDS,
        transaction::COMMANDS,
        replicaof::commands::COMMANDS,
        replicas::commands::COMMANDS,
        scripts::commands::COMMANDS,
        scripts::functions::COMMANDS,
    ])
});

/// Returns the handler of a connection or server command. The handlers of data commands are in the
/// engine crate.
pub(crate) fn handler_of(spec: &Spec) -> Option<Handler> {
    HANDLERS[spec.id.index()]
}

impl CommandHooks for Server {
    fn handler_for(&self, exec: &Exec<'_>, spec: &Spec, args: Args<'_>) -> Option<Handler> {
        let usual = handler_of(spec)?;
        if shards::is_request(exec.session, args) {
            return Some(shards::serve);
        }

        let replacement = shards::handler_of(exec, spec, args);
        replacement
            .or_else(|| dropin::handler_of(self, spec))
            .or(Some(usual))
    }

    fn awaits_revocations(&self, core: &EngineState, args: Args<'_>, starts: bool) -> bool {
        config::revocations::is_pending(core, args, starts)
    }
}
