//! Records which cluster directory may write to an archive, so that a cluster that runs from a copy
//! of that directory cannot write to the same archive.
//!
//! A directory is identified by its creation time, which a rename keeps and a copy does not.
//!
//! Invariant: the recorded directory changes only on request (`--take-over`), or when the archive
//! itself has been copied.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::UNIX_EPOCH;

use serde::{Deserialize, Serialize};

use crate::{Error, Repository};

/// The name of the object in the archive that stores the `Claim`.
pub(crate) const NAME: &str = "writer";

/// The directory that may write to an archive.
#[derive(Serialize, Deserialize)]
pub struct Claim {
    /// The cluster directory's creation time or inode number, as returned by `identity`.
    pub writer: String,
    /// The same identifier for the backup store's directory; `None` for a remote store.
    store: Option<String>,
    /// The cluster directory's host name and path, as returned by `location`.
    pub location: String,
}

impl Claim {
    /// Whether both claims name one directory. The identity alone does not prove that, because two
    /// directories can be created at the same time.
    pub fn is_same_directory(&self, other: &Claim) -> bool {
        self.writer == other.writer && self.location == other.location
    }
}

/// A text that identifies `dir`, and differs for each copy of it.
pub fn identity(dir: &Path) -> Result<String, Error> {
    let metadata = dir.metadata();
    let metadata = metadata.map_err(|error| Error::Io(dir.display().to_string(), error))?;

    // Some file systems keep no creation time.
    let created = metadata.created().ok();
    Ok(
        match created.and_then(|time| time.duration_since(UNIX_EPOCH).ok()) {
            Some(time) => format!("created {}", time.as_nanos()),
            None => format!("inode {}", metadata.ino()),
        },
    )
}

/// The host name and the path of `dir`.
pub fn location(dir: &Path) -> String {
    let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    let path = dir.canonicalize().unwrap_or_else(|_| dir.into());
    format!("{}:{}", host.trim(), path.display())
}

fn store_identity(repository: &Repository) -> Result<Option<String>, Error> {
    repository.directory().map(identity).transpose()
}

/// Reads the archive's writer. Returns `None` if it has none yet, or is itself a copy.
pub async fn recorded(repository: &Repository) -> Result<Option<Claim>, Error> {
    let Some(recorded) = last(repository).await? else {
        return Ok(None);
    };
    Ok((recorded.store == store_identity(repository)?).then_some(recorded))
}

/// Reads the archive's last writer, which may have written to the store that this one is a copy of.
pub async fn last(repository: &Repository) -> Result<Option<Claim>, Error> {
    match repository.kept(NAME).await {
        Err(Error::Store(object_store::Error::NotFound { .. })) => Ok(None),
        read => serde_json::from_slice(&read?).map_err(|e| Error::Io(NAME.into(), e.into())),
    }
}

/// Checks that the cluster in `dir` is the archive's recorded writer. If the archive has no writer
/// yet, or is itself a copy, this cluster becomes its writer.
pub async fn claim(repository: &Repository, dir: &Path) -> Result<(), Error> {
    let Some(recorded) = recorded(repository).await? else {
        return take_over(repository, dir).await;
    };
    if recorded.writer == identity(dir)? {
        return Ok(());
    }
    Err(Error::Content(format!(
        "the archive of {} belongs to the cluster directory at {}, of which {dir} is a copy, so \
         nothing was added. If the cluster has moved here, run `pontoon backup archive --take-over \
         --dir {dir}`. To make it a separate cluster, use `pontoon admin recover`",
        repository.service(),
        recorded.location,
        dir = dir.display(),
    )))
}

/// Records the cluster in `dir` as the only one that may write to the archive. Its backups are
/// still refused if its log has diverged from the archived log.
pub async fn take_over(repository: &Repository, dir: &Path) -> Result<(), Error> {
    let claim = serde_json::json!(Claim {
        writer: identity(dir)?,
        store: store_identity(repository)?,
        location: location(dir),
    });
    repository.keep(NAME, claim.to_string().as_bytes()).await
}
