//! The peer port, which serves other nodes, operators and gateways: mutual TLS, then gRPC, an
//! append link or a forwarded client session.
//!
//! Invariants:
//!
//! - Nothing after the handshake is read from a caller without a certificate of this cluster.
//! - Only nodes may call the `Peer`, `AccessHints`, `Clocks` and `StandbyProgress` services. Only
//!   operators may call the `Admin` and `Regions` services, except that gateways may read the
//!   node's status. The certificate is checked before a request's body is read.
//! - Only nodes may open an append link.
//! - The numbers of handshakes, connections and forwarded sessions are limited.

use std::convert::Infallible;
use std::future::Future;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::transport::server::Connected;

use pontoon_net::shard_transport::is_taken_over;
use pontoon_net::tls::Identity;
use pontoon_net::transport::Relayed;
use pontoon_net::transport::{Handshake, Listen, Protocol, Stream};
use pontoon_proto::access_hints_server::AccessHintsServer;
use pontoon_proto::admin_server::{Admin, AdminServer};
use pontoon_proto::clocks_server::ClocksServer;
use pontoon_proto::peer_server::{Peer, PeerServer};
use pontoon_proto::standby_progress_server::StandbyProgressServer;

use crate::access_hints::HintService;
use crate::append_link::{self, Messages};
use crate::clock_sync::ClockService;
use crate::limits;
use crate::peer_service::{RaftHandle, Service};
use crate::standby_progress::ProgressService;
use crate::types::NodeId;

const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The delay after a failed accept, as when the process is out of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);
/// A rejected peer retries several times a second, so one cause is logged only this often.
const REJECTION_LOG_INTERVAL: Duration = Duration::from_secs(60);
/// How long a connection may be idle before it is pinged.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// How long the peer has to answer a ping.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// The HTTP/2 flow-control window of a stream, in bytes. It is large enough that an append never
/// waits for a window update.
pub(super) const STREAM_WINDOW: u32 = 32 * 1024 * 1024;
/// The HTTP/2 flow-control window of a whole connection, in bytes.
pub(super) const CONNECTION_WINDOW: u32 = 64 * 1024 * 1024;
/// The largest HTTP/2 frame. Large frames let an append be sent in few writes.
pub(super) const HTTP2_FRAME: u32 = 1024 * 1024;

/// The error reply to a gateway that tries to open a session.
const NO_SESSION: &[u8] =
    b"-NOPERM a gateway certificate cannot open a session; use an admin certificate\r\n";

/// The sender of a request. It is in the extensions of every gRPC request on the peer port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Caller {
    /// The identity in the caller's certificate.
    pub identity: Identity,
    /// The caller's address.
    pub addr: SocketAddr,
}

impl Caller {
    /// The caller of a request. Fails if the request did not come through the peer port.
    pub(crate) fn of<T>(request: &tonic::Request<T>) -> Result<Self, Status> {
        let caller = request.extensions().get::<Self>();
        caller
            .copied()
            .ok_or_else(|| Status::internal("the request has no caller"))
    }
}

/// Turns the requests on a node's append link into their replies.
type LinkHandler = Arc<dyn Fn(NodeId, Messages) -> Result<Messages, Status> + Send + Sync>;

/// A gRPC service of another crate.
pub type BoxService = tower::util::BoxCloneSyncService<Request<Body>, Response<Body>, Infallible>;

/// The gRPC services of the peer port besides `Peer` and `Admin`.
#[derive(Default)]
pub struct OptionalServices {
    pub hints: Option<HintService>,
    pub progress: Option<ProgressService>,
    pub regions: Option<BoxService>,
}

/// Serves the peer port until `stop` becomes true or its sender is dropped, and then closes all
/// gRPC connections and append links. Forwarded sessions are sent to `relays`, whose receiver then
/// owns them.
pub async fn serve_with_hints<R: RaftHandle, A: Admin>(
    listener: Box<dyn Listen>,
    peer: Service<R>,
    admin: A,
    optional: OptionalServices,
    relays: mpsc::Sender<Relayed>,
    stop: watch::Receiver<bool>,
) -> Result<(), tonic::transport::Error> {
    let peer = Arc::new(peer.with_link_offer());
    let links = Some(link_handler(peer.clone()));
    serve(listener, peer, admin, (optional, links), relays, stop).await
}

