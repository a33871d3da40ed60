//! An admin session on the primary of a shard, over mutual TLS on its peer port. Neither the
//! gateway nor the allow-list is involved.
//!
//! Invariant: after a failed or cancelled request, the link is dropped.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use futures_util::stream::{BoxStream, FuturesUnordered, select_all};
use futures_util::{StreamExt, TryFutureExt};
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;

use pontoon_common::background;
use pontoon_common::limits::OPERATOR_REPLY_LEN_MAX;
use pontoon_net::shard_directory::Entry;
use pontoon_net::tls::peer::{ALPN_RELAY, Credentials};
use pontoon_net::transport::Stream;
use pontoon_resp::Value;
use pontoon_resp_client::AsyncClient;

use super::Shards;
use crate::limits::PRIMARY_WAIT_SECONDS_MAX;

/// How long a primary may take to accept a link, or to confirm that it still is the primary.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a request waits for a shard that has no primary.
pub(super) const PRIMARY_WAIT: Duration = Duration::from_secs(PRIMARY_WAIT_SECONDS_MAX);
/// The delay before another attempt to find a shard's primary.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// An argument above this many bytes is sent without copying it.
const COPY_LEN_MAX: usize = 16 * 1024;

/// Opens the connections for admin sessions on another shard.
pub trait Connector: Send + Sync {
    /// Connects to all data nodes of `shard` at once, and yields each result as it arrives.
    fn connect(&self, shard: Entry) -> BoxStream<'static, anyhow::Result<Stream>>;
}

/// The [`Connector`] of a real machine.
pub struct TlsConnector;

impl Connector for TlsConnector {
    fn connect(&self, shard: Entry) -> BoxStream<'static, anyhow::Result<Stream>> {
        let by_name = async move {
            let peers = shard.peers.clone();
            let read = move || Credentials::open(&shard.cluster_id, shard.credentials());
            let credentials = background::blocking(read).await??;
            let connect = |peer| connect_by_name(credentials.clone(), peer);
            anyhow::Ok(select_all(peers.into_iter().map(connect)))
        };
        by_name.try_flatten_stream().boxed()
    }
}

/// Connects to all addresses of `peer`. In Kubernetes, one name stands for all nodes of a shard.
fn connect_by_name(
    credentials: Arc<Credentials>,
    peer: String,
) -> BoxStream<'static, anyhow::Result<Stream>> {
    let by_address = async move {
        let addresses = lookup_host(&peer).await.with_context(|| peer.clone())?;
        let attempts = addresses.map(|address| connect_to(credentials.clone(), address));
        anyhow::Ok(FuturesUnordered::from_iter(attempts))
    };
    by_address.try_flatten_stream().boxed()
}

async fn connect_to(credentials: Arc<Credentials>, peer: SocketAddr) -> anyhow::Result<Stream> {
    let tcp = TcpStream::connect(peer).await.context(peer.to_string())?;
    tcp.set_nodelay(true)?;
    let (stream, _) = credentials.connect_any(tcp, ALPN_RELAY).await?;
    Ok(Box::new(stream))
}

pub(super) struct Link {
    client: AsyncClient<Stream>,
    /// The Raft term of the primary.
    pub term: u64,
}

impl Shards {
    /// Connects to the primary of shard `number`. A node that hangs causes no delay.
    pub(super) async fn open_link(&self, number: u16) -> anyhow::Result<Link> {
        let mut attempts = Link::attempts(self.connector.connect(self.entry(number)?));
        let first = async {
            let mut result = Err(anyhow!("the shard has no data node"));
            while result.is_err()
                && let Some(attempt) = attempts.next().await
            {
                result = attempt;
            }
            result
        };
        timeout(PROBE_TIMEOUT, first).await?
    }

    /// Like [`Shards::open_link`], but keeps trying for as long as a failover takes.
    pub(super) async fn await_link(&self, number: u16) -> anyhow::Result<Link> {
        let deadline = tokio::time::Instant::now() + PRIMARY_WAIT;
        loop {
            match self.open_link(number).await {
                Err(_) if tokio::time::Instant::now() < deadline => {}
                result => return result,
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Returns the `known` link if it still leads to the primary, and otherwise a new one.
    pub(super) async fn reuse_link(
        &self,
        known: Option<Link>,
        number: u16,
    ) -> anyhow::Result<Link> {
        if let Some(mut link) = known
            && matches!(timeout(PROBE_TIMEOUT, link.probe()).await, Ok(Ok(())))
        {
            return Ok(link);
        }
        self.open_link(number).await
    }
}

impl Link {
    /// Asks each node whether it is the primary, as soon as its connection is open.
    fn attempts(
        streams: BoxStream<'static, anyhow::Result<Stream>>,
    ) -> BoxStream<'static, anyhow::Result<Link>> {
        streams.map(Link::over).buffer_unordered(usize::MAX).boxed()
    }

    async fn over(stream: anyhow::Result<Stream>) -> anyhow::Result<Link> {
        let client = AsyncClient::new(stream?, OPERATOR_REPLY_LEN_MAX, None);
        let mut link = Link { client, term: 0 };
        link.probe().await?;
        Ok(link)
    }

    async fn probe(&mut self) -> anyhow::Result<()> {
        let term = self.require("PING", &[""; 0]).await?.as_int();
        self.term = term.context("malformed reply")?.try_into()?;
        Ok(())
    }

    /// Ends the admin session, and returns its connection for routed sessions.
    pub(super) async fn into_stream(mut self) -> anyhow::Result<Stream> {
        self.require("ROUTE", &[""; 0]).await?;
        Ok(self.client.into_stream())
    }

    /// Like [`Link::ask`], but also fails on an error reply.
    pub(super) async fn require<W: AsRef<[u8]>>(
        &mut self,
        request: &str,
        args: &[W],
    ) -> anyhow::Result<Value> {
        match self.ask(request, args).await? {
            Value::Error(error) => bail!(error),
            reply => Ok(reply),
        }
    }

    /// Sends one of the requests that `requests` lists, and returns its reply. After a failure, it
    /// is unknown whether the request has run.
    pub(super) async fn ask<W: AsRef<[u8]>>(
        &mut self,
        request: &str,
        args: &[W],
    ) -> anyhow::Result<Value> {
        self.send(request, args).await?;
        self.receive().await
    }

    /// Reads the reply to the oldest request that was sent.
    pub(super) async fn receive(&mut self) -> anyhow::Result<Value> {
        Ok(timeout(REPLY_TIMEOUT, self.client.read_reply()).await??)
    }

    pub(super) async fn send<W: AsRef<[u8]>>(
        &mut self,
        request: &str,
        args: &[W],
    ) -> anyhow::Result<()> {
        let name = ["DEBUG", "SHARD", request].map(str::as_bytes);
        let words: Vec<&[u8]> = name.into_iter().chain(args.iter().map(W::as_ref)).collect();
        Ok(timeout(REPLY_TIMEOUT, self.write(&words)).await??)
    }

    async fn write(&mut self, words: &[&[u8]]) -> std::io::Result<()> {
        let mut buffer = format!("*{}\r\n", words.len()).into_bytes();
        for word in words {
            buffer.extend_from_slice(format!("${}\r\n", word.len()).as_bytes());
            if word.len() > COPY_LEN_MAX {
                self.client.send_bytes(&std::mem::take(&mut buffer)).await?;
                self.client.send_bytes(word).await?;
            } else {
                buffer.extend_from_slice(word);
            }
            buffer.extend_from_slice(b"\r\n");
        }
        self.client.send_bytes(&buffer).await
    }
}
