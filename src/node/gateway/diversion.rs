//! Keeps the URI of a service with shards available while shard 0 has no primary.
//!
//! The gateway of shard 0 then passes each new client's socket to the gateway of another shard,
//! which runs on the same machine. That gateway proxies the client to its primary, with a PROXY
//! header that marks the connection as diverted.
//!
//! Invariants: a node gets the client's own address, so the allow-list applies. A gateway accepts a
//! diverted client only while it has a primary, and never passes that client on.

use std::os::fd::AsFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UnixListener, UnixStream};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use pontoon_admin_client::topology::Topology;
use pontoon_common::background;
use pontoon_net::fd_passing;
use pontoon_net::shard_directory::Directory;

use crate::limits::GATEWAY_CONNECT_MAX;

/// How long a shard must be without a primary before its clients are moved. An ordinary failover is
/// shorter, and a new connection waits longer.
const OUTAGE_MIN: Duration = Duration::from_secs(3);
/// How often the other shards are checked during an outage.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The node ID in the address at which a gateway receives sockets. No node has it.
const GATEWAY_ID: u64 = 0;
/// The byte with which a gateway offers to accept a client.
const READY: u8 = 1;

/// The shards to which this gateway diverts clients.
#[derive(Default)]
pub(crate) struct Targets {
    /// Their cluster IDs. The list is empty except during an outage of shard 0.
    clusters: Mutex<Vec<String>>,
    /// A round-robin counter that spreads clients over them.
    turn: AtomicUsize,
}

/// What a gateway knows about its place in a service.
pub(crate) struct Shard {
    pub cluster: String,
    /// The file that lists the shards. It is absent while the service has none.
    pub directory: PathBuf,
    pub topology: watch::Receiver<Topology>,
}

impl Targets {
    /// Passes a client's socket to another shard's gateway, and returns whether one has taken it.
    pub(crate) async fn divert(&self, client: &TcpStream) -> bool {
        let mut clusters = self.clusters.lock().clone();
        let first = self.turn.fetch_add(1, Relaxed) % clusters.len().max(1);
        clusters.rotate_left(first);

        for cluster in clusters {
            if let Some(gateway) = connect_if_ready(&cluster).await
                && fd_passing::send(&gateway, 0, client.as_fd()).await.is_ok()
            {
                return true;
            }
        }
        false
    }
}

impl Shard {
    /// Keeps `targets` current. During each long outage, it calls `on_outage` repeatedly, with
    /// whether another shard can take the clients.
    pub(crate) async fn follow_outages(mut self, targets: &Targets, on_outage: impl Fn(bool)) {
        let mut topology = self.topology.clone();

        while self
            .topology
            .wait_for(|now| !has_primary(now))
            .await
            .is_ok()
        {
            let outage = async {
                sleep(OUTAGE_MIN).await;
                loop {
                    on_outage(self.update(targets).await);
                    sleep(CHECK_INTERVAL).await;
                }
            };
            tokio::select! {
                biased;
                has_ended = async { topology.wait_for(has_primary).await.is_ok() } => {
                    if !has_ended {
                        return;
                    }
                }
                () = outage => {}
            }

            if !std::mem::take(&mut *targets.clusters.lock()).is_empty() {
                tracing::info!("shard 0 has a primary again; no longer diverting clients");
            }
        }
    }

    /// Sets `targets` to the other shards that have a primary, and returns whether there are any.
    async fn update(&self, targets: &Targets) -> bool {
        let probe = |cluster: String| async { connect_if_ready(&cluster).await.map(|_| cluster) };
        let probes = self.other_shards().await.into_iter().map(probe);
        let ready: Vec<String> = join_all(probes).await.into_iter().flatten().collect();

        let mut clusters = targets.clusters.lock();
        if clusters.is_empty() && !ready.is_empty() {
            let shards = ready.len();
            tracing::warn!(
                shards,
                "shard 0 has no primary; diverting clients to other shards"
            );
        }
        *clusters = ready;
        !clusters.is_empty()
    }

    /// The cluster IDs of all other shards, if this is shard 0.
    async fn other_shards(&self) -> Vec<String> {
        let path = self.directory.clone();
        let Ok(Ok(directory)) = background::blocking(move || Directory::read(&path)).await else {
            return Vec::new();
        };
        if directory.number_of(&self.cluster) != Some(0) {
            return Vec::new();
        }

        let others = directory.shards.into_iter().skip(1);
        others.map(|entry| entry.cluster_id).collect()
    }
}

/// Whether the shard has a primary that can serve. One that has lost its majority keeps its role
/// until a write fails, which may never happen if clients only read or subscribe.
fn has_primary(topology: &Topology) -> bool {
    let primary = topology.primary.and_then(|(id, _)| topology.nodes.get(&id));
    let Some(status) = primary.and_then(|node| node.status.as_ref()) else {
        return false;
    };

    let voters = || status.members.iter().filter(|member| member.voter);
    let unreachable = voters().filter(|voter| !voter.reachable).count();
    unreachable == 0 || unreachable * 2 < voters().count()
}

/// Connects to the gateway of `cluster`, if that is running and has a primary.
async fn connect_if_ready(cluster: &str) -> Option<UnixStream> {
    let mut gateway = fd_passing::connect(cluster, GATEWAY_ID).await.ok()?;
    let offer = timeout(GATEWAY_CONNECT_MAX, gateway.read_u8()).await;
    matches!(offer, Ok(Ok(READY))).then_some(gateway)
}

/// Listens for the clients that shard 0 diverts to `cluster`. Of several gateways of one cluster,
/// only the first can listen.
pub(crate) fn listen(cluster: &str) -> Option<UnixListener> {
    fd_passing::listen(cluster, GATEWAY_ID).ok()
}

/// Receives diverted clients, and gives each to `admit`.
pub(crate) async fn receive<F: Future<Output = ()> + Send>(
    listener: UnixListener,
    topology: watch::Receiver<Topology>,
    admit: impl Fn(std::net::TcpStream) -> F + Send + Sync + 'static,
) {
    let admit = Arc::new(admit);
    loop {
        let Ok(mut sender) = fd_passing::accept(&listener).await else {
            // The process may be out of file descriptors, so a retry without a pause would spin.
            sleep(CHECK_INTERVAL).await;
            continue;
        };
        if !has_primary(&topology.borrow()) {
            continue;
        }

        // The connection limit of the other gateway also limits the number of these tasks.
        let admit = admit.clone();
        tokio::spawn(async move {
            if sender.write_u8(READY).await.is_ok()
                && let Ok(Some((_, socket))) = fd_passing::receive(&sender).await
            {
                admit(socket.into()).await;
            }
        });
    }
}

#[cfg(test)]
mod tests;
