//! The interface to the store for full copies. The node implements it, so that this crate does not
//! link RocksDB.
//!
//! Invariant: the rows of a checkpoint never change, so every pass over them gives the same result.

use std::io;
use std::path::Path;

/// Makes and opens checkpoints of the store.
pub trait Checkpoints: Send + Sync {
    /// Starts a checkpoint in the new directory `dir`, of exactly the entries that have been
    /// applied. It is called under the engine's lock and must not block. `done` is called once,
    /// with the digest of the data in the checkpoint.
    fn begin(&self, dir: &Path, done: Box<dyn FnOnce(io::Result<u128>) + Send>);

    /// Opens a checkpoint that is complete.
    ///
    /// # Errors
    /// When its files cannot be read.
    fn open(&self, dir: &Path) -> io::Result<Box<dyn Checkpoint>>;
}

/// An open checkpoint, whose rows are those of [`pontoon_keyspace::rows`].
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
    /// When the rows cannot be read.
    fn seek(&mut self, key: &[u8]) -> io::Result<()>;

    /// Moves to the next row.
    ///
    /// # Errors
    /// When the rows cannot be read.
    fn advance(&mut self) -> io::Result<()>;
}