fn link_handler<R: RaftHandle>(peer: Arc<Service<R>>) -> LinkHandler {
    Arc::new(move |sender, requests| peer.answer_appends(sender, false, requests))
}

/// Like [`serve_with_hints`], for any implementation of the `Peer` service.
pub(crate) async fn serve<P: Peer, A: Admin>(
    listener: Box<dyn Listen>,
    peer: Arc<P>,
    admin: A,
    (optional, links): (OptionalServices, Option<LinkHandler>),
    relays: mpsc::Sender<Relayed>,
    stop: watch::Receiver<bool>,
) -> Result<(), tonic::transport::Error> {
    let engine = optional.hints.as_ref().map(|hints| hints.0.clone());
    let router = Router {
        peer: PeerServer::from_arc(peer)
            .max_decoding_message_size(limits::PEER_MESSAGE_LEN_MAX)
            .max_encoding_message_size(limits::PEER_MESSAGE_LEN_MAX),
        admin: AdminServer::new(admin),
        hints: optional.hints.map(AccessHintsServer::new),
        clocks: engine.map(|engine| ClocksServer::new(ClockService(engine))),
        progress: optional.progress.map(StandbyProgressServer::new),
        regions: optional.regions,
    };

    let (accepted, incoming) = mpsc::channel(1);
    let acceptor = Acceptor {
        grpc: accepted,
        grpc_slots: Arc::new(Semaphore::new(limits::PEER_CONNECTIONS_MAX)),
        links,
        relays,
        relay_slots: Arc::new(Semaphore::new(limits::RELAYS_MAX)),
        stop: stop.clone(),
        last_rejection: Default::default(),
    };
    let accepting = tokio::spawn(acceptor.run(listener));

    let incoming = tokio_stream::wrappers::ReceiverStream::new(incoming);
    let served = tonic::transport::Server::builder()
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_frame_size(HTTP2_FRAME)
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
        .serve_with_incoming_shutdown(router, incoming, stopped(stop))
        .await;
    accepting.abort();
    served
}

/// Whether the error means that the caller closed the connection, as opposed to a rejected
/// certificate. This is routine when a node resumes after a pause, because the connections in its
/// listen backlog have timed out.
fn is_disconnect(error: &std::io::Error) -> bool {
    use std::io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    matches!(error.kind(), BrokenPipe | ConnectionReset | UnexpectedEof)
}

async fn stopped(mut stop: watch::Receiver<bool>) {
    // An error means that the sender was dropped, which also counts as a stop.
    let _ = stop.wait_for(|stop| *stop).await;
}

struct Acceptor {
    grpc: mpsc::Sender<Result<Connection, Infallible>>,
    grpc_slots: Arc<Semaphore>,
    links: Option<LinkHandler>,
    relays: mpsc::Sender<Relayed>,
    relay_slots: Arc<Semaphore>,
    stop: watch::Receiver<bool>,
    /// The cause of the last rejection that was logged, and its time.
    last_rejection: parking_lot::Mutex<Option<(String, Instant)>>,
}

impl Acceptor {
    fn log_rejection(&self, addr: SocketAddr, error: String) {
        let mut last = self.last_rejection.lock();
        let is_repeated = last
            .as_ref()
            .is_some_and(|(cause, at)| *cause == error && at.elapsed() < REJECTION_LOG_INTERVAL);
        if !is_repeated {
            tracing::warn!(%addr, %error, "peer connection rejected");
            *last = Some((error, Instant::now()));
        }
    }

