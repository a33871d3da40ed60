//! Errors of the write-ahead log. Their messages tell an operator what to do.

use std::io;
use std::path::{Path, PathBuf};

/// An error of the log.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Data that was once durable is corrupt. The node must not start, because it could have
    /// forgotten a vote or an acknowledged write.
    #[error(
        "{} is corrupt at byte {offset}: {what}. Replace this node with one that has a new id, \
         or restore a backup if it is the only one; a node with an incomplete log must not vote",
        file.display()
    )]
    Damage {
        /// The path of the corrupt segment file, or of the log directory.
        file: PathBuf,
        /// The byte offset in the segment.
        offset: u64,
        /// A description of the corruption.
        what: String,
    },
    /// A segment has a format version that this binary cannot read.
    #[error("{} has format {found}; this version reads format {known}", file.display())]
    Version {
        /// The path of the segment file.
        file: PathBuf,
        /// The segment's format version.
        found: u32,
        /// The format version that this binary reads.
        known: u32,
    },
    /// Another process has the log open.
    #[error("the log in {} is open in another process; stop that process first", .0.display())]
    Locked(PathBuf),
    /// The options are invalid.
    #[error("invalid log options: {0}")]
    Options(String),
    /// A system call failed.
    #[error("cannot {verb} {}: {source}", file.display())]
    Io {
        /// The operation, such as "read".
        verb: &'static str,
        /// The file or directory that the operation was applied to.
        file: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// An entry or vote is too large to store.
    #[error("{what} of {len} bytes exceeds the log's limit of {max} bytes")]
    TooLarge {
        /// Either "an entry" or "a vote".
        what: &'static str,
        /// The length of the entry or vote, in bytes.
        len: usize,
        /// The limit, in bytes.
        max: usize,
    },
    /// An append would leave a gap or overlap existing entries.
    #[error("cannot append entry {index}: the next index must be {want}")]
    NotNext {
        /// The index of the rejected entry.
        index: u64,
        /// The expected index.
        want: u64,
    },
    /// The log is closed, or an earlier write or sync failed and left the disk in an unknown state.
    #[error("the log stopped when a write failed: {0}")]
    Stopped(String),
}

impl Error {
    pub(super) fn damage(file: &Path, offset: impl Into<u64>, what: impl Into<String>) -> Error {
        Error::Damage {
            file: file.into(),
            offset: offset.into(),
            what: what.into(),
        }
    }

    pub(super) fn io(verb: &'static str, file: &Path, source: io::Error) -> Error {
        Error::Io {
            verb,
            file: file.into(),
            source,
        }
    }
}

impl From<Error> for io::Error {
    fn from(e: Error) -> Self {
        let kind = match &e {
            Error::Damage { .. } | Error::Version { .. } => io::ErrorKind::InvalidData,
            Error::Io { source, .. } => source.kind(),
            Error::TooLarge { .. } | Error::NotNext { .. } | Error::Options(_) => {
                io::ErrorKind::InvalidInput
            }
            Error::Locked(_) | Error::Stopped(_) => io::ErrorKind::Other,
        };
        io::Error::new(kind, e)
    }
}
