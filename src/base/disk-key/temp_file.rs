//! A temporary file that is encrypted with a key that exists only in memory.
//!
//! Invariant: the file is only appended to, because overwriting would use a key stream twice.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;

use crate::DataKey;
use crate::file::{Cipher, HEADER_LEN};

/// A file that is written once and then read. It has no header, so its offsets are unchanged.
pub struct TempFile {
    file: File,
    cipher: Option<Cipher>,
}

impl TempFile {
    /// Encrypts what is written to the empty `file`.
    pub fn encrypted(file: File) -> TempFile {
        let cipher = Some(Cipher::new(&DataKey::random(), &[0; HEADER_LEN]));
        TempFile { file, cipher }
    }

    /// Reads and writes `file` as it is. It may be a pipe.
    pub fn unencrypted(file: File) -> TempFile {
        TempFile { file, cipher: None }
    }

    /// See [`File::metadata`].
    pub fn metadata(&self) -> io::Result<std::fs::Metadata> {
        self.file.metadata()
    }

    /// See [`FileExt::read_exact_at`].
    pub fn read_exact_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        self.file.read_exact_at(buffer, offset)?;
        if let Some(cipher) = &self.cipher {
            cipher.apply(offset, buffer);
        }
        Ok(())
    }
}

impl Read for &TempFile {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut file = &self.file;
        let Some(cipher) = &self.cipher else {
            return file.read(buffer);
        };

        let offset = file.stream_position()?;
        let len = file.read(buffer)?;
        cipher.apply(offset, &mut buffer[..len]);
        Ok(len)
    }
}

impl Write for &TempFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut file = &self.file;
        match &self.cipher {
            Some(cipher) => cipher.write(file.seek(SeekFrom::End(0))?, bytes, file),
            None => file.write(bytes),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Write for TempFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        (&*self).write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Seek for &TempFile {
    fn seek(&mut self, position: SeekFrom) -> io::Result<u64> {
        (&self.file).seek(position)
    }
}
