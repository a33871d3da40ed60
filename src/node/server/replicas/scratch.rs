//! The temporary directory of one full sync or move of slots, for its checkpoint and other files.
//!
//! Invariants: the directory is removed when the sync ends or, after a crash, when the node
//! restarts. A sync fails rather than use up the disk space that clients' writes need.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use pontoon_common::delete_scheduler;
use pontoon_common::disk_space::{DiskSpace, Space};
use pontoon_common::incremental_sync::IncrementalSyncWriter;
use pontoon_disk_key::file::Writer;

/// Number of bytes written to a temporary file between two fsyncs. If the kernel flushed the whole
/// file at once later, the log's fsyncs would have to wait for it.
const SYNC_BYTES: u64 = 1024 * 1024;
/// Bytes that temporary files must leave free above the threshold for a nearly full disk. The
/// margin is needed because free space is measured only periodically.
const MARGIN: u64 = 32 * 1024 * 1024;

const CHECKPOINT: &str = "checkpoint";

/// The scratch directory of one full copy. It is deleted on drop.
pub(crate) struct Scratch {
    dir: PathBuf,
    disk: Arc<DiskSpace>,
    /// The disk's state when the copy started. A disk that was already nearly full does not prevent
    /// a copy, because moving the data elsewhere may be the remedy.
    space_at_start: Space,
}

impl Scratch {
    /// Creates a new directory below `parent`.
    pub(crate) fn create(parent: &Path, disk: Arc<DiskSpace>) -> io::Result<Scratch> {
        let dir = parent.join(format!("{:016x}", rand::random::<u64>()));
        fs::create_dir_all(&dir).map_err(|e| write_error(&dir, &e))?;
        Ok(Scratch {
            dir,
            space_at_start: disk.get(),
            disk,
        })
    }

    /// Returns the path of the checkpoint.
    pub(crate) fn checkpoint(&self) -> PathBuf {
        self.dir.join(CHECKPOINT)
    }

    /// Removes the checkpoint. Its hard links use disk space for files that the store no longer
    /// needs.
    pub(crate) fn remove_checkpoint(&self) {
        remove(&self.checkpoint());
    }

    /// Fails if the disk has filled up since the copy started.
    pub(crate) fn check_space(&self) -> io::Result<()> {
        if self.disk.get() > self.space_at_start {
            return Err(nearly_full());
        }
        Ok(())
    }

    /// Fails if the disk has no room even for the store's own writes.
    pub(crate) fn check_not_full(&self) -> io::Result<()> {
        if self.disk.get() == Space::Full {
            return Err(io::Error::other("the disk is full"));
        }
        Ok(())
    }

    /// Appends to the temporary file `name`, which is created if necessary, and returns its path.
    /// The file may be encrypted, so read it with [`pontoon_disk_key::file::Reader`].
    pub(crate) fn append(&self, name: &str, bytes: &[u8]) -> io::Result<PathBuf> {
        if self.space_at_start == Space::Ok && self.disk.room() < bytes.len() as u64 + MARGIN {
            return Err(nearly_full());
        }
        let path = self.dir.join(name);
        let write = || {
            let file = File::options()
                .create(true)
                .read(true)
                .append(true)
                .open(&path)?;
            let mut file = Writer::new(&path, file, |f| IncrementalSyncWriter::new(f, SYNC_BYTES))?;
            let mut parts = bytes.chunks(SYNC_BYTES as usize);
            parts.try_for_each(|part| file.write_all(part))
        };
        write().map_err(|e| write_error(&path, &e))?;
        Ok(path)
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        self.remove_checkpoint();
        remove(&self.dir);
    }
}

/// Removes the directories that were left below `parent` when the node was killed.
pub(crate) fn clear(parent: &Path) {
    for entry in fs::read_dir(parent).into_iter().flatten().flatten() {
        remove(&entry.path().join(CHECKPOINT));
        remove(&entry.path());
    }
}

fn remove(dir: &Path) {
    if let Err(error) = delete_scheduler::remove_dir_all(dir)
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(path = %dir.display(), %error, "cannot delete the files of a full sync");
    }
}

fn nearly_full() -> io::Error {
    io::Error::other("the primary's disk is nearly full; free disk space, or use pontoon export")
}

fn write_error(path: &Path, error: &io::Error) -> io::Error {
    let text = format!("cannot write {}: {error}", path.display());
    io::Error::new(error.kind(), text)
}
