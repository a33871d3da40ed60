//! Opens shard sessions, in which a node sends its requests to another shard.
//!
//! A node's credential is its own certificate. All shards have one CA, and the directory lists
//! their cluster IDs.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::Context;
use futures_util::stream::{BoxStream, FuturesUnordered, select_all};
use futures_util::{StreamExt, TryFutureExt};
use tokio::net::{TcpStream, lookup_host};

use pontoon_common::background;
use pontoon_net::shard_directory::Entry;
use pontoon_net::shard_transport;
use pontoon_net::tls::peer::{Credentials, Files};
use pontoon_net::transport::Stream;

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
