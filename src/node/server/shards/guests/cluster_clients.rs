//! Serves the guests that speak the cluster protocol, to whom the service URI is shard 0.
//!
//! Such a session is forwarded to shard 0, as a standby forwards one to its primary. While shard 0
//! is unavailable, it gets only the slot map, redirections and messages.
//!
//! Invariant: no client gets this shard's data, or changes it, in place of shard 0's.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use pontoon_engine::command::table::{Properties, Spec};
use pontoon_engine::command::{Args, CommandError};
use pontoon_keyspace::shard::Ownership;
use pontoon_net::transport::Stream;

use crate::shards::{Shards, slots, speaks_cluster};
use crate::{Server, Session};

const NOT_SHARD_0: CommandError =
    CommandError::new("CLUSTERDOWN shard 0 has no primary; connect again");

/// The sections of INFO that cluster drivers need. The others describe this shard's data and load.
const INFO_SECTIONS: [&str; 4] = ["server", "persistence", "replication", "cluster"];
/// The bytes that wait in each direction between a forwarded session and its channel.
const PIPE_LEN: usize = 16 * 1024;

/// Returns the shards if a session wrongly takes this one for shard 0.
#[inline]
fn mistaken<'a>(server: &'a Server, session: &Session) -> Option<&'a Arc<Shards>> {
    let expects_shard_0 = session.client.is_guest.load(Relaxed) && speaks_cluster(server, session);
    let shards = server.sharding.get();
    shards.filter(|shards| expects_shard_0 && shards.number > 0)
}

/// Whether a session must be forwarded to shard 0.
#[inline]
pub(crate) fn needs_shard_0(server: &Server, session: &Session) -> bool {
    mistaken(server, session).is_some_and(|shards| !shards.peer(0).is_unavailable())
}

/// Refuses a request that only shard 0 can answer. The connection is then closed, so that the next
/// attempt can reach that shard.
#[inline]
pub(crate) fn check(
    server: &Server,
    own: Option<&Ownership>,
    session: &mut Session,
    spec: &Spec,
    args: Args<'_>,
) -> Result<(), CommandError> {
    let Some(shards) = mistaken(server, session) else {
        return Ok(());
    };
    shards.guests.has_cluster_clients.store(true, Relaxed);
    if spec.has_property(Properties::ANY_SHARD) {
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
    mistaken(server, session).is_some() && !INFO_SECTIONS.contains(&section)
}

impl Shards {
    /// Opens a stream for a forwarded session on the primary of shard 0. It ends when that primary
    /// is lost, even if the node hangs.
    pub(crate) async fn open_stream_to_shard_0(self: Arc<Self>) -> Option<Stream> {
        // A standby pings only the shards on which it has sessions.
        self.peer(0).sessions.fetch_add(1, Relaxed);
        let Ok((mut channel, route)) = self.clone().open_channel(0).await else {
            self.peer(0).sessions.fetch_sub(1, Relaxed);
            return None;
        };
        channel.charge_to_current_task();

        let (near, mut far) = tokio::io::duplex(PIPE_LEN);
        tokio::task::spawn_local(async move {
            let peer = self.peer(0);
            let copy = tokio::io::copy_bidirectional(&mut far, &mut channel);
            let _ = peer.unless(|peer| peer.has_lost(route.term), copy).await;
            peer.sessions.fetch_sub(1, Relaxed);
        });
        Some(Box::new(near))
    }

    /// Disconnects the cluster clients after an outage of shard 0. A subscriber would otherwise
    /// stay here indefinitely.
    pub(super) fn return_cluster_clients(&self, server: &Server) {
        if self.peer(0).is_unavailable() || !self.guests.has_cluster_clients.swap(false, Relaxed) {
            return;
        }

        for client in super::served_here(server) {
            if server.live.redirects() || client.capa_shards.load(Relaxed) {
                client.kill();
            }
        }
    }
}
