//! An admin session on a node: RESP over mutual TLS on the peer port. No command is restricted in
//! such a session.
//!
//! Invariants: one request or pipeline runs at a time, with a timeout. A session that has failed is
//! not reused.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;

use pontoon_common::limits::OPERATOR_REPLY_LEN_MAX;
use pontoon_net::tls::peer::{ALPN_RELAY, Credentials};
use pontoon_resp::{Value, parse_value, put_request};

use super::grpc::{self, Error};

/// How long an answer may take.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// A session.
pub struct AdminSession {
    stream: TlsStream<TcpStream>,
    read: Vec<u8>,
}

impl AdminSession {
    /// Connects to node `id`, whose peer listener is at `addr` (`host:port`), within `timeout`.
    ///
    /// # Errors
    /// When it cannot be reached in time or is not the one meant.
    pub async fn open(
        credentials: &Arc<Credentials>,
        addr: &str,
        id: u64,
        timeout: Duration,
    ) -> Result<AdminSession, Error> {
        let stream = grpc::stream(credentials, addr, Some(id), ALPN_RELAY, timeout).await?;
        Ok(AdminSession {
            stream,
            read: Vec::new(),
        })
    }

    /// One command's reply, errors of the command included.
    ///
    /// # Errors
    /// When the session ends or takes too long: whether the command was carried out is not known then.
    pub async fn ask<W: AsRef<[u8]>>(&mut self, words: &[W]) -> io::Result<Value> {
        within_timeout(async {
            let mut out = Vec::new();
            put_request(&mut out, words);
            self.send(&out).await?;
            self.receive().await
        })
        .await
    }

    /// Sends several commands at once and returns one reply for each, error replies included.
    /// Nothing is read until all are sent, so the commands or their replies must be small.
    ///
    /// # Errors
    /// As for [`AdminSession::ask`]. The timeout applies to all commands together.
    pub async fn pipeline<W: AsRef<[u8]>>(
        &mut self,
        commands: &[Vec<W>],
    ) -> io::Result<Vec<Value>> {
        within_timeout(async {
            let mut out = Vec::new();
            for words in commands {
                put_request(&mut out, words);
            }
            self.send(&out).await?;
            let mut replies = Vec::with_capacity(commands.len());
            while replies.len() < commands.len() {
                replies.push(self.receive().await?);
            }
            Ok(replies)
        })
        .await
    }

    async fn send(&mut self, requests: &[u8]) -> io::Result<()> {
        self.stream.write_all(requests).await?;
        // TLS keeps the end of a large request in its buffer while the socket is full.
        self.stream.flush().await
    }

    async fn receive(&mut self) -> io::Result<Value> {
        loop {
            let parsed = parse_value(&self.read).map_err(io::Error::other)?;
            if let Some((value, taken)) = parsed {
                self.read.drain(..taken);
                return Ok(value);
            }
            if self.read.len() > OPERATOR_REPLY_LEN_MAX {
                return Err(io::Error::other("the reply is too large"));
            }
            if self.stream.read_buf(&mut self.read).await? == 0 {
                return Err(io::Error::new(
                    io::ErrorKind::UnexpectedEof,
                    "unexpected end of file: the node closed the session, so the command's outcome \
                     is unknown; check that the cluster has a primary and a majority",
                ));
            }
        }
    }
}

/// The text of one section of INFO; none if the node refuses or does not reply.
pub async fn info(session: &mut AdminSession, section: &str) -> Option<String> {
    let reply = session.ask(&["INFO", section]).await.ok()?;
    Some(String::from_utf8_lossy(reply.as_bytes()?).into_owned())
}

async fn within_timeout<T>(exchange: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let answered = tokio::time::timeout(REPLY_TIMEOUT, exchange);
    answered.await.unwrap_or_else(|_| {
        Err(io::Error::new(
            io::ErrorKind::TimedOut,
            format!("timed out after {} s", REPLY_TIMEOUT.as_secs()),
        ))
    })
}
