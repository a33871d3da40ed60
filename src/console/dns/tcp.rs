//! DNS over TCP (RFC 7766). Hickory's own listener is not used, because it accepts any number of
//! connections and could exhaust the console's file descriptors.
//!
//! At most [`CONNECTIONS_MAX`] connections are open; others wait in the listen backlog. Each
//! connection handles one query at a time and has a limited lifetime, so no client can occupy a
//! connection indefinitely.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context, ensure};
use futures_util::{FutureExt, StreamExt};
use hickory_server::net::BufDnsStreamHandle;
use hickory_server::net::runtime::TokioTime;
use hickory_server::net::xfer::Protocol;
use hickory_server::proto::op::MessageType;
use hickory_server::server::{Request, RequestHandler, ResponseHandle};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use crate::resolver::Resolver;

/// Maximum number of open TCP connections.
const CONNECTIONS_MAX: usize = 128;
/// How long a client may take to send a query and receive its response.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// A connection older than this is closed after its current query.
const CONNECTION_LIFETIME: Duration = Duration::from_secs(60);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Serves connections until the future is dropped.
pub(crate) async fn serve(listener: TcpListener, resolver: Resolver) {
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            Some(_) = connections.join_next() => {}
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                Ok((stream, client)) => {
                    connections.spawn(serve_connection(stream, client, resolver.clone()));
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a DNS connection");
                    tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                }
            },
        }
    }
}

async fn serve_connection(mut stream: TcpStream, client: SocketAddr, resolver: Resolver) {
    let opened = Instant::now();
    while opened.elapsed() < CONNECTION_LIFETIME {
        match timeout(QUERY_TIMEOUT, serve_query(&mut stream, client, &resolver)).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => return tracing::debug!(%client, %error, "DNS connection closed"),
            Err(_) => return,
        }
    }
}

async fn serve_query(
    stream: &mut TcpStream,
    client: SocketAddr,
    resolver: &Resolver,
) -> anyhow::Result<()> {
    let mut query = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut query).await?;
    let request = Request::from_bytes(query, client, Protocol::Tcp)?;
    let is_query = request.metadata.message_type == MessageType::Query;
    ensure!(is_query, "the message is not a query");

    let (sender, mut responses) = BufDnsStreamHandle::new(client);
    let handle = ResponseHandle::new(client, sender, Protocol::Tcp);
    resolver
        .handle_request::<_, TokioTime>(&request, handle)
        .await;
    let response = responses.next().now_or_never().flatten();
    let response = response.context("the response could not be encoded")?;
    let len = u16::try_from(response.bytes().len())?.to_be_bytes();
    Ok(stream.write_all(&[&len, response.bytes()].concat()).await?)
}
