//! Closes a forwarded session cleanly, so that the node at the other end releases it too.
//!
//! Invariant: each step has a timeout, and its failure only delays the other node's cleanup.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};

use pontoon_net::socket::Account;

use crate::Server;
use crate::clients::{Client, node_of};

/// How long each step of closing a connection may take before the socket is dropped.
pub(crate) const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Closes this side of a stream and discards input until the other node closes its side: dropping
/// a socket with unread input resets it, which loses what is still on its way. Returns false if the
/// other node kept its side open.
pub(crate) async fn close<S: AsyncRead + AsyncWrite + Unpin>(stream: &mut S) -> bool {
    let (mut reading, mut writing) = tokio::io::split(stream);
    let mut discard = tokio::io::sink();
    let both = async {
        let drain = tokio::io::copy(&mut reading, &mut discard);
        let _ = tokio::join!(writing.shutdown(), drain);
    };
    tokio::time::timeout(CLOSE_TIMEOUT, both).await.is_ok()
}

/// A message that the primary sends instead of a preamble, to make the forwarding node disconnect a
/// client.
#[derive(Serialize, Deserialize)]
pub(super) struct Disconnect {
    /// The client's id.
    disconnect: u64,
    /// The client's address. It must match too, because a restarted node reuses client ids.
    addr: String,
    /// The client was closed for its memory, so the replies that it has not read are discarded.
    #[serde(default)]
    evicted: bool,
}

impl Disconnect {
    pub(super) fn apply(&self, server: &Server) {
        let client = server.clients.get(self.disconnect);
        if let Some(client) = client.filter(|client| client.addr == self.addr) {
            if self.evicted {
                client.footprint.discard_on_close();
            }
            client.kill();
        }
    }
}

/// Asks the forwarding node, over a new channel, to close a client's socket. While the client is
/// not reading, that node does not read the session's stream either, so it would not notice that
/// the stream was closed.
pub(crate) async fn disconnect(server: &Server, client: &Client) {
    let node = node_of(client.id);
    let message = super::length_prefixed(&Disconnect {
        disconnect: client.id,
        addr: client.addr.clone(),
        evicted: client.footprint.sockets().is_some_and(Account::discards),
    });

    let _permit = server.clients.disconnects.acquire().await;
    let send = async {
        let mut stream = server.relay.dial(node).await?;
        stream.write_all(&message).await?;
        std::io::Result::Ok(stream)
    };
    match tokio::time::timeout(CLOSE_TIMEOUT, send).await {
        Ok(Ok(mut stream)) => {
            close(&mut stream).await;
        }
        _ => tracing::debug!(
            node,
            id = client.id,
            "could not disconnect a forwarded client"
        ),
    }
}
