//! Seeds a node's volume before its first start, either with restored data or with the marker of a
//! new cluster.
//!
//! **Invariant**: all files belong to the image's user, and the `cluster` file, which marks the
//! data as complete, is written last.

use std::io::Write;
use std::path::{Path, PathBuf};

use anyhow::Context;
use tokio::sync::mpsc;

use pontoon_common::data_dir;

use super::{COPY_TIMEOUT, Container, DATA, VOLUME, header, put, upload_to};
use crate::limits;

impl Container {
    /// Carries a node's data over, the file that makes it one last. Both are on the disk there then.
    pub(super) async fn carry_data(&self, local: &Path) -> anyhow::Result<()> {
        self.remove(false).await?;
        self.create_as(self.syncing()).await?;
        let (chunks, inbox) = mpsc::channel(limits::CARRIED_CHUNKS_MAX);
        let from = local.to_path_buf();
        let packing = tokio::task::spawn_blocking(move || pack(&from, Chunks(chunks)));
        let stream = tokio_stream::wrappers::ReceiverStream::new(inbox);
        let docker = self.docker.clone().with_timeout(COPY_TIMEOUT);
        let body = bollard::body_try_stream(stream);
        let sent = docker.upload_to_container(&self.name, Some(upload_to(VOLUME)), body);
        let sent = sent.await;
        let packed = packing.await?;
        // An engine that stops reading ends the packing too, and a file that cannot be read what is sent: the cause is the first.
        if let Err(error) = sent {
            let why = packed.err().map_or(String::new(), |e| format!(" ({e})"));
            let what = format!("cannot copy the data into volume {}{why}", self.name);
            return Err(error).context(what);
        }
        packed?;
        self.sync().await?;
        let mut archive = tar::Builder::new(Vec::new());
        put(
            &mut archive,
            "cluster",
            &std::fs::read(local.join("cluster"))?,
        )?;
        self.upload(DATA, archive.into_inner()?).await?;
        self.sync().await?;
        self.remove(false).await?;
        self.create().await
    }

    /// Tells the node that it is new, in a volume that has no data folder yet. Nothing is synced: the node does that with a folder
    /// that is nobody's yet, and without the word it listens for others first.
    pub(super) async fn tell_new(&self) -> anyhow::Result<()> {
        let mut archive = tar::Builder::new(Vec::new());
        put_folder(&mut archive, Path::new("data"))?;
        put(&mut archive, &format!("data/{}", data_dir::NEW), b"")?;
        self.upload(VOLUME, archive.into_inner()?).await
    }
}

fn put_folder<W: Write>(archive: &mut tar::Builder<W>, path: &Path) -> std::io::Result<()> {
    let mut head = header(0, 0o700);
    head.set_entry_type(tar::EntryType::Directory);
    archive.append_data(&mut head, path, std::io::empty())
}

/// Packs a node's data as `data/`, all but the file that says whose it is.
fn pack(from: &Path, to: Chunks) -> std::io::Result<()> {
    let mut archive = tar::Builder::new(to);
    let mut waiting = vec![PathBuf::new()];
    while let Some(folder) = waiting.pop() {
        put_folder(&mut archive, &Path::new("data").join(&folder))?;
        for entry in std::fs::read_dir(from.join(&folder))? {
            let entry = entry?;
            let name = folder.join(entry.file_name());
            if entry.file_type()?.is_dir() {
                waiting.push(name);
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

/// Writes into a stream of chunks.
struct Chunks(mpsc::Sender<Result<bytes::Bytes, std::io::Error>>);

impl Write for Chunks {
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
