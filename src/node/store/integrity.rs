//! Verifies a checkpoint of a running store, for a backup or a scrub.
//!
//! Invariant: a checkpoint shares its files with the store, so its corruption is the store's.

use std::io::{self, Read};
use std::ops::Range;
use std::path::{Path, PathBuf};

use pontoon_disk_key::file::{Reader, content_len};

use crate::{Backend, Error, Position, Store, sst};

/// The bytes that are read from a file at a time.
const READ_LEN: u64 = 128 << 10;

/// Verifies every block of the checkpoint in `dir`, which was created at `position`. Blocks.
///
/// # Errors
/// Returns [`Error::Damage`] if the checkpoint is corrupt, and [`Error::Io`] if it cannot be read.
pub fn verify(backend: &dyn Backend, dir: &Path, position: &Position) -> Result<(), Error> {
    // RocksDB may take a corrupt record in its manifest for the end, and open an earlier state.
    let found = backend.verify(dir)?.index;
    if found != position.index {
        let what = format!("it ends at log index {found} instead of {}", position.index);
        return Err(Error::damage(dir, what));
    }

    // Reading the rows does not touch the filters of a tiered store.
    match sst::corrupt_metadata(&Directory(dir)) {
        Some(what) => Err(Error::damage(dir, what)),
        None => Ok(()),
    }
}

/// The files of a checkpoint in the file system.
pub(crate) struct Directory<'a>(pub &'a Path);

impl sst::Files for Directory<'_> {
    fn size(&self, name: &str) -> Option<u64> {
        let path = self.0.join(name);
        content_len(&path, path.metadata().ok()?.len()).ok()
    }

    fn read(&self, name: &str, range: Range<u64>) -> Box<dyn Read + '_> {
        let reader = FileReader {
            path: self.0.join(name),
            offset: range.start,
        };
        let len = range.end - range.start;
        let capacity = len.min(READ_LEN) as usize;
        Box::new(io::BufReader::with_capacity(capacity, reader.take(len)))
    }
}

/// Opens its file for each read, because [`sst::Files::read`] cannot return an error.
struct FileReader {
    path: PathBuf,
    offset: u64,
}

impl Read for FileReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = Reader::open(&self.path)?.read_at(buffer, self.offset)?;
        self.offset += len as u64;
        Ok(len)
    }
}

impl Store {
    /// Passes corruption to the store's fatal hook, so that the node stops. Ignores any other
    /// error.
    pub fn report_corruption(&self, error: &Error) {
        if error.is_damage() {
            (self.shared.fatal)(error);
        }
    }
}
