//! Creates backups from the files of a stopped node. Reading them blocks the calling task.
//!
//! Invariant: entries are added only from a log that contains the archive's last entry.

use std::path::Path;

use anyhow::Context;

use pontoon_disk_key::file::{Reader, content_len};
use pontoon_disk_key::key_for;
use pontoon_wal::{Id, Log};

use super::{PartWriter, archive_ends, end_time};
use crate::manifest::{Kind, LogPosition, Manifest, Part};
use crate::{Repository, continuity, format, time_of};

/// Number of bytes to read from a checkpoint file or from the log at a time.
const READ_LEN: usize = 1 << 20;

/// A RocksDB checkpoint of a node's store.
pub struct Checkpoint<'a> {
    /// The directory that contains the checkpoint's files.
    pub dir: &'a Path,
    /// The position of the last log entry that the checkpoint includes.
    pub last: LogPosition,
    /// The cluster time of the entry at `last`, in Unix milliseconds.
    pub time_ms: u64,
    /// The digest (checksum) of the checkpoint's data set.
    pub digest: u128,
}

/// An upper limit for the encrypted size of `len` bytes.
pub(super) fn sealed_len_max(len: u64) -> u64 {
    len + len / 8
}

/// Adds a checkpoint as a full backup.
pub async fn base(
    repository: &Repository,
    checkpoint: &Checkpoint<'_>,
) -> anyhow::Result<Manifest> {
    let mut files = Vec::new();
    for entry in checkpoint.dir.read_dir()? {
        let entry = entry?;
        let len = content_len(checkpoint.dir, entry.metadata()?.len())?;
        files.push((entry.file_name(), len));
    }
    let total = files.iter().map(|(_, len)| len).sum();
    repository.check_space(total)?;

    let last = checkpoint.last;
    let mut writer =
        PartWriter::start(repository, last.index, "base", sealed_len_max(total)).await?;
    writer.notes.has_encrypted_disks = key_for(checkpoint.dir)?.is_some();
    for (name, len) in files {
        let mut file = Reader::open(&checkpoint.dir.join(&name))?;
        let mut buffer = Vec::new();
        format::file_head(&name.to_string_lossy(), len, &mut buffer)?;

        while !buffer.is_empty() {
            writer.send(buffer).await?;
            buffer = file.read_chunk(READ_LEN as u64)?;
        }
    }

    let describe = |name, len, sha256| Part {
        name,
        kind: Kind::Base,
        first: last,
        last,
        last_time_ms: checkpoint.time_ms,
        digest: Some(hex::encode(checkpoint.digest.to_be_bytes())),
        len,
        sha256,
    };
    Ok(writer.finish(repository, describe).await?)
}

fn position_of(Id { term, index }: Id) -> LogPosition {
    LogPosition { term, index }
}

/// Whether `log` has the entry at `position`, or starts right after it.
fn continues(log: &Log, position: LogPosition) -> bool {
    let index = position.index;
    let found = log.last_of_terms(index..index + 1).into_iter();
    found
        .chain(log.purged())
        .any(|id| position_of(id) == position)
}

/// Returns the archive's manifests. Fails if `log` has diverged from them.
async fn chain_of(repository: &Repository, log: &Log) -> anyhow::Result<Vec<Manifest>> {
    let chain = repository.read_manifests(0).await?.readable;
    anyhow::ensure!(
        !continuity::disk_diverges(repository, &chain, log).await?,
        "the nodes' log does not continue the archive, as after a rollback to older disks, so \
         nothing was added and the disks are kept"
    );
    Ok(chain)
}

/// Fails if the archive cannot be extended to `last`, the end of the disk with `log`. Adds nothing.
pub async fn check(
    repository: &Repository,
    log: &Log,
    last: Option<LogPosition>,
) -> anyhow::Result<()> {
    let chain = chain_of(repository, log).await?;
    if last > chain.iter().map(|manifest| manifest.part.last).max() {
        let checked = repository.check_writable().await;
        checked.context("cannot write to the backup store")?;
    }
    Ok(())
}

/// Archives the entries of `log`, which is in the data directory `dir`, that come after the end of
/// the archive. Returns `None` if there are none, or if `log` does not reach back that far. Fails
/// if `log` has diverged from the archive.
pub async fn archive(
    repository: &Repository,
    dir: &Path,
    log: &Log,
) -> anyhow::Result<Option<Manifest>> {
    let chain = chain_of(repository, log).await?;
    let Some((log_end, newest)) = archive_ends(&chain).filter(|(_, end)| continues(log, *end))
    else {
        return Ok(None);
    };
    // Prefer to continue at the end of the archived log, even if a full backup is newer, so that
    // the times between the two stay restorable.
    let after = if continues(log, log_end) {
        log_end
    } else {
        newest
    };
    let Some(last) = log.last().map(position_of).filter(|last| *last > after) else {
        return Ok(None);
    };

    let mut next = after.index + 1;
    let len_max = sealed_len_max(log.bytes_after(after.index));
    let mut writer = PartWriter::start(repository, next, "log", len_max).await?;
    writer.notes.has_encrypted_disks = key_for(dir)?.is_some();
    let mut first = last;
    let mut time_ms = end_time(&chain);

    while next <= last.index {
        let entries = log.read(next..last.index + 1, READ_LEN)?;
        let missing = || format!("log entry {next} is missing");
        next = entries.last().with_context(missing)?.id.index + 1;

        let mut buffer = Vec::new();
        for entry in &entries {
            first = first.min(position_of(entry.id));
            time_ms = time_of(entry)?.unwrap_or(time_ms);
            format::entry(entry, &mut buffer)?;
        }
        writer.send(buffer).await?;
    }

    let describe = |name, len, sha256| Part {
        name,
        kind: Kind::Log,
        first,
        last,
        last_time_ms: time_ms,
        digest: None,
        len,
        sha256,
    };
    Ok(Some(writer.finish(repository, describe).await?))
}
