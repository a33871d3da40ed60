//! A file writer that syncs incrementally, so that it does not stall other syncs on the same disk.
//!
//! Invariant: after each successful write, fewer than `interval_bytes` bytes are unsynced, so no
//! single fsync has much data to flush.

use std::fs::File;
use std::io::{self, Write};

/// Writes into a file, and syncs it a little at a time.
pub struct IncrementalSyncWriter {
    file: File,
    interval_bytes: u64,
    unsynced: u64,
}

impl IncrementalSyncWriter {
    /// Creates a writer that syncs after every `interval_bytes` bytes.
    pub fn new(file: File, interval_bytes: u64) -> IncrementalSyncWriter {
        IncrementalSyncWriter {
            file,
            interval_bytes,
            unsynced: 0,
        }
    }

    /// Records that `bytes` more bytes were written to the file, possibly through another handle,
    /// and syncs once `interval_bytes` are unsynced. Returns whether it synced.
    ///
    /// # Errors
    /// Fails if the file cannot be synced.
    pub fn wrote(&mut self, bytes: usize) -> io::Result<bool> {
        self.unsynced += bytes as u64;
        let due = self.unsynced >= self.interval_bytes;
        if due {
            self.file.sync_data()?;
            self.unsynced = 0;
        }
        Ok(due)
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
