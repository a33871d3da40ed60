//! A file writer that syncs incrementally, so that it does not stall other syncs on the same disk.
//!
//! Invariant: all but the most recently written bytes are on disk, so no single sync has much to
//! do.

use std::fs::File;
use std::io::{self, Write};

/// Writes into a file, and syncs it a little at a time.
pub struct IncrementalSyncWriter {
    file: File,
    every: u64,
    unsynced: u64,
}

impl IncrementalSyncWriter {
    /// Syncs after so many bytes each time.
    pub fn new(file: File, every: u64) -> IncrementalSyncWriter {
        IncrementalSyncWriter {
            file,
            every,
            unsynced: 0,
        }
    }

    /// So many bytes were written, by this value or by whoever else writes the file. Whether it was synced now.
    ///
    /// # Errors
    /// When it cannot be synced.
    pub fn wrote(&mut self, bytes: usize) -> io::Result<bool> {
        self.unsynced += bytes as u64;
        let due = self.unsynced >= self.every;
        if due {
            self.file.sync_data()?;
            self.unsynced = 0;
        }
        Ok(due)
    }

    /// All that was written is on the disk, and the file's length too.
    ///
    /// # Errors
    /// When it cannot be synced.
    pub fn sync_all(&self) -> io::Result<()> {
        self.file.sync_all()
    }
}

impl Write for IncrementalSyncWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let n = self.file.write(bytes)?;
        self.wrote(n)?;
        Ok(n)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}