    async fn run(self, listener: Box<dyn Listen>) {
        let this = Arc::new(self);
        let handshakes = Arc::new(Semaphore::new(limits::PEER_HANDSHAKES_MAX));
        loop {
            let Ok(slot) = handshakes.clone().acquire_owned().await else {
                return;
            };
            let accepted = tokio::select! {
                accepted = listener.accept() => accepted,
                () = stopped(this.stop.clone()) => return,
            };

            match accepted {
                Ok((handshake, addr)) => {
                    let this = this.clone();
                    tokio::spawn(async move {
                        let _slot = slot;
                        match this.handle_connection(handshake, addr).await {
                            Ok(()) => {}
                            Err(error) if is_taken_over(&error) => {}
                            Err(error) if is_disconnect(&error) => {
                                tracing::debug!(%addr, %error, "peer left during the handshake");
                            }
                            Err(error) => this.log_rejection(addr, error.to_string()),
                        }
                    });
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a peer connection");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            }
        }
    }

    async fn handle_connection(
        &self,
        handshake: Handshake,
        addr: SocketAddr,
    ) -> std::io::Result<()> {
        let accepted = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake)
            .await
            .map_err(|_| std::io::Error::from(std::io::ErrorKind::TimedOut))??;
        let identity = accepted.identity;
        let mut stream = accepted.stream;
        let refused =
            |why: &str| std::io::Error::new(std::io::ErrorKind::PermissionDenied, why.to_owned());

        if accepted.carries == Protocol::Relay && identity == Identity::Gateway {
            // The caller expects RESP on this connection, so send the error in RESP.
            let send_error = async {
                stream.write_all(NO_SESSION).await?;
                stream.shutdown().await
            };
            let _ = tokio::time::timeout(HANDSHAKE_TIMEOUT, send_error).await;
            return Err(refused("a gateway certificate cannot open a session"));
        }

        if accepted.carries == Protocol::Relay {
            let slot = self.relay_slots.clone().try_acquire_owned();
            let slot = slot.map_err(|_| refused("too many forwarded sessions"))?;
            let relayed = Relayed {
                stream,
                from: identity,
                addr,
                slot,
            };
            return self
                .relays
                .try_send(relayed)
                .map_err(|_| refused("too many forwarded sessions are queued"));
        }

        let slot = self.grpc_slots.clone().try_acquire_owned();
        let slot = slot.map_err(|_| refused("too many peer connections"))?;
        let connection = Connection {
            stream,
            first_byte: None,
            caller: Caller { identity, addr },
            stop: Box::pin(stopped(self.stop.clone())),
            _slot: slot,
        };
        if let (Identity::Node(node), Some(links)) = (identity, self.links.clone()) {
            tokio::spawn(serve_node(connection, node, links, self.grpc.clone()));
        } else {
            let _ = self.grpc.send(Ok(connection)).await;
        }
        Ok(())
    }
}

/// Serves a connection from `node` as an append link if it starts like one, or passes it to `grpc`.
async fn serve_node(
    mut connection: Connection,
    node: NodeId,
    links: LinkHandler,
    grpc: mpsc::Sender<Result<Connection, Infallible>>,
) {
    // This has no timeout, because a gRPC client whose request timed out during the handshake sends
    // nothing until its next request.
    let Ok(first_byte) = connection.read_u8().await else {
        return;
    };
    if first_byte != append_link::GREETING {
        connection.first_byte = Some(first_byte);
        let _ = grpc.send(Ok(connection)).await;
        return;
    }

    let (reader, writer) = tokio::io::split(connection);
    let served = match links(node, append_link::read_messages(reader)) {
        Ok(replies) => append_link::write_replies(writer, replies).await,
        Err(refusal) => Err(std::io::Error::other(refusal)),
    };
    if let Err(error) = served {
        tracing::debug!(node, %error, "append link closed");
    }
}

/// A gRPC connection or an append link. Its reads fail once the listener stops, so that an endless
/// stream does not keep a stopped node alive.
struct Connection {
    stream: Stream,
    /// The byte that was read to identify the protocol, until it is read again.
    first_byte: Option<u8>,
    caller: Caller,
    stop: Pin<Box<dyn Future<Output = ()> + Send>>,
    _slot: OwnedSemaphorePermit,
}

impl Connected for Connection {
    type ConnectInfo = Caller;

