//! Reads the rows of a checkpoint in key order, while the store keeps running.
//!
//! Invariant: a reader shares nothing with the live store but the linked files. It neither uses
//! the store's block cache nor delays its writes, compactions or replacement.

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
    /// [`Error::Damage`], [`Error::Io`].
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
    /// [`Error::Damage`] for a wrong checksum or a missing file, [`Error::Io`].
    pub fn seek(&mut self, key: &[u8]) -> Result<(), Error> {
        self.rows.seek(key);
        self.check()
    }

    /// Moves to the next row.
    ///
    /// # Errors
    /// As [`Cursor::seek`].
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
