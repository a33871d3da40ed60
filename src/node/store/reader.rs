//! Reads the rows of a checkpoint in key order, while the store keeps running.
//!
//! Invariant: a reader shares only hard-linked files with the live store. It does not use the
//! store's block cache, and does not delay the store's writes, compactions or snapshot
//! installation.

use std::path::{Path, PathBuf};

use rocksdb::{DB, DBRawIterator, ReadOptions};

use super::{Error, rocks};

/// The number of bytes that a cursor reads ahead in each sorted run. It is small because several
/// cursors are open at once.
const READAHEAD: usize = 64 * 1024;

/// An open checkpoint.
pub struct Reader {
    db: DB,
    dir: PathBuf,
}

impl Reader {
    /// Opens the checkpoint in `dir` without changing it.
    ///
    /// # Errors
    /// Returns [`Error::Damage`] if the checkpoint is incomplete or corrupt, and [`Error::Io`] if
    /// it cannot be read.
    pub fn open(dir: &Path) -> Result<Reader, Error> {
        Ok(Reader {
            db: rocks::open_checkpoint(dir)?,
            dir: dir.to_path_buf(),
        })
    }

    /// Returns a cursor, which has no current row until [`Cursor::seek`] is called.
    pub fn cursor(&self) -> Cursor<'_> {
        let mut read = ReadOptions::default();
        read.set_verify_checksums(true);
        read.fill_cache(false);
        read.set_readahead_size(READAHEAD);
        read.set_iterate_lower_bound(rocks::FIRST_ROW);
        Cursor {
            rows: self.db.raw_iterator_opt(read),
            dir: &self.dir,
        }
    }
}

/// A cursor over the rows of a checkpoint.
pub struct Cursor<'a> {
    rows: DBRawIterator<'a>,
    dir: &'a Path,
}

impl Cursor<'_> {
    /// The key and value of the current row; `None` after the last.
    pub fn row(&self) -> Option<(&[u8], &[u8])> {
        self.rows.item()
    }

    /// Moves to the first row whose key is not below `key`.
    ///
    /// # Errors
    /// Returns [`Error::Damage`] if a checksum is wrong or a file is missing, and [`Error::Io`] if
    /// a read fails.
    pub fn seek(&mut self, key: &[u8]) -> Result<(), Error> {
        self.rows.seek(key);
        self.check()
    }

    /// Moves to the next row.
    ///
    /// # Errors
    /// Fails if the checkpoint's files are missing, corrupt or unreadable.
    pub fn advance(&mut self) -> Result<(), Error> {
        self.rows.next();
        self.check()
    }

    /// Distinguishes a failed read from the end of the rows. Both invalidate the iterator.
    fn check(&self) -> Result<(), Error> {
        if self.rows.valid() {
            return Ok(());
        }
        self.rows.status().map_err(|e| Error::rocks(self.dir, &e))
    }
}
