//! An admin session for commands whose replies the console cannot predict.
//!
//! Unlike `AdminSession`, it has a low limit on the size of a reply, reports that limit apart from
//! other failures, and can hand over its stream for MONITOR.
//!
//! Invariant: the node exempts this session from the restricted list and from ACL rules. A command
//! that a user typed must go through `prompt`.

use std::io;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_rustls::client::TlsStream;

use pontoon_console_provisioning::Error;
use pontoon_console_service_state::Services;
use pontoon_console_service_state::services::SESSION_TIMEOUT;
use pontoon_net::tls::peer::ALPN_RELAY;
use pontoon_resp::Value;
use pontoon_resp_client::{AsyncClient, Error as ClientError};

use crate::session::{CommandError, no_database};

/// Maximum size of a reply, in bytes. The rest of a larger one is not read.
pub(crate) const REPLY_LEN_MAX: usize = 1024 * 1024;
/// How long a command may take. Its outcome is then unknown.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct BoundedSession(AsyncClient<TlsStream<TcpStream>>);

impl BoundedSession {
    /// Connects to the primary of a service.
    pub(crate) async fn open(services: &Services, id: &str) -> Result<BoundedSession, Error> {
        let (credentials, node) = services.primary_access(id)?;
        let connect = async {
            let tcp = TcpStream::connect(&node.address.peer).await?;
            tcp.set_nodelay(true)?;
            credentials.connect(node.id, tcp, ALPN_RELAY).await
        };

        let stream = timeout(SESSION_TIMEOUT, connect)
            .await
            .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
            .map_err(CommandError::NoResponse)?;
        Ok(BoundedSession(AsyncClient::new(
            stream,
            REPLY_LEN_MAX,
            None,
        )))
    }

    /// Sends a command and returns its reply, which may be an error reply.
    pub(crate) async fn exchange<W: AsRef<[u8]>>(
        &mut self,
        words: &[W],
    ) -> Result<Value, ClientError> {
        let exchange = async {
            self.0.send(&[words]).await?;
            self.0.read_reply().await
        };
        let timed_out = |elapsed| ClientError::TimedOut {
            timeout: REPLY_TIMEOUT,
            source: Some(elapsed),
        };
        timeout(REPLY_TIMEOUT, exchange).await.map_err(timed_out)?
    }

    /// Like [`BoundedSession::exchange`], with a failure converted into an error for users.
    pub(crate) async fn ask<W: AsRef<[u8]>>(&mut self, words: &[W]) -> Result<Value, Error> {
        let reply = self.exchange(words).await;
        Ok(reply.map_err(|error| CommandError::NoResponse(error.into()))?)
    }

    /// Runs a command that a healthy primary accepts. An error reply is returned as an error.
    pub(crate) async fn require<W: AsRef<[u8]>>(&mut self, words: &[W]) -> Result<Value, Error> {
        match self.ask(words).await? {
            Value::Error(reply) => Err(unavailable(&reply)),
            reply => Ok(reply),
        }
    }

    pub(crate) async fn select(&mut self, db: u32) -> Result<(), Error> {
        match self.ask(&["SELECT", &db.to_string()]).await? {
            Value::Error(reply) if reply.contains("out of range") => Err(no_database(db)),
            Value::Error(reply) => Err(unavailable(&reply)),
            _ => Ok(()),
        }
    }

    /// Sends MONITOR and returns the stream, whose first line is the reply.
    pub(crate) async fn monitor(mut self) -> Result<TlsStream<TcpStream>, Error> {
        let sent = self.0.send(&[["MONITOR"]]).await;
        sent.map_err(CommandError::NoResponse)?;
        Ok(self.0.into_stream())
    }
}

/// Whether SELECT was refused because some shard's cluster version has not risen to 6 yet.
pub(crate) fn has_only_database_0(reply: &str) -> bool {
    reply.contains("only database 0")
}

/// Converts an error reply such as BUSY or LOADING.
pub(crate) fn unavailable(reply: &str) -> Error {
    let advice = if reply.starts_with("BUSY") {
        "wait for the script, or stop it from a Redis client"
    } else if has_only_database_0(reply) {
        "upgrade the service to use other databases than 0"
    } else {
        "try again shortly"
    };
    Error::Conflict(format!(
        "the primary refused the request ({reply}); {advice}"
    ))
}
