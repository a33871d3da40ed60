//! A client of a node's `Admin` gRPC service, over mutual TLS.
//!
//! It connects immediately, with a timeout, and its errors name the address and the cause. It never
//! reconnects on its own: a caller that wants to retry must do so explicitly.

use std::sync::Arc;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tonic::transport::{Channel, Endpoint};

use pontoon_common::transfer::SNAPSHOT_HEADER_PREFIX;
use pontoon_net::tls::peer::{ALPN_GRPC, BufferedStream, Credentials, connect_buffered};
use pontoon_proto::admin_client::AdminClient;
use pontoon_proto::regions_client::RegionsClient;

use crate::limits;

/// Maximum number of log entries by which a node may lag and still count as caught up, such as for
/// promoting a learner. That many entries are replicated within moments.
pub const LAG_MAX: u64 = 1000;

/// The largest HTTP/2 frame. With the default of 16 KiB, a backup would take a write for each.
const HTTP2_FRAME_LEN: u32 = 512 << 10;

/// The client of a node's Admin service.
pub type Client = AdminClient<Channel>;

/// The client of a node's Regions service.
pub(crate) type RegionClient = RegionsClient<Channel>;

/// Why a node could not be reached.
#[derive(Debug, thiserror::Error)]
#[error("cannot connect to {addr}: {reason}")]
pub struct Error {
    /// The peer address that was tried.
    pub addr: String,
    pub reason: String,
}

/// Connects to the peer listener at `addr` (`host:port`) within `timeout`. The node's certificate
/// must be that of node `id`, or of any node of the cluster if `id` is `None`.
///
/// # Errors
/// Fails if the node cannot be reached in time or has the wrong certificate.
pub async fn connect(
    credentials: &Arc<Credentials>,
    addr: &str,
    id: Option<u64>,
    timeout: Duration,
) -> Result<Client, Error> {
    let stream = open_stream(credentials, addr, id, ALPN_GRPC, timeout).await?;
    client(stream, addr).await
}

/// Like [`connect`], for the Regions service of node `id`.
pub(crate) async fn connect_to_regions(
    credentials: &Arc<Credentials>,
    addr: &str,
    id: u64,
    timeout: Duration,
) -> Result<RegionClient, Error> {
    let stream = open_stream(credentials, addr, Some(id), ALPN_GRPC, timeout).await?;
    Ok(RegionsClient::new(channel(stream, addr).await?))
}

/// Creates a gRPC client on a connection from [`open_stream`].
pub(super) async fn client(stream: BufferedStream, addr: &str) -> Result<Client, Error> {
    let client = AdminClient::new(channel(stream, addr).await?);
    Ok(client.max_decoding_message_size(limits::ADMIN_MESSAGE_LEN_MAX))
}

async fn channel(stream: BufferedStream, addr: &str) -> Result<Channel, Error> {
    // The connector returns the existing stream once, so tonic cannot reconnect. After the stream
    // closes, requests fail.
    let mut stream = Some(TokioIo::new(stream));
    let connector = tower::service_fn(move |_: tonic::transport::Uri| {
        let taken = stream
            .take()
            .ok_or_else(|| std::io::Error::other("the connection is closed"));
        async move { taken }
    });

    Endpoint::from_static("http://node.pontoon")
        .max_frame_size(HTTP2_FRAME_LEN)
        .http2_keep_alive_interval(Duration::from_secs(5))
        .keep_alive_timeout(Duration::from_secs(5))
        .keep_alive_while_idle(true)
        .connect_with_connector(connector)
        .await
        .map_err(|e| Error {
            addr: addr.to_string(),
            reason: chain(&e),
        })
}

/// Opens a TLS connection to a node's peer port for the protocol `alpn`.
pub(super) async fn open_stream(
    credentials: &Arc<Credentials>,
    addr: &str,
    id: Option<u64>,
    alpn: &'static [u8],
    timeout: Duration,
) -> Result<BufferedStream, Error> {
    let fail = |reason: String| Error {
        addr: addr.to_string(),
        reason,
    };

    tokio::time::timeout(timeout, async {
        let tcp = TcpStream::connect(addr).await?;
        tcp.set_nodelay(true)?;
        connect_buffered(credentials, id, tcp, alpn).await
    })
    .await
    .map_err(|_| fail(format!("timed out after {} ms", timeout.as_millis())))?
    .map_err(|e| fail(e.to_string()))
}

/// Describes the snapshot that the primary with this status is sending to `node`, if any.
pub fn snapshot_progress<T>(status: &tonic::Response<T>, node: u64) -> Option<String> {
    let name = format!("{SNAPSHOT_HEADER_PREFIX}{node}");
    let text = status.metadata().get(name)?.to_str().ok()?;
    (!text.is_empty()).then(|| text.into())
}

/// Formats an error and its causes on one line.
#[must_use]
pub fn chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(e) = cause {
        let more = e.to_string();
        if !text.contains(&more) {
            text.push_str(": ");
            text.push_str(&more);
        }
        cause = e.source();
    }
    text
}