    fn connect_info(&self) -> Caller {
        self.caller
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<std::io::Result<()>> {
        if let Some(byte) = self.first_byte.take_if(|_| buf.remaining() > 0) {
            buf.put_slice(&[byte]);
            return Poll::Ready(Ok(()));
        }

        match Pin::new(&mut self.stream).poll_read(cx, buf) {
            Poll::Pending => match self.stop.as_mut().poll(cx) {
                // A completed future must not be polled again. hyper closes the connection on the
                // error.
                Poll::Ready(()) => {
                    self.stop = Box::pin(std::future::pending());
                    Poll::Ready(Err(std::io::ErrorKind::ConnectionAborted.into()))
                }
                Poll::Pending => Poll::Pending,
            },
            read => read,
        }
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<std::io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[std::io::IoSlice<'_>],
    ) -> Poll<std::io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

/// Routes each request to its service, if the caller is authorized for it.
struct Router<P, A> {
    peer: PeerServer<P>,
    admin: AdminServer<A>,
    hints: Option<AccessHintsServer<HintService>>,
    clocks: Option<ClocksServer<ClockService>>,
    progress: Option<StandbyProgressServer<ProgressService>>,
    regions: Option<BoxService>,
}

impl<P, A> Clone for Router<P, A> {
    fn clone(&self) -> Self {
        Self {
            peer: self.peer.clone(),
            admin: self.admin.clone(),
            hints: self.hints.clone(),
            clocks: self.clocks.clone(),
            progress: self.progress.clone(),
            regions: self.regions.clone(),
        }
    }
}

type ResponseFuture = Pin<Box<dyn Future<Output = Result<Response<Body>, Infallible>> + Send>>;

impl<P: Peer, A: Admin> tonic::codegen::Service<Request<Body>> for Router<P, A> {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, _cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> ResponseFuture {
        let mut path = request.uri().path().trim_start_matches('/').split('/');
        let service = path.next().unwrap_or("");
        let method = path.next().unwrap_or("");
        let identity = request
            .extensions()
            .get::<Caller>()
            .map(|caller| caller.identity);

        let refused =
            |status: Status| -> ResponseFuture { Box::pin(async { Ok(status.into_http()) }) };
        match (service, method, identity) {
            ("pontoon.v1.Peer", _, Some(Identity::Node(_))) => self.peer.call(request),
            ("pontoon.v1.AccessHints", _, Some(Identity::Node(_))) => match &mut self.hints {
                Some(hints) => hints.call(request),
                None => refused(Status::unimplemented("this node sends no access hints")),
            },
            ("pontoon.v1.Clocks", _, Some(Identity::Node(_))) => match &mut self.clocks {
                Some(clocks) => clocks.call(request),
                None => refused(Status::unimplemented(
                    "this node does not report its clocks",
                )),
            },
            ("pontoon.v1.StandbyProgress", _, Some(Identity::Node(_))) => {
                match &mut self.progress {
                    Some(progress) => progress.call(request),
                    None => refused(Status::unimplemented("this node reports no progress")),
                }
            }
            ("pontoon.v1.Regions", _, Some(Identity::Admin)) => match &mut self.regions {
                Some(regions) => regions.call(request),
                None => refused(Status::unimplemented("this node has no data")),
            },
            ("pontoon.v1.Admin", _, Some(Identity::Admin))
            | ("pontoon.v1.Admin", "Status" | "Watch", Some(Identity::Gateway)) => {
                self.admin.call(request)
            }
            ("pontoon.v1.Peer", ..) => refused(Status::permission_denied(
                "the Peer service requires a node certificate",
            )),
            ("pontoon.v1.Admin", _, Some(Identity::Gateway)) => refused(Status::permission_denied(
                "a gateway certificate can only read the status; use an admin certificate",
            )),
            ("pontoon.v1.Admin", ..) => refused(Status::permission_denied(
                "the Admin service requires an admin certificate",
            )),
            _ => refused(Status::unimplemented(
                "unknown service; this port serves Peer and Admin",
            )),
        }
    }
}
