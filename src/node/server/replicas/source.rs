//! The traits through which a full sync reads checkpoints of the store. The node implements them,
//! so that this crate does not link RocksDB.
//!
//! Invariant: the rows of a checkpoint never change, so every pass over them gives the same result.

use std::io;
use std::path::Path;

/// Makes and opens checkpoints of the store.
pub trait Checkpoints: Send + Sync {
    /// Starts creating a checkpoint in the new directory `dir`. It contains exactly the log entries
    /// applied so far. This is called under the engine lock and must not block. `done` is called
    /// once, with the digest of the data in the checkpoint.
    fn begin(&self, dir: &Path, done: Box<dyn FnOnce(io::Result<u128>) + Send>);

    /// Opens a checkpoint that is complete.
    ///
    /// # Errors
    /// Fails if the checkpoint's files cannot be read.
    fn open(&self, dir: &Path) -> io::Result<Box<dyn Checkpoint>>;
}

/// An open checkpoint. Its rows have the format defined in [`pontoon_keyspace::rows`].
pub trait Checkpoint {
    /// Creates a cursor. It has no current row until [`Cursor::seek`] is called.
    fn cursor(&self) -> Box<dyn Cursor + '_>;
}

/// A position among the rows of a checkpoint, which are ordered by key.
pub trait Cursor {
    /// Returns the key and value of the current row; `None` after the last.
    fn row(&self) -> Option<(&[u8], &[u8])>;

    /// Moves to the first row whose key is not below `key`.
    ///
    /// # Errors
    /// Fails if the checkpoint cannot be read.
    fn seek(&mut self, key: &[u8]) -> io::Result<()>;

    /// Moves to the next row.
    ///
    /// # Errors
    /// Fails if the checkpoint cannot be read.
    fn advance(&mut self) -> io::Result<()>;
}
