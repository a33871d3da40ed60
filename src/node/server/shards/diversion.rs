//! Serves the clients that have connected to the service URI while shard 0 had no primary, and that
//! were therefore diverted to this shard.
//!
//! A plain client sees the whole service from any shard, so little changes for it. A cluster client
//! takes this node for shard 0, so it only gets the slot map, redirections and messages, and is
//! disconnected once shard 0 answers again.
//!
//! Invariant: no client gets this shard's data, or changes it, in place of shard 0's. Such a
//! request is refused and its connection is closed, so that the next attempt can reach shard 0.

use std::sync::atomic::{AtomicBool, AtomicU16, Ordering::Relaxed};

use pontoon_engine::command::table::{Properties, Spec};
use pontoon_engine::command::{Args, CommandError};
use pontoon_keyspace::shard::Ownership;
use pontoon_net::tls::proxy::DIVERTED_PORT;

use super::Shards;
use crate::dispatch::slots;
use crate::{Server, Session};

const NOT_SHARD_0: CommandError = CommandError::new(
    "CLUSTERDOWN shard 0 had no primary when this connection was opened; connect again",
);

/// The sections of INFO that cluster drivers need. The others describe this shard's data and load.
const INFO_SECTIONS: [&str; 4] = ["server", "persistence", "replication", "cluster"];

pub(super) struct State {
    /// The port by which diverted clients are recognized.
    port: AtomicU16,
    /// A diverted cluster client has sent a request since shard 0 last answered.
    has_cluster_clients: AtomicBool,
}

impl Default for State {
    fn default() -> State {
        State {
            port: AtomicU16::new(DIVERTED_PORT),
            has_cluster_clients: AtomicBool::new(false),
        }
    }
}

/// Declares that the clients of `port` are diverted ones. Otherwise a PROXY header marks them.
pub fn set_port(server: &Server, port: u16) {
    if let Some(shards) = server.live.shards.get() {
        shards.diversion.port.store(port, Relaxed);
    }
}

/// Whether a client that has connected to `port` is a diverted one.
pub(crate) fn is_diverted_port(server: &Server, port: u16) -> bool {
    let shards = server.live.shards.get();
    shards.is_some_and(|shards| shards.number > 0 && shards.diversion.port.load(Relaxed) == port)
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
    let Some(shards) = server.live.shards.get() else {
        return Ok(());
    };

    let is_harmless = if super::speaks_cluster(server, session) {
        shards.diversion.has_cluster_clients.store(true, Relaxed);
        spec.has_property(Properties::ANY_SHARD)
    } else {
        !spec.has_property(Properties::ONE_SHARD)
    };
    if is_harmless {
        return Ok(());
    }

    let slot = slots::of_keys(spec, args).next();
    if let Some((slot, own)) = slot.zip(own)
        && own.map.owner(slot) != 0
    {
        return Err(shards.moved(slot, own.map.owner(slot)));
    }
    session.closing = true;
    Err(NOT_SHARD_0)
}

/// Whether a session would take this section of INFO for a report on shard 0.
pub(crate) fn hides_info(server: &Server, session: &Session, section: &str) -> bool {
    session.client.is_diverted.load(Relaxed)
        && super::speaks_cluster(server, session)
        && !INFO_SECTIONS.contains(&section)
}

impl Shards {
    /// Disconnects the diverted cluster clients, after shard 0 has answered. A subscriber or a
    /// monitor would otherwise stay here indefinitely.
    pub(super) fn end_diversion(&self) {
        let has_clients = self.diversion.has_cluster_clients.swap(false, Relaxed);
        let Some(server) = has_clients.then(|| self.server.upgrade()).flatten() else {
            return;
        };

        for client in server.clients.list() {
            let speaks_cluster = server.live.redirects() || client.capa_shards.load(Relaxed);
            if speaks_cluster && client.is_diverted.load(Relaxed) {
                client.kill();
            }
        }
    }
}
