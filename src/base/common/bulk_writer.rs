//! Writes a large file near the disk's speed, without stalling other syncs on the same disk.
//!
//! The kernel starts writing each small piece at once, while the caller prepares the
//! next. A sync then finds little left to do.
//!
//! Invariant: after each successful write, fewer than `SYNC_LEN` bytes are unsynced. That also
//! bounds the dirty pages, which count toward a container's memory limit.

use std::fs::File;
use std::io::{self, Seek, Write};
use std::num::NonZeroU64;

use rustix::fs::{Advice, fadvise};

/// The bytes after which the kernel starts to write.
const WRITEBACK_LEN: u64 = 512 << 10;
/// The bytes after which the file is synced.
const SYNC_LEN: u64 = 8 << 20;

/// Appends to a file at its current position.
pub struct BulkWriter {
    file: File,
    /// The bytes whose writeback has not been started, and all that are unsynced.
    unstarted: u64,
    unsynced: u64,
}

impl BulkWriter {
    pub fn new(file: File) -> BulkWriter {
        BulkWriter {
            file,
            unstarted: 0,
            unsynced: 0,
        }
    }

    /// Syncs the file's data and metadata.
    ///
    /// # Errors
    /// Fails if the file cannot be synced.
    pub fn sync_all(&self) -> io::Result<()> {
        self.file.sync_all()
    }

    fn start_writeback(&mut self) -> io::Result<()> {
        let len = std::mem::take(&mut self.unstarted);
        let start = self.file.stream_position()?.saturating_sub(len);
        // On dirty pages, this advice starts their writeback and leaves them cached. It is only an
        // optimization, so a failure is ignored.
        let _ = fadvise(&self.file, start, NonZeroU64::new(len), Advice::DontNeed);
        Ok(())
    }
}

impl Write for BulkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let len = self.file.write(bytes)?;
        self.unstarted += len as u64;
        self.unsynced += len as u64;

        if self.unsynced >= SYNC_LEN {
            self.file.sync_data()?;
            self.unstarted = 0;
            self.unsynced = 0;
        } else if self.unstarted >= WRITEBACK_LEN {
            self.start_writeback()?;
        }
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_bytes_arrive_and_few_stay_unsynced() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut writer = BulkWriter::new(file.reopen().unwrap());
        let bytes: Vec<u8> = (0..2 * SYNC_LEN + 5).map(|n| (n % 251) as u8).collect();

        for piece in bytes.chunks(100_000) {
            writer.write_all(piece).unwrap();
            assert!(writer.unstarted < WRITEBACK_LEN && writer.unsynced < SYNC_LEN);
        }
        assert!(std::fs::read(file.path()).unwrap() == bytes);
    }
}
