//! Socket handoff: accepts client connections that a gateway on the same machine passes to this
//! node. They are served like direct connections, with their own addresses, and their traffic
//! bypasses the gateway.
//!
//! Invariants: the gateway is notified when a connection closes, because it keeps a descriptor with
//! which it can close the connections of a hung node. If the gateway exits, the connections stay
//! open.

use std::net::TcpStream;
use std::os::fd::OwnedFd;
use std::time::Duration;

use tokio::io::AsyncWriteExt;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc;

use pontoon_net::fd_passing;
use pontoon_net::guests::HANDOFF_BIT;

use super::listener::{Job, Pool, assign};

/// Represents a client connection that a gateway has passed to this node. Dropping it tells the
/// gateway that the connection has closed.
pub struct GatewayPermit {
    number: u64,
    // The channel can be unbounded, because it holds at most one number per connection.
    closed: mpsc::UnboundedSender<u64>,
}

impl GatewayPermit {
    pub(crate) fn is_guest(&self) -> bool {
        self.number & HANDOFF_BIT != 0
    }
}

impl Drop for GatewayPermit {
    fn drop(&mut self) {
        let _ = self.closed.send(self.number);
    }
}

/// Accepts sockets from local gateways until the task is dropped.
pub async fn accept(pool: Pool, listener: UnixListener) {
    loop {
        match fd_passing::accept(&listener).await {
            Ok(gateway) => drop(tokio::spawn(serve_gateway(gateway, pool.clone()))),
            Err(e) => {
                tracing::warn!(error = %e, "cannot accept a local gateway");
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
    }
}

/// Receives sockets from one gateway until it disconnects.
async fn serve_gateway(mut gateway: UnixStream, pool: Pool) {
    let (closed, mut numbers) = mpsc::unbounded_channel();
    loop {
        tokio::select! {
            received = fd_passing::receive(&gateway) => {
                let (number, socket) = match received {
                    Ok(Some(received)) => received,
                    Ok(None) => return,
                    Err(e) => return tracing::warn!(error = %e, "local gateway disconnected"),
                };

                let gateway_permit = GatewayPermit { number, closed: closed.clone() };
                let Some(permit) = pool.reserve_connection() else {
                    tracing::warn!("open file limit for clients reached; closed a new connection");
                    continue;
                };

                match to_tcp_stream(socket) {
                    Ok((tcp, addr)) => {
                        assign(&pool, Job::Client(tcp, addr, (permit, Some(gateway_permit))));
                    }
                    Err(e) => tracing::debug!(error = %e, "client closed during socket handoff"),
                }
            }
            Some(number) = numbers.recv() => {
                if gateway.write_all(&number.to_le_bytes()).await.is_err() {
                    return;
                }
            }
        }
    }
}

fn to_tcp_stream(socket: OwnedFd) -> std::io::Result<(TcpStream, std::net::SocketAddr)> {
    let tcp = TcpStream::from(socket);
    let addr = tcp.peer_addr()?;
    Ok((tcp, addr))
}
