//! The file of an export: one primary's snapshot, or the snapshots of all shards joined into one.
//!
//! Invariants: a joined file has all shards as of one moment (`server/replicas/holds.rs`).
//! Its checksum is sent only after that of every snapshot has been verified.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use futures_util::future::try_join_all;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::sync::mpsc;
use tokio::time::timeout;

use pontoon_console_provisioning::provider::{DeployedNode, Deployment};
use pontoon_psync::join::{Preamble, TRAILER_LEN, explain_refused_hold, extend_checksum, trailer};

use super::snapshot::{Snapshot, Stream, connect, pass_on, send_requests};

/// How long a shard may take to finish its prepared transactions.
const HOLD_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum length of a shard's replies before its snapshot, in bytes.
const REPLIES_LEN_MAX: u64 = 16 * 1024;
/// Maximum length of a snapshot's preamble, in bytes. Most of it is function libraries.
const PREAMBLE_LEN_MAX: usize = 8 << 20;

const CORRUPT: &str = "a shard sent a corrupt snapshot";

pub(super) struct ExportFile {
    parts: Vec<Part>,
    /// The preamble of a joined file.
    preamble: Vec<u8>,
    /// The file's length, once it is ready.
    pub len: Option<u64>,
}

impl ExportFile {
    /// Asks one primary for a snapshot, or those of all shards in the order of their numbers.
    pub(super) async fn request(
        primaries: &[(Deployment, DeployedNode)],
    ) -> anyhow::Result<ExportFile> {
        let mut streams = Vec::new();
        for (deployment, node) in primaries {
            streams.push(connect(deployment, node).await?);
        }

        let is_joined = primaries.len() > 1;
        if is_joined {
            // Pause the shards in the order in which most transactions visit them, so that the
            // transactions in progress can finish.
            for (number, stream) in streams.iter_mut().enumerate() {
                let held = timeout(HOLD_TIMEOUT, hold(stream, primaries.len())).await;
                let held = held.with_context(|| format!("shard {number} did not respond"))?;
                held.with_context(|| format!("shard {number}"))?;
            }
        }

        let mut parts = Vec::new();
        for stream in streams {
            parts.push(Part {
                snapshot: Snapshot::request(stream, is_joined).await?,
                start: Vec::new(),
                preamble: None,
            });
        }
        Ok(ExportFile {
            parts,
            preamble: Vec::new(),
            len: None,
        })
    }

    /// Reads until the file's length is known. This is cancel safe.
    pub(super) async fn read_len(&mut self) -> anyhow::Result<()> {
        if let [only] = &mut self.parts[..] {
            only.snapshot.read_len().await?;
            self.len = only.snapshot.len;
        }
        if self.len.is_some() {
            return Ok(());
        }

        let reads: Vec<_> = self.parts.iter_mut().map(Part::read_preamble).collect();
        try_join_all(reads).await?;

        let preambles = self.parts.iter().filter_map(|part| part.preamble.as_ref());
        self.preamble = Preamble::join(&preambles.collect::<Vec<_>>())?;

        let mut len = self.preamble.len() as u64 + TRAILER_LEN;
        for part in &self.parts {
            let (from, to) = part.bounds_of_keys()?;
            len += to - from;
        }
        self.len = Some(len);
        Ok(())
    }

    /// Passes the file to `client`, as fast as the client reads it.
    pub(super) async fn send(mut self, client: &mpsc::Sender<Bytes>) -> anyhow::Result<()> {
        if self.parts.len() == 1 {
            return self.parts.remove(0).snapshot.send(client).await;
        }

        let mut checksum = extend_checksum(0, &self.preamble);
        pass_on(client, self.preamble.into()).await?;
        for part in self.parts {
            part.send_keys(client, &mut checksum).await?;
        }
        pass_on(client, trailer(checksum).into()).await
    }
}

/// Makes a shard pause its writes. Fails unless the shard reports `count` shards and no slots
/// are being moved.
async fn hold(stream: &mut Box<dyn Stream>, count: usize) -> anyhow::Result<()> {
    let requests = ["REPLCONF hold-writes 1", "DBSIZE", "INFO cluster", "PING"];
    send_requests(stream, &requests).await?;

    let expected = [
        format!("cluster_shards:{count}"),
        "cluster_resharding:0".into(),
    ];
    let mut found = 0;
    let mut lines = BufReader::new(stream.take(REPLIES_LEN_MAX)).lines();
    loop {
        let line = lines.next_line().await?;
        let line = line.context("the primary closed the connection")?;
        match line.strip_prefix('-') {
            Some(error) => bail!("{}", explain_refused_hold(error)),
            None if line == "+PONG" => break,
            None => found += usize::from(expected.contains(&line)),
        }
    }

    ensure!(
        found == expected.len(),
        "slots are being moved between the shards; try again when that has finished"
    );
    Ok(())
}

/// The snapshot of one shard.
struct Part {
    snapshot: Snapshot,
    /// The bytes that were read to find the preamble.
    start: Vec<u8>,
    preamble: Option<Preamble>,
}

impl Part {
    /// This is cancel safe.
    async fn read_preamble(&mut self) -> anyhow::Result<()> {
        self.snapshot.read_len().await?;
        while self.preamble.is_none() {
            ensure!(
                self.start.len() < PREAMBLE_LEN_MAX,
                "the function libraries and index definitions exceed {} MiB; export each shard \
                 by itself, or use `pontoon export`",
                PREAMBLE_LEN_MAX >> 20
            );

            let chunk = self.snapshot.next_chunk().await?;
            self.start.extend_from_slice(&chunk.context(CORRUPT)?);
            self.preamble = Preamble::parse(&self.start)?;
        }
        Ok(())
    }

    /// The offsets in the snapshot at which its keys start and end.
    fn bounds_of_keys(&self) -> anyhow::Result<(u64, u64)> {
        let known = self.preamble.as_ref().zip(self.snapshot.len);
        let (preamble, len) = known.context("the file is not ready")?;

        let from = preamble.len as u64;
        ensure!(from + TRAILER_LEN <= len, CORRUPT);
        Ok((from, len - TRAILER_LEN))
    }

    /// Passes the keys to `client`, and adds them to the `checksum` of the joined file.
    async fn send_keys(
        mut self,
        client: &mpsc::Sender<Bytes>,
        checksum: &mut u64,
    ) -> anyhow::Result<()> {
        let (from, to) = self.bounds_of_keys()?;
        let mut offset = 0u64;
        let mut own_checksum = 0;

        let mut next = Some(Bytes::from(std::mem::take(&mut self.start)));
        while let Some(chunk) = next {
            let len = chunk.len() as u64;
            let [start, end] = [from, to].map(|at| at.saturating_sub(offset).min(len) as usize);
            offset += len;
            own_checksum = extend_checksum(own_checksum, &chunk);

            if start < end {
                *checksum = extend_checksum(*checksum, &chunk[start..end]);
                pass_on(client, chunk.slice(start..end)).await?;
            }
            next = self.snapshot.next_chunk().await?;
        }

        // An RDB file ends with the CRC of its contents, which makes the CRC of the whole file 0.
        ensure!(own_checksum == 0, CORRUPT);
        Ok(())
    }
}
