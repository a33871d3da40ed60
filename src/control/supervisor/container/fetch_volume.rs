//! Copies a stopped node's data out of its volume, for a recovery or a backup.
//!
//! Invariant: the local data directory appears only when the copy is complete.

use std::io::Read;
use std::path::Path;

use anyhow::Context;
use bollard::query_parameters::DownloadFromContainerOptions;
use futures_util::StreamExt;
use tokio::sync::mpsc;

use super::{COPY_TIMEOUT, DATA, locate, name_of, stop_gracefully};
use crate::docker_host::DockerHosts;
use crate::limits;
use crate::status_file::node_dir;

/// Copies the data of the stopped node `id` from its volume into its directory in `dir`. Does
/// nothing for a local node.
///
/// # Errors
/// Fails if the Docker host is unreachable, or the copy fails.
pub async fn fetch(dir: &Path, id: u64) -> anyhow::Result<()> {
    let Some((spec, home, file)) = locate(dir, id)? else {
        return Ok(());
    };

    let node_path = node_dir(dir, id);
    let data = node_path.join("data");
    let partial_dir = node_path.join("data.half");
    if pontoon_common::fs::exists(&data.join("cluster"))? {
        return Ok(());
    }
    for left in [&data, &partial_dir] {
        if left.exists() {
            std::fs::remove_dir_all(left).with_context(|| left.display().to_string())?;
        }
    }

    let hosts = DockerHosts::read(&file)?;
    let docker = hosts.get(&home.engine)?.connect().await?;
    let name = name_of(&spec, id);
    // The container may still be running, if the local process that managed it was killed.
    stop_gracefully(&docker, &name).await?;

    let docker = docker.with_timeout(COPY_TIMEOUT);
    let options = DownloadFromContainerOptions { path: DATA.into() };
    let mut stream = docker.download_from_container(&name, Some(options));
    let (chunks, inbox) = mpsc::channel(limits::CARRIED_CHUNKS_MAX);
    let to = partial_dir.clone();
    let unpacking = tokio::task::spawn_blocking(move || {
        let from = ChunkReader {
            inbox,
            unread: bytes::Bytes::new(),
        };
        tar::Archive::new(from).unpack(to)
    });

    while let Some(chunk) = stream.next().await {
        let chunk =
            chunk.with_context(|| format!("cannot copy the data out of container {name}"))?;
        if chunks.send(chunk).await.is_err() {
            break;
        }
    }
    drop(chunks);
    unpacking
        .await?
        .with_context(|| partial_dir.display().to_string())?;

    std::fs::rename(partial_dir.join("data"), &data).with_context(|| data.display().to_string())?;
    Ok(std::fs::remove_dir(&partial_dir)?)
}

/// A blocking reader over the chunks that arrive on a channel.
struct ChunkReader {
    inbox: mpsc::Receiver<bytes::Bytes>,
    /// The rest of the last chunk.
    unread: bytes::Bytes,
}

impl Read for ChunkReader {
    fn read(&mut self, to: &mut [u8]) -> std::io::Result<usize> {
        while self.unread.is_empty() {
            match self.inbox.blocking_recv() {
                Some(chunk) => self.unread = chunk,
                None => return Ok(0),
            }
        }
        let len = to.len().min(self.unread.len());
        to[..len].copy_from_slice(&self.unread.split_to(len));
        Ok(len)
    }
}
