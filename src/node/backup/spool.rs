//! A temporary file for decrypted data, which can be read at any offset.
//!
//! Data is appended in pages. Each page is compressed if that makes it smaller, and then encrypted
//! with a random key that exists only in the [`Spool`]'s memory.
//!
//! Invariants: no plaintext reaches the file. The file is unlinked, so it disappears when the
//! process exits. Memory use is 16 bytes of offsets per page, plus one decrypted page per reader.

use std::cell::RefCell;
use std::fs::File;
use std::io::{self, BufRead, Read, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use zstd::bulk::{Compressor, Decompressor};

use pontoon_common::bulk_writer::BulkWriter;
use pontoon_keyspace::owners::Spill;

use super::cipher::{Cipher, TAG_LEN};
use super::scratch::{MEMORY, check_room};

const PAGE_LEN: usize = 64 << 10;
/// After a page that did not shrink, this many are stored without trying to compress them.
const UNTRIED_PAGES: u32 = 15;

/// The offsets at which a page starts: in the plain data, and in the encrypted file.
#[derive(Clone, Copy, Default)]
struct Offsets {
    plain: u64,
    stored: u64,
}

pub struct Spool {
    dir: PathBuf,
    file: File,
    writer: BulkWriter,
    cipher: Cipher,
    compressor: Compressor<'static>,
    untried_pages: u32,
    decompressor: RefCell<Decompressor<'static>>,
    /// The start of each page, followed by the end of the last.
    pages: Vec<Offsets>,
}

/// Returns the first writable directory of `$TMPDIR`, `/var/tmp` and `/tmp` (which is often in
/// memory). Falls back on `/dev/shm`, which may be all that a container with a read-only root has.
pub fn default_dir() -> PathBuf {
    let chosen = std::env::var_os("TMPDIR").map(PathBuf::from);
    let mut dirs = chosen.into_iter().chain(["/var/tmp".into(), "/tmp".into()]);
    let writable = dirs.find(|dir| tempfile::tempfile_in(dir).is_ok());
    writable.unwrap_or_else(|| MEMORY.into())
}

/// The page number is a safe nonce: the key is used for one file, and no page is written twice.
fn nonce(page: usize) -> [u8; 12] {
    let mut nonce = [0; 12];
    nonce[..8].copy_from_slice(&(page as u64).to_le_bytes());
    nonce
}

impl Spool {
    /// Creates a spool in `dir`, if that has room for `expected_len` bytes.
    pub fn create(dir: &Path, expected_len: u64) -> io::Result<Spool> {
        std::fs::create_dir_all(dir)?;
        check_room(dir, expected_len)?;

        let file = tempfile::tempfile_in(dir)?;
        Ok(Spool {
            dir: dir.to_path_buf(),
            writer: BulkWriter::new(file.try_clone()?),
            file,
            cipher: Cipher::new(&rand::random()),
            compressor: Compressor::new(1)?,
            untried_pages: 0,
            decompressor: RefCell::new(Decompressor::new()?),
            pages: vec![Offsets::default()],
        })
    }

    fn end(&self) -> Offsets {
        self.pages[self.pages.len() - 1]
    }

    /// Appends all of `input`, and returns the range of offsets that it occupies.
    pub fn copy_from(&mut self, mut input: impl Read) -> io::Result<Range<u64>> {
        let start = self.end().plain;
        let mut page = Vec::with_capacity(PAGE_LEN + TAG_LEN);
        while (&mut input).take(PAGE_LEN as u64).read_to_end(&mut page)? > 0 {
            self.write_page(&mut page).map_err(|error| {
                let text = format!("cannot write to {}: {error}", self.dir.display());
                io::Error::new(error.kind(), text)
            })?;
            page.clear();
        }
        Ok(start..self.end().plain)
    }

    /// Appends a page, and overwrites `page`.
    fn write_page(&mut self, page: &mut Vec<u8>) -> io::Result<()> {
        let plain_len = page.len() as u64;
        self.compress(page)?;
        self.cipher.seal(nonce(self.pages.len() - 1), &[], page)?;

        let start = self.end();
        self.pages.push(Offsets {
            plain: start.plain + plain_len,
            stored: start.stored + page.len() as u64,
        });
        self.writer.write_all(page)
    }

    /// Compresses a page or leaves it as it is. A reader can tell which by its length.
    fn compress(&mut self, page: &mut Vec<u8>) -> io::Result<()> {
        if self.untried_pages > 0 {
            self.untried_pages -= 1;
            return Ok(());
        }

        let packed = self.compressor.compress(page)?;
        if packed.len() < page.len() - page.len() / 8 {
            page.clone_from(&packed);
        } else {
            self.untried_pages = UNTRIED_PAGES;
        }
        Ok(())
    }

    /// Reads and decrypts the page that contains `offset`, and returns a cursor at that offset.
    fn read_page(&self, offset: u64) -> io::Result<io::Cursor<Vec<u8>>> {
        let number = self.pages.partition_point(|page| page.plain <= offset) - 1;
        let Some(&[start, end]) = self.pages.get(number..number + 2) else {
            return Err(io::ErrorKind::UnexpectedEof.into());
        };
        let mut sealed = vec![0; (end.stored - start.stored) as usize];
        self.file.read_exact_at(&mut sealed, start.stored)?;

        let Some(packed) = self.cipher.open(nonce(number), &[], &mut sealed) else {
            return Err(io::Error::other(format!(
                "a temporary file in {} is corrupt; check that disk",
                self.dir.display()
            )));
        };
        let plain = if packed.len() as u64 == end.plain - start.plain {
            sealed.truncate(sealed.len() - TAG_LEN);
            sealed
        } else {
            self.decompressor
                .borrow_mut()
                .decompress(packed, PAGE_LEN)?
        };

        let mut page = io::Cursor::new(plain);
        page.set_position(offset - start.plain);
        Ok(page)
    }

    pub fn reader(&self, range: Range<u64>) -> impl BufRead + '_ {
        let reader = Reader {
            spool: self,
            offset: range.start,
            page: io::Cursor::default(),
        };
        reader.take(range.end - range.start)
    }
}

