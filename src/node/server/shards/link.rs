//! A shard session on the primary of a shard, over mutual TLS on its peer port. Neither the
//! gateway nor the allow-list is involved.
//!
//! Invariant: after a failed or cancelled request, the link is dropped.

use std::borrow::Cow;
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use tokio::time::timeout;

use pontoon_common::limits::OPERATOR_REPLY_LEN_MAX;
use pontoon_net::shard_requests::ShardRequest;
use pontoon_net::shard_status::Status;
use pontoon_net::transport::Stream;
use pontoon_resp::Value;
use pontoon_resp_client::AsyncClient;

use super::{Connections, Shards};
use crate::limits::PRIMARY_WAIT_SECONDS_MAX;

/// How long a primary may take to accept a link, or to confirm that it still is the primary.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a request waits for a shard that has no primary.
pub(super) const PRIMARY_WAIT: Duration = Duration::from_secs(PRIMARY_WAIT_SECONDS_MAX);
/// The delay before another attempt to find a shard's primary.
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(250);
const PROMOTION_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// An argument above this many bytes is sent without copying it.
const COPY_LEN_MAX: usize = 16 * 1024;

/// What a search for the primary does with the shard's other nodes.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Standbys {
    Skip,
    /// Keeps asking them, which is quicker than connecting again.
    AwaitPromotion,
}

pub(super) struct Link {
    client: AsyncClient<Stream>,
    /// The Raft term of the primary, plus `term_base`.
    pub term: u64,
    /// `Peer::term_base` from before the shard's addresses were looked up.
    term_base: u64,
}

impl Shards {
    /// Connects to the primary of shard `number`. A node that hangs causes no delay.
    pub(super) async fn open_link(&self, number: u16) -> anyhow::Result<Link> {
        self.find_primary(number, Standbys::Skip).await
    }

    /// Like [`Shards::open_link`]. The search starts again if another one finds a new primary,
    /// because this one may have asked that node before its promotion.
    pub(super) async fn find_primary(
        &self,
        number: u16,
        standbys: Standbys,
    ) -> anyhow::Result<Link> {
        let peer = self.peer(number);
        loop {
            if let Some(found) = peer
                .during(peer.term(), self.ask_nodes(number, standbys))
                .await
            {
                return found.inspect(|link| self.note_primary(number, link.term));
            }
        }
    }

    async fn ask_nodes(&self, number: u16, standbys: Standbys) -> anyhow::Result<Link> {
        let term_base = self.peer(number).term_base();
        let streams = self.connector.connect(self.entry(number)?);
        let mut attempts = Link::attempts(streams, standbys, term_base);
        let first = async {
            let mut result = Err(anyhow!("the shard has no data node"));
            while result.is_err()
                && let Some(attempt) = attempts.next().await
            {
                result = attempt;
            }
            result
        };
        timeout(PROBE_TIMEOUT, first)
            .await
            .context("no primary answers")?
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
        if let Some(mut link) = known {
            let probe = self.peer(number).during(link.term, link.probe());
            if matches!(timeout(PROBE_TIMEOUT, probe).await, Ok(Some(Ok(())))) {
                return Ok(link);
            }
        }
        self.open_link(number).await
    }
}

impl Link {
    /// Asks each node whether it is the primary, as soon as its connection is open.
    fn attempts(
        streams: Connections,
        standbys: Standbys,
        term_base: u64,
    ) -> BoxStream<'static, anyhow::Result<Link>> {
        let attempts = streams.map(move |opened| Link::over(opened, standbys, term_base));
        attempts.buffer_unordered(usize::MAX).boxed()
    }

    async fn over(
        opened: anyhow::Result<Stream>,
        standbys: Standbys,
        term_base: u64,
    ) -> anyhow::Result<Link> {
        let client = AsyncClient::new(opened?, OPERATOR_REPLY_LEN_MAX, None);
        let mut link = Link {
            client,
            term: 0,
            term_base,
        };

        while standbys == Standbys::AwaitPromotion
            && matches!(link.ask(ShardRequest::Ping).await?, Value::Error(_))
        {
            tokio::time::sleep(PROMOTION_POLL_INTERVAL).await;
        }
        link.probe().await?;
        Ok(link)
    }

    /// Fails unless the node still is the primary.
    pub(super) async fn probe(&mut self) -> anyhow::Result<()> {
        let term = self.require(ShardRequest::Ping).await?.as_int();
        self.term = self.term_base + u64::try_from(term.context("malformed reply")?)?;
        Ok(())
    }

    pub(super) async fn status(&mut self) -> anyhow::Result<Status> {
        let reply = self.require(ShardRequest::Status).await?;
        Ok(serde_json::from_slice(
            reply.as_bytes().context("malformed reply")?,
        )?)
    }

    /// Ends the session, and returns its connection for routed sessions.
    pub(super) async fn into_stream(mut self) -> anyhow::Result<Stream> {
        self.require(ShardRequest::Route).await?;
        Ok(self.client.into_stream())
    }

    /// Ends the session, and returns its connection for the messages of a pair of regions.
    pub(super) async fn into_region_stream(mut self) -> anyhow::Result<Stream> {
        self.require(ShardRequest::Region).await?;
        Ok(self.client.into_stream())
    }

    /// Like [`Link::ask`], but also fails on an error reply.
    pub(super) async fn require(&mut self, request: ShardRequest<'_>) -> anyhow::Result<Value> {
        match self.ask(request).await? {
            Value::Error(error) => bail!(error),
            reply => Ok(reply),
        }
    }

    /// Sends a request and returns its reply. After a failure, it is unknown whether it has run.
    pub(super) async fn ask(&mut self, request: ShardRequest<'_>) -> anyhow::Result<Value> {
        self.send(request).await?;
        self.receive().await
    }

    /// Reads the reply to the oldest request that was sent.
    pub(super) async fn receive(&mut self) -> anyhow::Result<Value> {
        Ok(timeout(REPLY_TIMEOUT, self.client.read_reply()).await??)
    }

    pub(super) async fn send(&mut self, request: ShardRequest<'_>) -> anyhow::Result<()> {
        let words = request.encode();
        Ok(timeout(REPLY_TIMEOUT, self.write(&words)).await??)
    }

    async fn write(&mut self, words: &[Cow<'_, [u8]>]) -> std::io::Result<()> {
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
