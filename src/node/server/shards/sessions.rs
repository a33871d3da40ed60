//! Opens and accepts shard sessions, in which a node sends its requests to another shard.
//!
//! A node's credential is its own certificate. All shards have one CA, and the directory lists
//! their cluster IDs.
//!
//! Invariant: only a node of a listed shard gets a session.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use anyhow::Context;
use futures_util::stream::{BoxStream, FuturesUnordered, select_all};
use futures_util::{StreamExt, TryFutureExt};
use tokio::net::{TcpStream, lookup_host};

use pontoon_common::background;
use pontoon_net::shard_directory::Entry;
use pontoon_net::shard_transport::{self, Incoming};
use pontoon_net::socket::Registration;
use pontoon_net::tls::peer::{Credentials, Files};
use pontoon_net::transport::Stream;

use crate::conn::Conn;
use crate::listener::{self, Job, Pool};
use crate::{Server, Session, forward};

/// The connections to the nodes of a shard, in the order in which they open or fail.
pub type Connections = BoxStream<'static, anyhow::Result<Stream>>;

/// Opens the connections for sessions on another shard.
pub trait Connector: Send + Sync {
    /// Connects to all data nodes of `shard` at once.
    fn connect(&self, shard: Entry) -> Connections;

    /// Whether all nodes run on one thread, whose steps must not depend on any other.
    fn is_simulated(&self) -> bool {
        false
    }
}

/// The [`Connector`] of a real machine, with this node's cluster ID and certificate.
#[derive(Clone)]
pub struct TlsConnector {
    pub cluster_id: String,
    pub files: Files,
}

impl Connector for TlsConnector {
    fn connect(&self, shard: Entry) -> Connections {
        let own = self.clone();
        let by_name = async move {
            let open = move || Credentials::open(&own.cluster_id, own.files);
            let credentials = background::blocking(open).await??;
            let peers = shard.peers.clone().into_iter();
            let target = Arc::new(Target { credentials, shard });
            anyhow::Ok(select_all(
                peers.map(|peer| target.clone().connect_by_name(peer)),
            ))
        };
        by_name.try_flatten_stream().boxed()
    }
}

/// A shard that this node connects to with its `credentials`.
struct Target {
    credentials: Arc<Credentials>,
    shard: Entry,
}

impl Target {
    /// Connects to all addresses of `peer`. In Kubernetes, one name covers all nodes of a shard.
    fn connect_by_name(self: Arc<Self>, peer: String) -> Connections {
        let by_address = async move {
            let addresses = lookup_host(&peer).await.with_context(|| peer.clone())?;
            let attempts = addresses.map(|address| self.clone().connect_to(address));
            anyhow::Ok(FuturesUnordered::from_iter(attempts))
        };
        by_address.try_flatten_stream().boxed()
    }

    async fn connect_to(self: Arc<Self>, peer: SocketAddr) -> anyhow::Result<Stream> {
        let tcp = TcpStream::connect(peer).await.context(peer.to_string())?;
        tcp.set_nodelay(true)?;
        Ok(shard_transport::connect(&self.credentials, &self.shard.cluster_id, tcp).await?)
    }
}

/// Returns the function that has the threads of `pool` serve shard sessions.
pub fn receiver(server: &Arc<Server>, pool: Pool) -> shard_transport::Receiver {
    let server = Arc::downgrade(server);
    Arc::new(move |incoming| {
        let server = server.upgrade().ok_or(io::ErrorKind::ConnectionReset)?;
        let addr = Some(incoming.addr);
        listener::assign_from(&pool, accept(server, incoming)?, addr);
        Ok(())
    })
}

/// Fails if the other node belongs to no shard of this service, or if there are too many sessions.
fn accept(server: Arc<Server>, incoming: Incoming) -> io::Result<Job> {
    let cluster_id = &incoming.cluster_id;
    let shards = server.live.shards();
    let origin = shards.and_then(|shards| shards.directory().number_of(cluster_id));
    let (shards, origin) = shards.zip(origin).ok_or_else(|| {
        io::Error::other(format!(
            "cluster {cluster_id} is not in this node's list of shards"
        ))
    })?;

    let permit = shards.connections.clone().try_acquire_owned();
    let permit = permit.map_err(|_| io::Error::other("too many connections from other shards"))?;
    Ok(Job::Task(Box::pin(async move {
        let task = tokio::task::spawn_local(async move {
            let sockets = Registration::open();
            sockets.scope(serve(server, origin, incoming)).await;
            sockets.close().await;
        });
        let _ = task.await;
        drop(permit);
    })))
}

async fn serve(server: Arc<Server>, origin: u16, incoming: Incoming) {
    let Incoming {
        mut stream,
        addr,
        node_id,
        ..
    } = incoming;
    if !listener::is_moved(stream.rehome()) {
        return;
    }

    let max = server
        .live
        .shards()
        .map_or(0, |shards| shards.sessions_max());
    let Some(client) = server.clients.add_shard(addr.to_string(), max) else {
        return tracing::warn!(%addr, "shard session refused: too many sessions");
    };
    client.about.lock().name = "shard".into();
    let _ = client.lease.router.set((origin, node_id));
    let mut session = Session::new(client.clone());
    session.login.authenticated = true;

    let conn = Conn::open(stream, server.clone(), session);
    let Some(stream) = conn.run_until_link().await else {
        return;
    };
    let is_for_region = client.is_for_region.load(Relaxed);
    drop(client);

    if !is_for_region {
        forward::serve_channels(server, stream).await;
    } else if let Some(receive) = server.live.region.shard_receiver.get() {
        receive(stream).await;
    }
}
