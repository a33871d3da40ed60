//! The errors of disk keys. Only [`Error::Lost`] means that a node's disk is corrupt.

use std::io;
use std::path::PathBuf;

/// The exit code of a node that cannot start because of an [`Error`]. Its data is intact, so the
/// node must be neither replaced nor repaired.
pub const EXIT_CODE: u8 = 68;

/// Why a text is not a list of master keys. It never quotes the text.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ParseError {
    #[error("it contains no key; create one with `openssl rand -hex 32`")]
    Empty,
    #[error("line {0} is not a key; write one key of 64 hexadecimal digits on each line")]
    Line(usize),
    #[error("it is not text; write one key of 64 hexadecimal digits on each line")]
    NotText,
    #[error("it has more than {0} keys; remove those that no node uses")]
    TooMany(usize),
    #[error(
        "line {0} retires no key; write one fingerprint of 16 hexadecimal digits after the colon"
    )]
    Fingerprint(usize),
    #[error("it retires more than {0} keys; remove the lines of those that open no disk any more")]
    TooManyRetired(usize),
    #[error(
        "its first key is retired; put another key first, or remove the line `# retired-key:` with \
         that key's fingerprint"
    )]
    CurrentRetired,
}

/// Why a directory cannot be unlocked, or its key cannot be changed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("cannot read the disk key from {origin}: {cause}")]
    Unavailable { origin: String, cause: io::Error },
    #[error("the disk key from {origin} is invalid: {cause}")]
    Invalid { origin: String, cause: ParseError },
    /// The text names no fingerprint, so that it stays the same and is reported only once.
    #[error(
        "the disk key from {origin} is unstable: three reads in a row returned different keys, so \
         data that is encrypted with one of them could not be read again; it must return a stored \
         key, and not generate a new one"
    )]
    Unstable { origin: String },
    #[error(
        "the disk key is missing: {} is encrypted with key {key_id}; pass that key with \
         --disk-key or --disk-key-command",
        dir.display()
    )]
    Missing { dir: PathBuf, key_id: String },
    #[error(
        "the disk key is wrong: {} is encrypted with key {key_id}, but {} was given; add the \
         right key as a further line",
        dir.display(),
        given.join(", ")
    )]
    Wrong {
        dir: PathBuf,
        key_id: String,
        given: Vec<String>,
    },
    #[error(
        "a disk key is set, but the data in {} is not encrypted; start this node without the key, \
         or replace it with a new node that has the key",
        dir.display()
    )]
    Unencrypted { dir: PathBuf },
    #[error(
        "{} is not a data key that this release can read; start the release that wrote it",
        path.display()
    )]
    Unreadable { path: PathBuf },
    #[error(
        "the data is encrypted, but its key {} is missing or corrupt; put a copy of that file back, \
         or replace the node",
        path.display()
    )]
    Lost { path: PathBuf },
    #[error("cannot access the data key {}: {cause}", path.display())]
    Io { path: PathBuf, cause: io::Error },
}

/// Whether `error` or one of its causes is an [`Error`] that leaves the data intact. The process then
/// exits with [`EXIT_CODE`].
pub fn is_key_error(error: &(dyn std::error::Error + 'static)) -> bool {
    let causes = std::iter::successors(Some(error), |error| error.source());
    let mut own = causes.filter_map(|cause| cause.downcast_ref::<Error>());
    own.any(|error| !matches!(error, Error::Lost { .. }))
}
