//! Lets the nodes of other shards use a node's peer port. They present their own certificates, and
//! ask for the protocol [`ALPN_SHARD`].
//!
//! Invariant: such a connection never becomes an [`Accepted`], so it reaches neither gRPC nor an
//! admin session.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use tokio::net::TcpStream;
use tokio_rustls::LazyConfigAcceptor;

use pontoon_common::limits::PEER_SILENCE_SECONDS;

use crate::socket::{Metered, tune};
use crate::tls::peer::{ALPN_SHARD, Credentials};
use crate::transport::{self, Accepted, BoxFuture, Handshake, Listen, Stream, TlsListen};

/// A connection from a node that has a certificate of this node's CA.
pub struct Incoming {
    pub stream: Stream,
    /// The cluster in that certificate. The receiver must check that it is one of its shards.
    pub cluster_id: String,
    /// The node in that certificate.
    pub node_id: u64,
    pub addr: SocketAddr,
}

/// Takes over a connection, or refuses it with an error.
pub type Receiver = Arc<dyn Fn(Incoming) -> io::Result<()> + Send + Sync>;

/// Accepts what `members` does, and passes the connections of shards to `shards`.
pub struct SharedListen {
    pub members: TlsListen,
    pub shards: Receiver,
}

/// The outcome of a [`Handshake`] whose connection the [`Receiver`] has taken over.
#[derive(Debug, thiserror::Error)]
#[error("the connection is a shard session")]
struct TakenOver;

/// Whether a [`Handshake`] has succeeded, but left nothing for its caller to serve.
pub fn is_taken_over(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|inner| inner.is::<TakenOver>())
}

impl Listen for SharedListen {
    fn accept(&self) -> BoxFuture<'_, io::Result<(Handshake, SocketAddr)>> {
        Box::pin(async move {
            let (tcp, addr) = self.members.tcp.accept().await?;
            let credentials = self.members.credentials.clone();
            let accepting = accept(credentials, self.shards.clone(), tcp, addr);
            Ok((Box::pin(accepting) as Handshake, addr))
        })
    }
}

async fn accept(
    credentials: Arc<Credentials>,
    shards: Receiver,
    tcp: TcpStream,
    addr: SocketAddr,
) -> io::Result<Accepted> {
    tune(&tcp, PEER_SILENCE_SECONDS)?;
    let start = LazyConfigAcceptor::new(Default::default(), tcp).await?;
    let is_shard = start
        .client_hello()
        .alpn()
        .is_some_and(|names| names.eq([ALPN_SHARD]));
    if !is_shard {
        return transport::admit(&credentials, start).await;
    }

    let (stream, cluster_id, node_id) = credentials.accept_shard(start).await?;
    let stream = Box::new(Metered::new(stream));
    shards(Incoming {
        stream,
        cluster_id,
        node_id,
        addr,
    })?;
    Err(io::Error::other(TakenOver))
}

/// Performs the handshake of a shard session with any node of the cluster `cluster_id`, as the node
/// with these `credentials`. The caller must apply a timeout.
pub async fn connect(
    credentials: &Credentials,
    cluster_id: &str,
    tcp: TcpStream,
) -> io::Result<Stream> {
    let stream = credentials.connect_to_shard(cluster_id, tcp).await?;
    Ok(Box::new(stream))
}
