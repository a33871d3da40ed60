//! Encrypts whole files with AES-256-CTR, so that they can be read at any offset.
//!
//! A file starts with a header: [`MAGIC`], the data key's check value and a random salt. Its key is
//! derived from the data key and the whole header, so a file can be linked or renamed, and a corrupt
//! header shows as corrupt content. The counter is the offset in the file, including the header.
//! Outside of encrypted directories, [`Reader`] and [`Writer`] change nothing.
//!
//! Invariant: files are only appended to, because overwriting would use a key stream twice.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;

use aes::Aes256Enc;
use aes::cipher::{InnerIvInit, KeyInit, StreamCipher, StreamCipherSeek};
use ctr::{Ctr64BE, CtrCore};

use crate::keys::derive;
use crate::{DataKey, key_for};

const MAGIC: &[u8; 8] = b"PONTENC1";
pub const HEADER_LEN: usize = 32;
pub type Header = [u8; HEADER_LEN];
/// The most bytes that one write encrypts.
const WRITE_LEN_MAX: usize = 256 * 1024;

/// Returns the header for a new file.
pub fn new_header(key: &DataKey) -> Header {
    let mut header: Header = rand::random();
    header[..8].copy_from_slice(MAGIC);
    header[8..16].copy_from_slice(&key.check_value().to_le_bytes());
    header
}

/// If a file that starts with `bytes` is encrypted, returns its [`DataKey::check_value`].
pub fn check_value_in(bytes: &[u8]) -> Option<u64> {
    let value = bytes.strip_prefix(MAGIC)?.first_chunk()?;
    Some(u64::from_le_bytes(*value))
}

/// The cipher of one file.
pub struct Cipher(Aes256Enc);

impl Cipher {
    pub fn new(key: &DataKey, header: &Header) -> Cipher {
        Cipher(Aes256Enc::new(&derive(&key.0, "file", header).into()))
    }

    fn of_file(key: &DataKey, file: &File) -> io::Result<Cipher> {
        let mut header = [0; HEADER_LEN];
        file.read_exact_at(&mut header, 0)?;
        Ok(Cipher::new(key, &header))
    }

    /// Encrypts or decrypts the `bytes` at `offset` of the file.
    pub fn apply(&self, offset: u64, bytes: &mut [u8]) {
        let core = CtrCore::inner_iv_init(&self.0, &Default::default());
        let mut stream = Ctr64BE::from_core(core);
        stream.seek(offset);
        stream.apply_keystream(bytes);
    }

    /// Encrypts and writes some of `bytes`, as [`Write::write`] does.
    pub(crate) fn write(&self, offset: u64, bytes: &[u8], mut to: impl Write) -> io::Result<usize> {
        let mut encrypted = bytes[..bytes.len().min(WRITE_LEN_MAX)].to_vec();
        self.apply(offset, &mut encrypted);
        to.write(&encrypted)
    }
}

/// The length of the content of the file at `path`, which has `stored_len` bytes on disk.
///
/// # Errors
/// Fails if the file's directory is locked.
pub fn content_len(path: &Path, stored_len: u64) -> io::Result<u64> {
    let header_len = key_for(path)?.map_or(0, |_| HEADER_LEN as u64);
    Ok(stored_len.saturating_sub(header_len))
}

/// Reads the content of a file.
pub struct Reader {
    file: File,
    cipher: Option<Cipher>,
    /// The offset in the content of the next sequential read.
    position: u64,
}

impl Reader {
    /// Opens a file.
    ///
    /// # Errors
    /// Fails if the file cannot be read, or its directory is locked.
    pub fn open(path: &Path) -> io::Result<Reader> {
        let file = File::open(path)?;
        let cipher = match key_for(path)? {
            // An empty file, such as RocksDB's lock file, may have no header.
            Some(key) if file.metadata()?.len() > 0 => Some(Cipher::of_file(&key, &file)?),
            _ => None,
        };
        Ok(Reader {
            file,
            cipher,
            position: 0,
        })
    }

    /// Reads the next `len` bytes, or fewer at the end. Unlike [`Read`], this zeroes no buffer.
    pub fn read_chunk(&mut self, len: u64) -> io::Result<Vec<u8>> {
        let offset = self.position + self.cipher.as_ref().map_or(0, |_| HEADER_LEN as u64);
        self.file.seek(SeekFrom::Start(offset))?;
        let mut chunk = Vec::with_capacity(len as usize);
        (&self.file).take(len).read_to_end(&mut chunk)?;

        if let Some(cipher) = &self.cipher {
            cipher.apply(offset, &mut chunk);
        }
        self.position += chunk.len() as u64;
        Ok(chunk)
    }

    /// Like [`FileExt::read_at`], with an offset in the content.
    pub fn read_at(&self, buffer: &mut [u8], offset: u64) -> io::Result<usize> {
        let Some(cipher) = &self.cipher else {
            return self.file.read_at(buffer, offset);
        };

        let offset = offset.saturating_add(HEADER_LEN as u64);
        let len = self.file.read_at(buffer, offset)?;
        cipher.apply(offset, &mut buffer[..len]);
        Ok(len)
    }
}

impl Read for Reader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let len = self.read_at(buffer, self.position)?;
        self.position += len as u64;
        Ok(len)
    }
}

/// Appends to the content of a file.
pub struct Writer<W> {
    inner: W,
    cipher: Option<Cipher>,
    /// The file's length, if it is encrypted.
    offset: u64,
}

impl<W: Write> Writer<W> {
    /// Continues the open `file` at `path`, through the writer that `wrap` returns. Unless the file
    /// is empty, it must be open for reading and appending.
    ///
    /// # Errors
    /// Fails if the file cannot be accessed, or its directory is locked.
    pub fn new(path: &Path, mut file: File, wrap: impl FnOnce(File) -> W) -> io::Result<Writer<W>> {
        let mut offset = 0;
        let mut cipher = None;
        if let Some(key) = key_for(path)? {
            offset = file.metadata()?.len();
            cipher = Some(if offset == 0 {
                let header = new_header(&key);
                file.write_all(&header)?;
                offset = HEADER_LEN as u64;
                Cipher::new(&key, &header)
            } else {
                Cipher::of_file(&key, &file)?
            });
        }

        Ok(Writer {
            inner: wrap(file),
            cipher,
            offset,
        })
    }

    pub fn get_ref(&self) -> &W {
        &self.inner
    }
}

impl<W: Write> Write for Writer<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let Some(cipher) = &self.cipher else {
            return self.inner.write(bytes);
        };

        let len = cipher.write(self.offset, bytes, &mut self.inner)?;
        self.offset += len as u64;
        Ok(len)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}
