//! The transport between nodes: mutual TLS over TCP, or a simulation's replacement for it.
//!
//! Invariant: the remote end is identified by its certificate before any data is read from it.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd as _;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};

use pontoon_common::ids::NodeId;
use pontoon_common::limits::PEER_SILENCE_SECONDS;

use crate::limits::PEER_WRITE_LEN;
use crate::socket::tune;
use crate::tls::Identity;
use crate::tls::peer::{ALPN_GRPC, ALPN_RELAY, Credentials};

/// A future as the traits here return it.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Bytes both ways between two nodes.
pub trait PeerStream: AsyncRead + AsyncWrite + Unpin + Send {
    /// Moves it from the runtime that accepted it to the one that calls. Otherwise the thread that accepts would poll
    /// for all of them and wake the others for each request.
    fn rehome(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// An in-memory connection, for tests.
impl PeerStream for tokio::io::DuplexStream {}

impl PeerStream for tokio_rustls::client::TlsStream<TcpStream> {}

impl PeerStream for tokio_rustls::server::TlsStream<TcpStream> {
    fn rehome(&mut self) -> io::Result<()> {
        rehome(self.get_mut().0)
    }
}

/// See [`PeerStream::rehome`].
pub fn rehome(tcp: &mut TcpStream) -> io::Result<()> {
    let own = std::net::TcpStream::from(tcp.as_fd().try_clone_to_owned()?);
    *tcp = TcpStream::from_std(own)?;
    Ok(())
}

/// A connection to another node, or from one.
pub type Stream = Box<dyn PeerStream>;

/// What a connection carries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    /// gRPC.
    Grpc,
    /// A client's session.
    Relay,
}

/// Connects to other nodes. Bounded in time.
pub trait Dial: Send + Sync + 'static {
    /// A connection to node `target`, and no other, at `addr` (host:port).
    fn dial(
        &self,
        target: NodeId,
        addr: String,
        carries: Protocol,
    ) -> BoxFuture<'static, io::Result<Stream>>;
}

/// A connection whose other end is known.
pub struct Accepted {
    /// Its bytes.
    pub stream: Stream,
    /// Who is there.
    pub identity: Identity,
    /// What it carries.
    pub carries: Protocol,
}

/// Under way; to be awaited in a task of its own.
pub type Handshake = BoxFuture<'static, io::Result<Accepted>>;

/// Where others connect to this node.
pub trait Listen: Send + Sync + 'static {
    /// The next connection, and where it comes from.
    fn accept(&self) -> BoxFuture<'_, io::Result<(Handshake, SocketAddr)>>;
}

/// Mutual TLS over TCP, outwards.
pub struct TlsDial {
    /// Of this node.
    pub credentials: Arc<Credentials>,
    /// Bounds TCP and TLS together; `election_timeout_max` is a good choice.
    pub time: Duration,
}

impl Dial for TlsDial {
    fn dial(
        &self,
        target: NodeId,
        addr: String,
        carries: Protocol,
    ) -> BoxFuture<'static, io::Result<Stream>> {
        let credentials = self.credentials.clone();
        let time = self.time;
        let alpn = match carries {
            Protocol::Grpc => ALPN_GRPC,
            Protocol::Relay => ALPN_RELAY,
        };
        Box::pin(async move {
            let connected = tokio::time::timeout(time, async {
                let tcp = TcpStream::connect(&addr).await?;
                tune(&tcp, PEER_SILENCE_SECONDS)?;
                let mut stream = credentials.connect(target, tcp, alpn).await?;
                if carries == Protocol::Grpc {
                    let session = stream.get_mut().1;
                    session.set_buffer_limit(Some(PEER_WRITE_LEN));
                }
                Ok::<_, io::Error>(stream)
            });
            match connected.await {
                Ok(Ok(stream)) => Ok(Box::new(stream) as Stream),
                Ok(Err(e)) => Err(io::Error::new(
                    e.kind(),
                    format!("node {target} at {addr}: {e}"),
                )),
                Err(_) => {
                    let text = format!(
                        "node {target} at {addr}: connection timed out after {} ms",
                        time.as_millis()
                    );
                    Err(io::Error::new(io::ErrorKind::TimedOut, text))
                }
            }
        })
    }
}

/// Mutual TLS over TCP, inwards.
pub struct TlsListen {
    /// Where it listens.
    pub tcp: TcpListener,
    /// Of this node.
    pub credentials: Arc<Credentials>,
}

impl Listen for TlsListen {
    fn accept(&self) -> BoxFuture<'_, io::Result<(Handshake, SocketAddr)>> {
        Box::pin(async move {
            let (tcp, addr) = self.tcp.accept().await?;
            let credentials = self.credentials.clone();
            let handshake: Handshake = Box::pin(async move {
                tune(&tcp, PEER_SILENCE_SECONDS)?;
                let accepted = credentials.accept(tcp).await?;
                if accepted.identity == credentials.own() {
                    let why = "the peer presented this node's own certificate";
                    return Err(io::Error::new(io::ErrorKind::PermissionDenied, why));
                }
                Ok(Accepted {
                    stream: Box::new(accepted.stream),
                    identity: accepted.identity,
                    carries: if accepted.relay {
                        Protocol::Relay
                    } else {
                        Protocol::Grpc
                    },
                })
            });
            Ok((handshake, addr))
        })
    }
}

/// A client's session that another node relays to this one, or an operator's own.
pub struct Relayed {
    /// The relay's bytes, after TLS.
    pub stream: Stream,
    /// The node that relays, or an operator.
    pub from: Identity,
    /// Where its connection comes from.
    pub addr: SocketAddr,
    /// Its place among the relays; keep it as long as the stream.
    pub slot: tokio::sync::OwnedSemaphorePermit,
}
