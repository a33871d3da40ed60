//! Socket handoff: passes a client's socket to a node on the same machine, which then serves the
//! client without the gateway (the server's `handoff.rs`).
//!
//! Invariants: the gateway proxies the connection instead if the node is on another machine, runs
//! as another user or does not accept the socket. A connection that was handed off counts as closed
//! when the node reports that, or when the node exits.

use std::collections::HashMap;
use std::os::fd::AsFd;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::net::unix::OwnedReadHalf;
use tokio::sync::oneshot;

use pontoon_net::fd_passing;
use pontoon_net::guests::HANDOFF_BIT;

use crate::limits;

/// Resolves when a connection that was handed off closes. No value is ever sent: the sender is
/// dropped instead.
pub(crate) type Closed = oneshot::Receiver<std::convert::Infallible>;

/// The handoff channels to the nodes of one cluster, opened on first use.
pub(crate) struct Handoff {
    cluster: String,
    by_node: tokio::sync::Mutex<HashMap<u64, Arc<NodeChannel>>>,
}

/// The Unix socket to one node, and the connections that were passed over it.
struct NodeChannel {
    stream: tokio::net::unix::OwnedWriteHalf,
    served: Mutex<Served>,
}

/// The open connections that were handed off to a node. No connection is added after the node has
/// exited.
#[derive(Default)]
struct Served {
    next: u64,
    node_exited: bool,
    by_number: HashMap<u64, oneshot::Sender<std::convert::Infallible>>,
}

/// Removes a connection from [`Served`] when dropped, unless its socket was sent. This also covers
/// a handoff that is cancelled because the client disconnects.
struct ConnectionPermit<'a> {
    channel: &'a NodeChannel,
    number: u64,
    is_sent: bool,
}

impl Drop for ConnectionPermit<'_> {
    fn drop(&mut self) {
        if !self.is_sent {
            self.channel.served.lock().by_number.remove(&self.number);
        }
    }
}

impl Handoff {
    pub(crate) fn new(cluster: String) -> Handoff {
        Handoff {
            cluster,
            by_node: Default::default(),
        }
    }

    /// Passes a client's socket to a node. Returns `None` if the connection must be proxied.
    pub(crate) async fn hand_off(
        &self,
        node: u64,
        client: &TcpStream,
        is_guest: bool,
    ) -> Option<Closed> {
        let channel = self.channel_to(node).await?;

        let (on_close, closed) = oneshot::channel();
        let number = {
            let mut served = channel.served.lock();
            if served.node_exited {
                return None;
            }
            served.next += 1;
            let number = served.next | if is_guest { HANDOFF_BIT } else { 0 };
            served.by_number.insert(number, on_close);
            number
        };

        let mut permit = ConnectionPermit {
            channel: &channel,
            number,
            is_sent: false,
        };
        let sent = fd_passing::send(channel.stream.as_ref(), number, client.as_fd());
        let sent = tokio::time::timeout(limits::GATEWAY_CONNECT_MAX, sent).await;
        permit.is_sent = matches!(sent, Ok(Ok(())));
        permit.is_sent.then_some(closed)
    }

    /// Returns the channel to `node`, and opens one if necessary.
    async fn channel_to(&self, node: u64) -> Option<Arc<NodeChannel>> {
        let mut by_node = self.by_node.lock().await;
        if let Some(channel) = by_node.get(&node)
            && !channel.served.lock().node_exited
        {
            return Some(channel.clone());
        }

        // No timeout is needed: a connection to a Unix socket succeeds or fails immediately.
        let (reader, stream) = fd_passing::connect(&self.cluster, node)
            .await
            .ok()?
            .into_split();
        let channel = Arc::new(NodeChannel {
            stream,
            served: Mutex::default(),
        });

        tokio::spawn(track_closures(channel.clone(), reader));
        by_node.insert(node, channel.clone());
        Some(channel)
    }
}

/// Removes each connection that the node reports as closed, and all of them when the node exits.
async fn track_closures(channel: Arc<NodeChannel>, mut node: OwnedReadHalf) {
    let mut number = [0; fd_passing::NUMBER_LEN];
    while node.read_exact(&mut number).await.is_ok() {
        let number = u64::from_le_bytes(number);
        channel.served.lock().by_number.remove(&number);
    }

    let mut served = channel.served.lock();
    served.node_exited = true;
    served.by_number.clear();
}
