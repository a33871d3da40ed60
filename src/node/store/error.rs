//! Errors of the store, classified by the action that they require.

use std::path::{Path, PathBuf};

/// The text of ENOSPC in RocksDB's error messages.
pub(super) const NO_SPACE: &str = "No space left on device";

/// An error of the store. Corruption can be repaired only from another copy of the data; other
/// errors need an administrator's attention.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Error {
    /// Files are missing, truncated or corrupt. The data must be restored from a peer or a backup.
    #[error(
        "the store in {} is corrupt: {what}; replace the node or restore a backup",
        dir.display()
    )]
    Damage {
        /// The directory that holds the corrupt files.
        dir: PathBuf,
        /// A description of the corruption.
        what: String,
    },
    /// The store has a format version that this binary cannot read.
    #[error(
        "the store in {} has format {found}, but this binary reads format {expected}; start the \
         version that wrote it",
        dir.display()
    )]
    Format {
        /// The store's directory.
        dir: PathBuf,
        /// The format version found in the store.
        found: u8,
        /// The version byte that this binary writes.
        expected: u8,
    },
    /// Another process, or another `Store` in this process, has the directory open.
    #[error(
        "the store in {} is already in use; stop the other process first ({what})",
        dir.display()
    )]
    InUse {
        /// The store's directory.
        dir: PathBuf,
        /// RocksDB's error message.
        what: String,
    },
    /// The disk is full. The existing data is intact, and the operation may be retried.
    #[error("the store in {} is out of disk space: {what}", dir.display())]
    Full {
        /// The directory in which the operation failed.
        dir: PathBuf,
        /// The operation and the system's error message.
        what: String,
    },
    /// Any other system error, such as a denied permission or a failed read.
    #[error("the store in {} failed: {what}", dir.display())]
    Io {
        /// The directory in which the operation failed.
        dir: PathBuf,
        /// The operation and the system's error message.
        what: String,
    },
    /// The store was closed or has stopped after an error. The text gives the reason.
    #[error("the store has stopped: {0}")]
    Stopped(String),
}

impl Error {
    /// Classifies an error that RocksDB reported for `dir`.
    pub(super) fn rocks(dir: &Path, error: &rocksdb::Error) -> Self {
        let what = error.to_string();
        let dir = dir.to_path_buf();
        match error.kind() {
            rocksdb::ErrorKind::Corruption => Self::Damage { dir, what },
            // Check for a full disk first, because a path in the message may contain a word that
            // the later arms match, such as "LOCK".
            rocksdb::ErrorKind::IOError if what.contains(NO_SPACE) => Self::Full { dir, what },
            rocksdb::ErrorKind::IOError if what.contains("lock ") || what.contains("LOCK") => {
                Self::InUse { dir, what }
            }
            // A file that the manifest lists is missing or truncated.
            rocksdb::ErrorKind::IOError
                if what.contains("No such file") || what.contains("truncated") =>
            {
                Self::Damage { dir, what }
            }
            _ => Self::Io { dir, what },
        }
    }

    /// Classifies a file system error. `action` completes the phrase "could not".
    pub(super) fn io(dir: &Path, action: &str, error: &std::io::Error) -> Self {
        let dir = dir.to_path_buf();
        let what = format!("could not {action}: {error}");
        match error.kind() {
            std::io::ErrorKind::StorageFull => Self::Full { dir, what },
            _ => Self::Io { dir, what },
        }
    }

    /// Reports corruption in `dir`.
    pub(super) fn damage(dir: &Path, what: impl Into<String>) -> Self {
        Self::Damage {
            dir: dir.to_path_buf(),
            what: what.into(),
        }
    }

    /// Whether the files are corrupt, so that a new copy of them would help.
    pub fn is_damage(&self) -> bool {
        matches!(self, Self::Damage { .. })
    }
}