impl Spill for Spool {
    fn append(&mut self, run: &[u8]) -> io::Result<()> {
        // Sorting a run frees tens of megabytes. The allocator would keep those of several runs,
        // which more than doubles the memory of a verification.
        let _ = pontoon_common::memory::purge();

        self.copy_from(run).map(drop)
    }

    fn read(&self, range: Range<u64>, _buffer_len: usize) -> Box<dyn BufRead + '_> {
        Box::new(self.reader(range))
    }
}

struct Reader<'a> {
    spool: &'a Spool,
    offset: u64,
    page: io::Cursor<Vec<u8>>,
}

impl BufRead for Reader<'_> {
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.page.fill_buf()?.is_empty() {
            self.page = self.spool.read_page(self.offset)?;
        }
        self.page.fill_buf()
    }

    fn consume(&mut self, len: usize) {
        self.page.consume(len);
        self.offset += len as u64;
    }
}

impl Read for Reader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.fill_buf()?.read(buffer)?;
        self.consume(len);
        Ok(len)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_range_is_read_back_and_the_file_is_encrypted() {
        let dir = tempfile::tempdir().unwrap();
        // Compression alone would leave random bytes as they are. Only the first page shrinks.
        let mut plain: Vec<u8> = (0..3 * PAGE_LEN).map(|_| rand::random()).collect();
        plain[..100].fill(7);
        let mut spool = Spool::create(dir.path(), 0).unwrap();
        assert_eq!(spool.copy_from(&plain[..100]).unwrap(), 0..100);
        spool.copy_from(&plain[100..]).unwrap();

        for range in [0..0, 0..plain.len(), 99..101, 70_000..140_000] {
            let mut read = Vec::new();
            let mut reader = spool.reader(range.start as u64..range.end as u64);
            reader.read_to_end(&mut read).unwrap();
            assert!(read == plain[range]);
        }

        let mut stored = vec![0; spool.end().stored as usize];
        spool.file.read_exact_at(&mut stored, 0).unwrap();
        assert!(!stored.windows(16).any(|part| part == &plain[500..516]));
        assert_eq!(dir.path().read_dir().unwrap().count(), 0);

        spool.file.write_all_at(&[!stored[0]], 0).unwrap();
        assert!(spool.reader(0..1).fill_buf().is_err());
    }
}
