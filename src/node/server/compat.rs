//! Items that exist only because a past release exported them. Product code must not use them.

use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use tokio::io::{AsyncRead, AsyncWrite};

use pontoon_engine::command::table::CommandId;
use pontoon_net::transport::Stream;

use crate::clients::Client;
use crate::forward::{After, Preamble, forward};
use crate::tls_policy::{UnsupportedVersion, Versions};
use crate::{Server, Stats, staleness};

/// Like [`forward`], but returns only the state of the session.
pub async fn carry<C: AsyncRead + AsyncWrite + Unpin>(
    server: &Server,
    client: (&mut C, &Arc<Client>),
    node: u64,
    stream: Stream,
    session: (Preamble, BytesMut),
) -> After {
    forward(server, client, node, stream, session).await.0
}

/// Requests a read index from the primary, and waits until it is applied here.
pub async fn ask(server: &Arc<Server>) -> Result<u64, String> {
    let index = staleness::fetch_read_index(server).await;
    index.map_err(|error| error.reason)
}

impl Server {
    /// Returns the number of standbys that have the log up to `index`.
    pub fn standbys_with(&self, index: u64) -> usize {
        let followers = (self.facts)().followers;
        followers
            .iter()
            .filter(|(_, matched, _)| *matched >= index)
            .count()
    }
}

impl Stats {
    /// Records the latency of one command.
    pub fn took(&self, id: CommandId, elapsed: Duration) {
        self.record_latencies(&[(id as usize, elapsed.as_nanos() as u64)]);
    }
}

#[doc(hidden)]
#[cfg_attr(clippy, deprecated)]
impl Versions {
    pub fn parse(text: &str) -> Result<Versions, String> {
        text.parse()
            .map_err(|error: UnsupportedVersion| error.to_string())
    }
}
