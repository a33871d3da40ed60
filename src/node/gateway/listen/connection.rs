//! The life cycle of one connection: it waits for a node, and is then handed off or proxied.
//!
//! Invariant: no byte of the client is read before its node is chosen, so the socket can still be
//! passed to a node or to another gateway.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use futures_util::future::{AbortHandle, Abortable};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

use pontoon_net::guests::HEADER_PORT;
use pontoon_net::socket::tune;

use super::State;
use super::table::TableEntry;
use crate::handoff::Closed;
use crate::routing::{self, Endpoint};
use crate::{guests, limits, proxy};

/// How a client is served by a node.
enum Route {
    /// The socket was handed off to the node.
    HandedOff(Closed),
    /// The gateway copies data to and from this connection to the node.
    Proxied(TcpStream),
}

/// Routes a client to a node, and returns when the connection closes.
pub(super) async fn serve(
    client: std::net::TcpStream,
    endpoint: Endpoint,
    state: &Arc<State>,
) -> io::Result<()> {
    let mut client = TcpStream::from_std(client)?;
    tune(&client, limits::PEER_SILENCE_SECONDS)?;

    let routing = tokio::time::timeout(state.options.wait, route_client(state, endpoint, &client));
    let routed = tokio::select! {
        routed = routing => routed.map_err(|_| {
            io::Error::new(io::ErrorKind::TimedOut, "timed out waiting for a primary")
        })?,
        // A client that disconnects while it waits must not count against the limit.
        () = wait_for_disconnect(&client) => return Err(io::ErrorKind::ConnectionAborted.into()),
    };
    let Some((node, route)) = routed else {
        return Ok(());
    };

    let (handle, registration) = AbortHandle::new_pair();
    let _entry = TableEntry::new(state, (node, endpoint), handle);
    // If the node failed (see `Topology::lost`) before this connection was added to the table,
    // `close_lost_connections` has missed the connection. Check for that here.
    let is_lost = {
        let topology = state.topology.borrow();
        !topology
            .lost(std::iter::once(node), Instant::now())
            .is_empty()
    };
    let lost = || io::Error::new(io::ErrorKind::ConnectionReset, "the node is unreachable");

    match route {
        Route::HandedOff(closed) => {
            // Deregister the socket from tokio, so that the client's requests do not wake this
            // thread.
            let client = client.into_std()?;
            if !is_lost && Abortable::new(closed, registration).await.is_ok()
                || state.stopping.load(Ordering::Relaxed)
            {
                return Ok(());
            }

            // Shut the socket down. Closing our descriptor would not disconnect the client, because
            // the node has its own descriptor.
            client.shutdown(std::net::Shutdown::Both)?;
            Err(lost())
        }
        Route::Proxied(_) if is_lost => Err(lost()),
        Route::Proxied(mut upstream) => {
            tune(&upstream, limits::PEER_SILENCE_SECONDS)?;
            if let Some(key) = &state.options.proxy_key {
                let from = client.peer_addr()?;
                let mut to = upstream.peer_addr()?;
                if endpoint == Endpoint::Guest {
                    to.set_port(HEADER_PORT);
                }

                let header = proxy::header(key, &state.topology.borrow(), node, from, to);
                upstream.write_all(&header).await?;
            }

            Abortable::new(proxy::proxy(&mut client, &mut upstream), registration)
                .await
                .unwrap_or_else(|_| Err(lost()))
        }
    }
}

/// Connects a client to a node that can serve `endpoint`, and returns the node's ID and the route.
/// Returns `None` if another shard's gateway has taken the client. Retries indefinitely, so the
/// caller must apply a timeout.
async fn route_client(
    state: &State,
    endpoint: Endpoint,
    client: &TcpStream,
) -> Option<(u64, Route)> {
    let mut topology = state.topology.clone();
    let turn = match endpoint {
        Endpoint::Primary | Endpoint::Guest => 0,
        Endpoint::Replica => state.turn.fetch_add(1, Ordering::Relaxed),
    };

    loop {
        let targets = routing::targets(
            &topology.borrow_and_update(),
            endpoint,
            turn,
            Instant::now(),
        );
        let is_available = guests::has_primary(&topology.borrow());
        if endpoint == Endpoint::Primary && state.other_shards.pass_on(client, is_available).await {
            return None;
        }

        let is_guest = endpoint == Endpoint::Guest;
        for (id, addr) in targets {
            if let Some(handoff) = &state.handoff
                && let Some(closed) = handoff.hand_off(id, client, is_guest).await
            {
                return Some((id, Route::HandedOff(closed)));
            }

            match tokio::time::timeout(limits::GATEWAY_CONNECT_MAX, TcpStream::connect(&addr)).await
            {
                Ok(Ok(stream)) => return Some((id, Route::Proxied(stream))),
                Ok(Err(error)) => {
                    tracing::debug!(node = id, addr, %error, "cannot connect to the node")
                }
                Err(_) => {
                    tracing::debug!(node = id, addr, "connection to the node timed out")
                }
            }
        }

        // Retry when the topology changes, or after a short pause.
        let pause = Duration::from_millis(50);
        if let Ok(Err(_)) = tokio::time::timeout(pause, topology.changed()).await {
            tokio::time::sleep(pause).await;
        }
    }
}

/// Returns when the client disconnects without having sent any data.
async fn wait_for_disconnect(client: &TcpStream) {
    let mut byte = [0; 1];
    loop {
        match client.peek(&mut byte).await {
            Ok(0) | Err(_) => return,
            // `peek` cannot see a disconnect behind unread data. The proxy or the node detects the
            // disconnect later.
            Ok(_) => std::future::pending().await,
        }
    }
}
