//! Seeds a node's volume before its first start, either with restored data or with the marker of a
//! new cluster.
//!
//! Invariant: all files belong to the image's user, and the `cluster` file, which marks the
//! data as complete, is written last.

use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::Context;
use tokio::sync::mpsc;

use pontoon_common::data_dir;

use super::{COPY_TIMEOUT, Container, DATA, VOLUME, append_file, header, upload_to};
use crate::limits;

impl Container {
    /// Copies the restored data in `local` into the node's volume and syncs it. The `cluster` file
    /// is copied and synced last, because its presence marks the data as complete.
    pub(super) async fn seed_volume(&self, local: &Path) -> anyhow::Result<()> {
        self.remove(false).await?;
        self.create_as(self.sync_body()).await?;

        let (chunks, inbox) = mpsc::channel(limits::CARRIED_CHUNKS_MAX);
        let from = local.to_path_buf();
        let packing = tokio::task::spawn_blocking(move || pack(&from, ChunkWriter(chunks)));
        let stream = tokio_stream::wrappers::ReceiverStream::new(inbox);
        let docker = self.docker.clone().with_timeout(COPY_TIMEOUT);
        let body = bollard::body_try_stream(stream);
        let sent = docker.upload_to_container(&self.name, Some(upload_to(VOLUME)), body);
        let sent = sent.await;
        let packed = packing.await?;

        // A failure on either side makes the other one fail too, so report both.
        if let Err(error) = sent {
            let why = packed.err().map_or(String::new(), |e| format!(" ({e})"));
            let context = format!("cannot copy the data into volume {}{why}", self.name);
            return Err(error).context(context);
        }
        packed?;
        self.sync().await?;

        let mut archive = tar::Builder::new(Vec::new());
        append_file(
            &mut archive,
            "cluster",
            &std::fs::read(local.join("cluster"))?,
        )?;
        self.upload(DATA, archive.into_inner()?).await?;
        self.sync().await?;

        self.remove(false).await?;
        self.create().await
    }

    /// Creates the data directory in the volume, with the marker file that lets the first node
    /// bootstrap. No sync is needed: the node syncs a new directory itself, and refuses to start
    /// if the marker is lost.
    pub(super) async fn mark_new(&self) -> anyhow::Result<()> {
        let mut archive = tar::Builder::new(Vec::new());
        append_dir(&mut archive, Path::new("data"))?;
        append_file(&mut archive, &format!("data/{}", data_dir::NEW), b"")?;
        self.upload(VOLUME, archive.into_inner()?).await
    }
}

fn append_dir<W: Write>(archive: &mut tar::Builder<W>, path: &Path) -> std::io::Result<()> {
    let mut head = header(0, 0o700);
    head.set_entry_type(tar::EntryType::Directory);
    archive.append_data(&mut head, path, std::io::empty())
}

/// Writes the data directory `from` as a tar archive below `data/`, omitting the `cluster` file.
fn pack(from: &Path, to: ChunkWriter) -> std::io::Result<()> {
    let mut archive = tar::Builder::new(to);
    let mut pending = vec![PathBuf::new()];
    while let Some(dir) = pending.pop() {
        append_dir(&mut archive, &Path::new("data").join(&dir))?;
        for entry in std::fs::read_dir(from.join(&dir))? {
            let entry = entry?;
            let name = dir.join(entry.file_name());
            if entry.file_type()?.is_dir() {
                pending.push(name);
            } else if name != Path::new("cluster") {
                let file = std::fs::File::open(entry.path())?;
                let mut head = header(file.metadata()?.len(), 0o600);
                archive.append_data(&mut head, Path::new("data").join(name), file)?;
            }
        }
    }
    archive.into_inner()?;
    Ok(())
}

/// A blocking writer that sends each write to a channel as one chunk.
struct ChunkWriter(mpsc::Sender<Result<bytes::Bytes, std::io::Error>>);

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        let chunk = bytes::Bytes::copy_from_slice(bytes);
        let sent = self.0.blocking_send(Ok(chunk));
        sent.map_err(|_| std::io::Error::other("the Docker host stopped reading the upload"))?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}
