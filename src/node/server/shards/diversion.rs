//! Serves the clients that have connected to the service URI while shard 0 had no primary, and that
//! were therefore diverted to this shard.
//!
//! A plain client sees the whole service from any shard, so little changes for it. A cluster client
//! takes this node for shard 0, so it only gets the slot map and redirections.
//!
//! Invariant: no client gets this shard's data, or changes it, in place of shard 0's. Such a
//! request is refused and its connection is closed, so that the next attempt can reach shard 0.

use std::sync::atomic::Ordering::Relaxed;

use pontoon_engine::command::table::Spec;
use pontoon_engine::command::{Args, CommandError};
use pontoon_keyspace::shard::Ownership;

use crate::dispatch::slots;
use crate::{Server, Session};

const NOT_SHARD_0: CommandError = CommandError::new(
    "CLUSTERDOWN shard 0 had no primary when this connection was opened; connect again",
);

/// The commands of a plain client that copy or control the shard at which they run.
const FOR_ONE_SHARD: [&str; 4] = ["psync", "sync", "failover", "shutdown"];

/// The commands with which a cluster driver opens a connection and finds the shards.
const FOR_DISCOVERY: [&str; 22] = [
    "auth",
    "client|capa",
    "client|durability",
    "client|getname",
    "client|id",
    "client|no-evict",
    "client|no-touch",
    "client|setinfo",
    "client|setname",
    "cluster|info",
    "cluster|keyslot",
    "cluster|nodes",
    "cluster|shards",
    "cluster|slots",
    "echo",
    "hello",
    "info",
    "ping",
    "quit",
    "readonly",
    "readwrite",
    "select",
];

/// Declares that the clients of `port` are diverted ones. Otherwise a PROXY header marks them.
pub fn set_port(server: &Server, port: u16) {
    if let Some(shards) = server.live.shards.get() {
        shards.diverted_port.store(port, Relaxed);
    }
}

/// Whether a client that has connected to `port` is a diverted one.
pub(crate) fn is_port(server: &Server, port: u16) -> bool {
    let shards = server.live.shards.get();
    shards.is_some_and(|shards| shards.number > 0 && shards.diverted_port.load(Relaxed) == port)
}

/// Refuses a request of a diverted session that is meant for shard 0.
#[cold]
pub(crate) fn check(
    server: &Server,
    own: Option<&Ownership>,
    session: &mut Session,
    spec: &Spec,
    args: Args<'_>,
) -> Result<(), CommandError> {
    let name = spec.full_name;
    let is_harmless = if super::speaks_cluster(server, session) {
        FOR_DISCOVERY.contains(&name) || name == "command" || name.starts_with("command|")
    } else {
        !FOR_ONE_SHARD.contains(&name)
    };
    if is_harmless {
        return Ok(());
    }

    let slot = slots::of_keys(spec, args).next();
    if let (Some(slot), Some(own), Some(shards)) = (slot, own, server.live.shards.get())
        && own.map.owner(slot) != 0
    {
        return Err(shards.moved(slot, own.map.owner(slot)));
    }
    session.closing = true;
    Err(NOT_SHARD_0)
}
