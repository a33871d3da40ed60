//! Writes whole pages of the active segment, and bypasses the page cache (`O_DIRECT`) if they are
//! few. That shortens the sync. Large writes gain little, and stay cached for lagging followers,
//! backups and restarts.
//!
//! Invariant: a direct write is not durable until the file is synced. Readers use the page cache,
//! from which the kernel drops the written pages before the write returns.

use std::fs::File;
use std::io;
use std::path::Path;

use rustix::fs::OFlags;

use super::disk::Disk;
use super::writer::PAGE;

/// The largest direct write, in bytes.
const DIRECT_LEN: usize = 32 * 1024;

/// A buffer with the alignment that direct I/O requires.
#[repr(align(4096))]
struct AlignedBuffer([u8; DIRECT_LEN]);

pub(super) struct PageWriter {
    file: File,
    /// Whether `O_DIRECT` is set on `file`.
    is_direct: bool,
    /// `None` if direct I/O is disabled, or the file system has refused it.
    buffer: Option<Box<AlignedBuffer>>,
}

impl PageWriter {
    pub(crate) fn new(file: File, tries_direct: bool) -> PageWriter {
        PageWriter {
            file,
            is_direct: false,
            buffer: tries_direct.then(|| Box::new(AlignedBuffer([0; DIRECT_LEN]))),
        }
    }

    pub(crate) fn file(&self) -> &File {
        &self.file
    }

    pub(crate) fn switch_to(&mut self, file: File) {
        self.file = file;
        self.is_direct = false;
    }

    pub(crate) fn write(
        &mut self,
        disk: &dyn Disk,
        path: &Path,
        pages: &[u8],
        offset: u32,
    ) -> io::Result<()> {
        debug_assert!(offset.is_multiple_of(PAGE) && pages.len().is_multiple_of(PAGE as usize));

        if pages.len() <= DIRECT_LEN
            && let Some(mut buffer) = self.buffer.take()
        {
            let aligned = &mut buffer.0[..pages.len()];
            aligned.copy_from_slice(pages);
            let result = self
                .set_direct(true)
                .and_then(|()| disk.write_at(&self.file, path, aligned, offset.into()));

            match result {
                Err(error) if is_refusal(&error) => {
                    tracing::info!(%error, "direct I/O is unavailable; using the page cache");
                }
                result => {
                    self.buffer = Some(buffer);
                    return result;
                }
            }
        }

        self.set_direct(false)?;
        disk.write_at(&self.file, path, pages, offset.into())
    }

    fn set_direct(&mut self, is_direct: bool) -> io::Result<()> {
        if self.is_direct != is_direct {
            let mut flags = OFlags::empty();
            flags.set(OFlags::DIRECT, is_direct);
            rustix::fs::fcntl_setfl(&self.file, flags)?;
            self.is_direct = is_direct;
        }
        Ok(())
    }
}

/// Whether the file system has no direct I/O, or needs a larger alignment. Unlike a failure of the
/// disk, this allows another attempt.
fn is_refusal(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported
    )
}
