//! Spreads the clients of the service URI over the shards.
//!
//! The gateway of shard 0 passes the sockets of new clients in turn to the gateways of the other
//! shards, which run on the same machine. Each routes these *guests* to its primary.
//!
//! Invariants: a node gets the client's own address, so the allow-list applies. A gateway accepts a
//! guest only while its primary has a majority and offers to take it, and never passes it on.

use std::io;
use std::os::fd::AsFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UnixListener, UnixStream};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use pontoon_admin_client::topology::{Topology, has_majority};
use pontoon_common::background;
use pontoon_net::fd_passing;
use pontoon_net::guests::OFFERS_PORT;
use pontoon_net::shard_directory::Directory;
use pontoon_net::tls::proxy::Key;

use crate::limits::GATEWAY_CONNECT_MAX;
use crate::proxy;

/// How long a shard must be without a primary before its clients are moved. An ordinary failover is
/// shorter.
const OUTAGE_MIN: Duration = Duration::from_secs(3);
/// How often the other shards are checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// How long an offer holds if the node does not repeat it.
const OFFER_TIMEOUT: Duration = Duration::from_secs(1);
/// The node ID in the address at which a gateway receives sockets. No node has it.
const GATEWAY_ID: u64 = 0;
/// The byte with which a gateway offers to accept a client.
const READY: u8 = 1;

/// The other shards that take guests from this gateway.
#[derive(Default)]
pub(crate) struct Targets {
    /// Their cluster IDs. The list is empty except at shard 0.
    clusters: Mutex<Vec<String>>,
    /// A round-robin counter that spreads clients over them.
    turn: AtomicUsize,
}

/// What a gateway knows about its place in a service.
#[derive(Clone)]
pub(crate) struct Shard {
    pub cluster: String,
    /// The file that lists the shards. It is absent while the service has none.
    pub directory: PathBuf,
    pub topology: watch::Receiver<Topology>,
    pub proxy_key: Key,
}

impl Targets {
    /// Passes a client's socket to the shard whose turn it is, and returns whether that has taken
    /// it. This gateway's own shard gets a turn too if it `is_available`.
    pub(crate) async fn pass_on(&self, client: &TcpStream, is_available: bool) -> bool {
        let cluster = {
            let clusters = self.clusters.lock();
            let turns = clusters.len() + usize::from(is_available);
            let turn = self.turn.fetch_add(1, Relaxed) % turns.max(1);
            clusters.get(turn).cloned()
        };

        if let Some(cluster) = cluster
            && let Some(gateway) = connect_if_ready(&cluster).await
        {
            return fd_passing::send(&gateway, 0, client.as_fd()).await.is_ok();
        }
        false
    }
}

impl Shard {
    /// Keeps `targets` current. During a long outage of this shard, it calls `on_outage`
    /// repeatedly, with whether there are any.
    pub(crate) async fn follow_shards(self, targets: &Targets, on_outage: impl Fn(bool)) {
        let mut outage_start = None;
        loop {
            let has_targets = self.update(targets).await;
            if has_primary(&self.topology.borrow()) {
                outage_start = None;
            } else if outage_start.get_or_insert_with(Instant::now).elapsed() >= OUTAGE_MIN {
                on_outage(has_targets);
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Sets `targets` to the other shards that take guests, and returns whether there are any.
    async fn update(&self, targets: &Targets) -> bool {
        let probe = |cluster: String| async { connect_if_ready(&cluster).await.map(|_| cluster) };
        let probes = self.other_shards().await.into_iter().map(probe);
        let ready: Vec<String> = join_all(probes).await.into_iter().flatten().collect();

        let mut clusters = targets.clusters.lock();
        if *clusters != ready {
            tracing::info!(
                other_shards = ready.len(),
                "shards of the service URI changed"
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

    /// Receives guests while this gateway `has_room`, and gives each to `admit`.
    pub(crate) async fn receive_guests<F: Future<Output = ()> + Send>(
        self,
        listener: UnixListener,
        has_room: impl Fn() -> bool,
        admit: impl Fn(std::net::TcpStream) -> F + Send + Sync + 'static,
    ) {
        // Only a call from shard 0 shows that this cluster is a shard, whose nodes make offers.
        drop(fd_passing::accept(&listener).await);

        let has_offer = AtomicBool::new(false);
        let admit = Arc::new(admit);
        let receive = async {
            loop {
                let Ok(mut sender) = fd_passing::accept(&listener).await else {
                    // The process may be out of file descriptors, so a retry at once would spin.
                    sleep(CHECK_INTERVAL).await;
                    continue;
                };
                if !(has_offer.load(Relaxed) && has_room() && has_primary(&self.topology.borrow()))
                {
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
        };
        tokio::select! {
            () = receive => {}
            () = self.follow_offers(&has_offer) => {}
        }
    }

    async fn follow_offers(&self, has_offer: &AtomicBool) {
        loop {
            if let Err(error) = self.read_offers(has_offer).await {
                tracing::debug!(%error, "the primary does not offer to take guests");
            }
            has_offer.store(false, Relaxed);
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Copies the offers of the primary to `has_offer`, for as long as that node has its role.
    async fn read_offers(&self, has_offer: &AtomicBool) -> io::Result<()> {
        let Some((node, addr)) = self.primary() else {
            return Ok(());
        };
        let mut stream = timeout(GATEWAY_CONNECT_MAX, TcpStream::connect(addr)).await??;

        let from = stream.local_addr()?;
        let mut to = stream.peer_addr()?;
        to.set_port(OFFERS_PORT);
        let header = proxy::header(&self.proxy_key, &self.topology.borrow(), node, from, to);
        stream.write_all(&header).await?;

        while self.primary().is_some_and(|(id, _)| id == node) {
            let offer = timeout(OFFER_TIMEOUT, stream.read_u8()).await??;
            has_offer.store(offer == 1, Relaxed);
        }
        Ok(())
    }

    fn primary(&self) -> Option<(u64, String)> {
        let topology = self.topology.borrow();
        topology.target().map(|(id, addr)| (id, addr.into()))
    }
}

/// Whether the shard has a primary that can serve.
pub(crate) fn has_primary(topology: &Topology) -> bool {
    let primary = topology.primary.and_then(|(id, _)| topology.nodes.get(&id));
    primary
        .and_then(|node| node.status.as_ref())
        .is_some_and(has_majority)
}

/// Connects to the gateway of `cluster`, if that is running and takes guests.
async fn connect_if_ready(cluster: &str) -> Option<UnixStream> {
    let mut gateway = fd_passing::connect(cluster, GATEWAY_ID).await.ok()?;
    let offer = timeout(GATEWAY_CONNECT_MAX, gateway.read_u8()).await;
    matches!(offer, Ok(Ok(READY))).then_some(gateway)
}

/// Listens for the guests of `cluster`. Of several gateways of one cluster, only the first can.
pub(crate) fn listen(cluster: &str) -> Option<UnixListener> {
    fd_passing::listen(cluster, GATEWAY_ID).ok()
}

#[cfg(test)]
mod tests;
