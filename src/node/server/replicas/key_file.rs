//! The temporary file for the keys that a full copy cannot sort in memory.

use std::io::{self, BufRead, BufReader, Read};
use std::ops::Range;

use pontoon_disk_key::file::Reader;
use pontoon_keyspace::owners::Spill;

use super::scratch::Scratch;

pub(crate) struct KeyFile<'a> {
    scratch: &'a Scratch,
    /// `None` until the first sorted run of keys is written.
    file: Option<Reader>,
}

impl KeyFile<'_> {
    pub(crate) fn new(scratch: &Scratch) -> KeyFile<'_> {
        KeyFile {
            scratch,
            file: None,
        }
    }
}

impl Spill for KeyFile<'_> {
    fn append(&mut self, run: &[u8]) -> io::Result<()> {
        let path = self.scratch.append("keys", run)?;
        if self.file.is_none() {
            self.file = Some(Reader::open(&path)?);
        }
        Ok(())
    }

    fn read(&self, range: Range<u64>, buffer_len: usize) -> Box<dyn BufRead + '_> {
        match &self.file {
            Some(file) => Box::new(BufReader::with_capacity(buffer_len, Run { file, range })),
            None => Box::new(io::empty()),
        }
    }
}

/// A reader for the unread part of one sorted run of keys in the file.
struct Run<'a> {
    file: &'a Reader,
    range: Range<u64>,
}

impl Read for Run<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = (self.range.end - self.range.start).min(buffer.len() as u64) as usize;
        let read = self.file.read_at(&mut buffer[..len], self.range.start)?;
        if read == 0 && len > 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.range.start += read as u64;
        Ok(read)
    }
}
