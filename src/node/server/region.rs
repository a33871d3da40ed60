//! What clients see of a standby region: its role and link in INFO, and the scripts that they load.
//! It also gives the link its connections, from the other region and between the shards. Changes
//! of users wait for their `delivery` to the standby.
//!
//! Invariant: nothing here changes the data, which must stay equal to the source's.

mod delivery;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use anyhow::Context;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::runtime::Handle;

use pontoon_engine::EngineState;
use pontoon_engine::command::CommandError;
use pontoon_engine::region::{self, Role, suspension};
use pontoon_keyspace::region::Following;
use pontoon_keyspace::system::Table;
use pontoon_net::region_link::Receiver;
use pontoon_net::transport::{BoxFuture, Stream};

use crate::Server;
use crate::replicaof::{Link, State};

/// The limits of the scripts that a standby region keeps besides its source's.
const SCRIPTS_MAX: usize = 1024;
const SCRIPTS_BYTES_MAX: usize = 4 << 20;

pub(crate) const IS_STANDBY: CommandError = CommandError::new(
    "READONLY this service is a standby region; promote it with `pontoon dev promote`",
);

pub(crate) const IS_SUSPENDED: CommandError = CommandError::new(
    "READONLY this service has not reached its standby region, which may have been promoted; the \
     service's status has the cause and the fix",
);

/// Serves a connection that another shard has opened with [`connect_to_shard`].
pub type ShardReceiver = Arc<dyn Fn(Stream) -> BoxFuture<'static, ()> + Send + Sync>;

#[derive(Default)]
pub(crate) struct RegionState {
    /// Takes the other region's connections, once the node has started.
    pub receiver: OnceLock<Receiver>,
    pub shard_receiver: OnceLock<ShardReceiver>,
    /// The runtime of the link's tasks.
    runtime: OnceLock<Handle>,
    /// The scripts that clients have loaded into a standby, by SHA-1. They are not replicated, so
    /// clients load them again after a failover or a promotion, as with Redis.
    scripts: Mutex<BTreeMap<Vec<u8>, Bytes>>,
}

/// Sets who gets the connections from the other region, and those from this service's shards.
pub fn set_receivers(server: &Server, of_region: Receiver, of_shards: ShardReceiver) {
    let _ = server.region.runtime.set(Handle::current());
    let _ = server.region.receiver.set(of_region);
    let _ = server.region.shard_receiver.set(of_shards);
}

/// The number of this node's shard. A service without shards counts as shard 0.
pub fn shard_number(server: &Server) -> u16 {
    server.sharding.get().map_or(0, |shards| shards.number)
}

/// The number of shards in this node's directory.
pub fn listed_shards(server: &Server) -> u16 {
    server.shards().map_or(1, |shards| shards.listed())
}

/// Connects to the primary of shard `number`.
///
/// # Errors
/// Fails if that shard is unknown, or has no primary.
pub async fn connect_to_shard(server: &Server, number: u16) -> anyhow::Result<Stream> {
    let shards = server.shards().context("the service has no shards")?;
    shards.open_region_stream(number).await
}

/// Makes the shard notice that the link has changed its role or its slot map.
pub fn notify_shard(server: &Server) {
    if let Some(shards) = server.sharding.get() {
        shards.notify();
    }
}

/// Returns the script with this SHA-1, in lower case.
pub(crate) fn find_script(server: &Server, core: &EngineState, sha: &[u8]) -> Option<Bytes> {
    let stored = core.ks.system.table(Table::Scripts).get(sha).cloned();
    if stored.is_some() || !region::is_standby(core) {
        return stored;
    }
    server.region.scripts.lock().get(sha).cloned()
}

/// Keeps a script on this node alone.
pub(crate) fn keep_script(server: &Server, sha: &str, body: &[u8]) {
    let mut scripts = server.region.scripts.lock();
    if body.len() > SCRIPTS_BYTES_MAX || scripts.contains_key(sha.as_bytes()) {
        return;
    }

    let bytes: usize = scripts.values().map(Bytes::len).sum();
    if scripts.len() >= SCRIPTS_MAX || bytes + body.len() > SCRIPTS_BYTES_MAX {
        scripts.clear();
    }
    scripts.insert(sha.into(), Bytes::copy_from_slice(body));
}

/// Returns the host, port and link of the server that this service follows: its source region, or
/// else that of REPLICAOF. A suspended source names its standby, so that no balancer chooses it.
pub(crate) fn upstream(server: &Server, core: &EngineState) -> Option<(String, u16, Link)> {
    if !region::is_standby(core) && !suspension::is_active(core) {
        let (host, port) = server.follow.source()?;
        return Some((host, port, server.follow.link()));
    }

    let status = region::status(core).link;
    let (host, port) = status.peer.rsplit_once(':').unwrap_or_default();
    let mut link = Link::default();
    link.offset = Following::of(&core.ks.system).map(|following| following.position.index);
    if status.is_up {
        link.state = State::Connected;
        link.heard = Some(std::time::Instant::now());
    }
    let host = host.trim_matches(['[', ']']);
    Some((host.into(), port.parse().unwrap_or(0), link))
}

/// Returns the fields of `INFO pontoon` that describe the pair.
pub(crate) fn info_fields(core: &EngineState) -> Vec<(&'static str, String)> {
    let status = region::status(core);
    let mut fields = vec![("region_role", status.role.name().into())];
    if status.role != Role::Unpaired {
        let link = if status.link.is_up { "up" } else { "down" };
        fields.extend([
            ("region_generation", status.generation.to_string()),
            ("region_link_status", link.into()),
        ]);
        if status.is_lag_known {
            fields.extend([
                ("region_lag_ms", status.lag_ms.to_string()),
                ("region_lag_bytes", status.link.lag_bytes.to_string()),
            ]);
        }

        let is_unencrypted = u8::from(status.link.is_standby_unencrypted);
        let is_smaller = u8::from(status.link.is_standby_smaller);
        let is_suspended = u8::from(suspension::is_active(core));
        fields.extend([
            ("region_standby_unencrypted", is_unencrypted.to_string()),
            ("region_standby_smaller", is_smaller.to_string()),
            ("region_suspended", is_suspended.to_string()),
            ("region_peer", status.link.peer),
            ("region_problem", status.link.problem),
        ]);
    }
    fields
}
