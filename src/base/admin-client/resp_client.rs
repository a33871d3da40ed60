//! An admin session on a node: RESP over mutual TLS on the peer port. No command is restricted in
//! such a session.
//!
//! Invariants: one request or pipeline runs at a time, with a timeout. A session that has failed is
//! not reused.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use pontoon_common::limits::OPERATOR_REPLY_LEN_MAX;
use pontoon_net::tls::peer::{ALPN_RELAY, BufferedStream, Credentials};
use pontoon_resp::Value;
use pontoon_resp_client::{AsyncClient, Error as ClientError};

use super::grpc::{self, Error};

/// The timeout for one command or pipeline.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// A connection that runs Redis commands on one node with admin rights.
pub struct AdminSession {
    client: AsyncClient<BufferedStream>,
}

impl AdminSession {
    /// Connects to node `id`, whose peer listener is at `addr` (`host:port`), within `timeout`.
    ///
    /// # Errors
    /// Fails if the node cannot be reached in time or has the wrong certificate.
    pub async fn open(
        credentials: &Arc<Credentials>,
        addr: &str,
        id: u64,
        timeout: Duration,
    ) -> Result<AdminSession, Error> {
        let stream = grpc::open_stream(credentials, addr, Some(id), ALPN_RELAY, timeout).await?;
        let client = AsyncClient::new(stream, OPERATOR_REPLY_LEN_MAX, None);
        Ok(AdminSession { client })
    }

    /// Sends a command and returns its reply, which may be an error reply.
    ///
    /// # Errors
    /// Fails if the session is closed or times out. The command's outcome is then unknown.
    pub async fn ask<W: AsRef<[u8]>>(&mut self, words: &[W]) -> io::Result<Value> {
        within_timeout(async {
            self.client.send(&[words]).await?;
            self.client.read_reply().await
        })
        .await
    }

    /// Like [`AdminSession::ask`], for a command that may take any time.
    ///
    /// # Errors
    /// Fails if the session is closed.
    pub async fn ask_and_wait(&mut self, words: &[&str]) -> io::Result<Value> {
        self.client.send(&[words]).await?;
        Ok(self.client.read_reply().await?)
    }

    /// Sends several commands at once and returns one reply for each, error replies included.
    /// Nothing is read until all are sent, so the commands or their replies must be small.
    ///
    /// # Errors
    /// Fails in the same cases as [`AdminSession::ask`]. The timeout applies to all commands
    /// together.
    pub async fn pipeline<W: AsRef<[u8]>>(
        &mut self,
        commands: &[Vec<W>],
    ) -> io::Result<Vec<Value>> {
        within_timeout(async {
            self.client.send(commands).await?;
            self.client.read_replies(commands.len()).await
        })
        .await
    }
}

/// Reads one section of INFO. Returns `None` if the node refuses or does not reply.
pub async fn info(session: &mut AdminSession, section: &str) -> Option<String> {
    let reply = session.ask(&["INFO", section]).await.ok()?;
    Some(String::from_utf8_lossy(reply.as_bytes()?).into_owned())
}

async fn within_timeout<T>(
    exchange: impl Future<Output = Result<T, ClientError>>,
) -> io::Result<T> {
    let Ok(result) = tokio::time::timeout(REPLY_TIMEOUT, exchange).await else {
        let message = format!("timed out after {} s", REPLY_TIMEOUT.as_secs());
        return Err(io::Error::new(io::ErrorKind::TimedOut, message));
    };

    result.map_err(|error| match error {
        ClientError::TooLarge { .. } => io::Error::other("the reply is too large"),
        ClientError::Closed => io::Error::new(
            io::ErrorKind::UnexpectedEof,
            "unexpected end of file: the node closed the session, so the command's outcome \
             is unknown; check that the cluster has a primary and a majority",
        ),
        error => error.into(),
    })
}
