//! One encrypted object of an archive: zstd, then AES-256-GCM in the STREAM construction.
//!
//! Each chunk is authenticated, together with its position and the object's name, before it is
//! decompressed. Only one chunk is held in memory.

use std::io::{self, BufRead, BufReader, Read, Write};

use super::Error;
use super::cipher::{Cipher, TAG_LEN};
use super::key::DataKey;

/// The first bytes of every object.
const MAGIC: &[u8; 8] = b"PTPART1\n";
/// The size of a chunk before encryption.
const CHUNK_LEN: usize = 64 << 10;
/// The zstd compression level. At the default of 3, compressing an incompressible block took 2.5
/// ms, during which clients' writes waited for the CPU.
const LEVEL: i32 = 1;
/// The plain bytes in one zstd frame.
const FRAME_LEN: u64 = 1 << 20;
/// After a frame that has shrunk by less than this part, the next one is longer and not
/// compressed. Random data would otherwise cost a fifth of a backup's CPU time.
const SAVING_MIN_DIVISOR: u64 = 16;
const RAW_FRAME_LEN: u64 = 15 * FRAME_LEN;
/// The start of such a frame (RFC 8878): the magic number, no flags, and a window of 128 KiB.
const RAW_FRAME_HEADER: [u8; 6] = [0x28, 0xb5, 0x2f, 0xfd, 0, 0x38];
/// Its end: an empty block that is marked as the last.
const RAW_FRAME_END: [u8; 3] = [1, 0, 0];

/// Each object has its own key, so the nonce is just the chunk's number and whether it is the last.
fn nonce(count: u32, is_last: bool) -> [u8; 12] {
    let mut nonce = [0; 12];
    nonce[7..11].copy_from_slice(&count.to_be_bytes());
    nonce[11] = is_last.into();
    nonce
}

/// Compresses and encrypts `plain` into `out`. The result decrypts only under the same `name`.
pub fn seal(key: &DataKey, name: &str, plain: impl Read, out: impl Write) -> io::Result<()> {
    seal_buffered(key, name, BufReader::with_capacity(CHUNK_LEN, plain), out)
}

/// Like [`seal`], without copying `plain` to another buffer.
pub(crate) fn seal_buffered(
    key: &DataKey,
    name: &str,
    mut plain: impl BufRead,
    out: impl Write,
) -> io::Result<()> {
    let salt: [u8; 32] = rand::random();
    let mut sealer = Sealer {
        cipher: Cipher::new(&key.derive(&salt)),
        name,
        out,
        chunk: Vec::with_capacity(CHUNK_LEN + TAG_LEN),
        count: 0,
    };

    sealer.out.write_all(MAGIC)?;
    sealer.out.write_all(&salt)?;

    loop {
        let before = sealer.len();
        let plain_len = write_frame(plain.by_ref().take(FRAME_LEN), &mut sealer)?;
        let has_shrunk = sealer.len() - before < plain_len - plain_len / SAVING_MIN_DIVISOR;
        if !has_shrunk && !plain.fill_buf()?.is_empty() {
            write_raw_frame(plain.by_ref().take(RAW_FRAME_LEN), &mut sealer)?;
        }
        if plain.fill_buf()?.is_empty() {
            break;
        }
    }
    sealer.emit(true)?;
    sealer.out.flush()
}

/// Compresses all of `plain` as one frame, and returns its plain length.
fn write_frame(mut plain: impl BufRead, out: impl Write) -> io::Result<u64> {
    let mut zstd = zstd::Encoder::new(out, LEVEL)?;
    let mut len = 0;
    while let buffer @ [_, ..] = plain.fill_buf()? {
        let count = buffer.len();
        zstd.write_all(buffer)?;
        plain.consume(count);
        len += count as u64;
    }
    zstd.finish()?;
    Ok(len)
}

/// Writes all of `plain` as one frame of uncompressed blocks. Even at its fastest level, zstd would
/// copy each byte three times.
fn write_raw_frame(mut plain: impl BufRead, mut out: impl Write) -> io::Result<()> {
    out.write_all(&RAW_FRAME_HEADER)?;
    while let buffer @ [_, ..] = plain.fill_buf()? {
        let len = buffer.len().min(CHUNK_LEN);
        // The three lowest bits of a block's header are zero if it is raw and not the last.
        out.write_all(&(len << 3).to_le_bytes()[..3])?;
        out.write_all(&buffer[..len])?;
        plain.consume(len);
    }
    out.write_all(&RAW_FRAME_END)
}

struct Sealer<'a, W> {
    cipher: Cipher,
    name: &'a str,
    out: W,
    chunk: Vec<u8>,
    count: u32,
}

impl<W: Write> Sealer<'_, W> {
    /// The bytes that have been written to it.
    fn len(&self) -> u64 {
        u64::from(self.count) * CHUNK_LEN as u64 + self.chunk.len() as u64
    }

    fn emit(&mut self, is_last: bool) -> io::Result<()> {
        let nonce = nonce(self.count, is_last);
        self.cipher
            .seal(nonce, self.name.as_bytes(), &mut self.chunk)?;
        self.out.write_all(&self.chunk)?;

        self.chunk.clear();
        self.count = self
            .count
            .checked_add(1)
            .ok_or_else(|| io::Error::other("the backup file is too large"))?;
        Ok(())
    }
}

impl<W: Write> Write for Sealer<'_, W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // A full chunk is held until more data arrives, because the last chunk must be marked as
        // such.
        if self.chunk.len() == CHUNK_LEN {
            self.emit(false)?;
        }
        let taken = bytes.len().min(CHUNK_LEN - self.chunk.len());
        self.chunk.extend_from_slice(&bytes[..taken]);
        Ok(taken)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Decrypts the object `name` into `out`. After an error, the output is authentic but incomplete,
/// and the caller must discard it.
pub fn open(key: &DataKey, name: &str, sealed: impl Read, out: impl Write) -> Result<(), Error> {
    let zstd = zstd::stream::write::Decoder::new(out).map_err(|e| Error::Io(name.into(), e))?;
    decrypt(key, name, sealed, zstd)
}

/// Checks that the object `name` is complete and unchanged, without decompressing it.
pub(crate) fn authenticate(key: &DataKey, name: &str, sealed: impl Read) -> Result<(), Error> {
    decrypt(key, name, sealed, io::sink())
}

fn decrypt(
    key: &DataKey,
    name: &str,
    mut sealed: impl Read,
    mut compressed: impl Write,
) -> Result<(), Error> {
    let failed = |e| Error::Io(name.into(), e);
    let mut head = [0; 40];
    if read_full(&mut sealed, &mut head).map_err(failed)? < head.len() {
        return Err(Error::Truncated(name.into()));
    }
    let (magic, salt) = head.split_first_chunk::<8>().expect("40 bytes");
    let salt: &[u8; 32] = salt.try_into().expect("32 bytes");
    if magic != MAGIC {
        return Err(Error::Tampered(name.into()));
    }

    let mut cipher = Cipher::new(&key.derive(salt));
    let mut chunk = vec![0; CHUNK_LEN + TAG_LEN];
    let mut next = vec![0; CHUNK_LEN + TAG_LEN];
    let mut len = read_full(&mut sealed, &mut chunk).map_err(failed)?;

    for count in 0.. {
        let next_len = read_full(&mut sealed, &mut next).map_err(failed)?;
        let is_last = next_len == 0;
        if count == 0 {
            cipher = previous_cipher(key, salt, name, &chunk[..len]).unwrap_or(cipher);
        }

        let mut copy = if is_last {
            chunk[..len].to_vec()
        } else {
            Vec::new()
        };
        let context = name.as_bytes();
        let Some(plain) = cipher.open(nonce(count, is_last), context, &mut chunk[..len]) else {
            // If the chunk is valid but not marked as the last one, the object was truncated.
            let is_truncated = cipher
                .open(nonce(count, false), context, &mut copy)
                .is_some();
            return Err(if is_truncated || len < TAG_LEN {
                Error::Truncated(name.into())
            } else {
                Error::Tampered(name.into())
            });
        };

        compressed.write_all(plain).map_err(failed)?;
        if is_last {
            return compressed.flush().map_err(failed);
        }
        std::mem::swap(&mut chunk, &mut next);
        len = next_len;
    }
    Ok(())
}

/// Returns the cipher of an object from before a rotation. An object does not name its key, so each
/// is tried on the `first` chunk.
fn previous_cipher(key: &DataKey, salt: &[u8; 32], name: &str, first: &[u8]) -> Option<Cipher> {
    let keys = key.derive_previous(salt);
    keys.iter().map(Cipher::new).find(|cipher| {
        [true, false].into_iter().any(|is_last| {
            let mut chunk = first.to_vec();
            let opened = cipher.open(nonce(0, is_last), name.as_bytes(), &mut chunk);
            opened.is_some()
        })
    })
}

/// Reads until `buffer` is full or the input ends. Returns the number of bytes read.
fn read_full(input: &mut impl Read, buffer: &mut [u8]) -> io::Result<usize> {
    let mut len = 0;
    while len < buffer.len() {
        match input.read(&mut buffer[len..]) {
            Ok(0) => break,
            Ok(n) => len += n,
            Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
            Err(e) => return Err(e),
        }
    }
    Ok(len)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn random_bytes(len: usize) -> Vec<u8> {
        (0..len).map(|_| rand::random()).collect()
    }

    fn sealed(key: &DataKey, name: &str, plain: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        seal(key, name, plain, &mut out).unwrap();
        out
    }

    fn opened(key: &DataKey, name: &str, sealed: &[u8]) -> Result<Vec<u8>, Error> {
        let mut out = Vec::new();
        let result = open(key, name, sealed, &mut out);
        assert_eq!(authenticate(key, name, sealed).is_ok(), result.is_ok());
        result.map(|()| out)
    }

    #[test]
    fn any_length_round_trips() {
        let key = DataKey::fresh();
        for len in [0, 1, CHUNK_LEN - 1, CHUNK_LEN, CHUNK_LEN + 1, 5 * CHUNK_LEN] {
            let plain = random_bytes(len);
            assert_eq!(
                opened(&key, "p", &sealed(&key, "p", &plain)).unwrap(),
                plain
            );
        }
    }

    #[test]
    fn a_rotated_key_opens_earlier_objects_and_not_the_reverse() {
        let old = DataKey::fresh();
        let new = old.clone().rotated().rotated();
        assert_eq!(old.archive_id(), new.archive_id());

        for plain in [random_bytes(1), random_bytes(3 * CHUNK_LEN)] {
            assert!(opened(&new, "p", &sealed(&old, "p", &plain)).unwrap() == plain);
            let later = sealed(&new, "p", &plain);
            assert!(opened(&new, "p", &later).unwrap() == plain);
            assert!(matches!(opened(&old, "p", &later), Err(Error::Tampered(_))));
        }
    }

    #[test]
    fn an_object_can_end_with_a_raw_frame() {
        let key = DataKey::fresh();
        let bytes = random_bytes(FRAME_LEN as usize).repeat(2);
        for raw_len in [1, CHUNK_LEN, 5 * CHUNK_LEN + 7] {
            let plain = &bytes[..FRAME_LEN as usize + raw_len];
            assert!(opened(&key, "p", &sealed(&key, "p", plain)).unwrap() == plain);
        }
    }

    #[test]
    fn compression_resumes_after_random_data() {
        let key = DataKey::fresh();
        let mut plain = random_bytes(FRAME_LEN as usize).repeat(16);
        let digits = random_bytes(2 * FRAME_LEN as usize);
        plain.extend(digits.iter().map(|byte| b'0' + byte % 10));

        let whole = sealed(&key, "p", &plain);
        assert!(whole.len() < plain.len() - FRAME_LEN as usize);
        assert!(opened(&key, "p", &whole).unwrap() == plain);
    }

    #[test]
    fn a_changed_truncated_or_foreign_object_is_refused() {
        let key = DataKey::fresh();
        let whole = sealed(&key, "p", &random_bytes(3 * CHUNK_LEN));
        for at in [0, 20, 40, 50_000, whole.len() - 1] {
            let mut changed = whole.clone();
            changed[at] ^= 1;
            assert!(
                matches!(opened(&key, "p", &changed), Err(Error::Tampered(_))),
                "{at}"
            );
        }

        let chunk = CHUNK_LEN + TAG_LEN;
        for len in [0, 39, 40, 40 + chunk, 40 + 2 * chunk] {
            assert!(
                matches!(opened(&key, "p", &whole[..len]), Err(Error::Truncated(_))),
                "{len}"
            );
        }
        assert!(opened(&key, "p", &whole[..whole.len() - 1]).is_err());

        assert!(matches!(opened(&key, "q", &whole), Err(Error::Tampered(_))));
        assert!(matches!(
            opened(&DataKey::fresh(), "p", &whole),
            Err(Error::Tampered(_))
        ));

        // Swap two chunks.
        let mut exchanged = whole[..40].to_vec();
        exchanged.extend_from_slice(&whole[40 + chunk..40 + 2 * chunk]);
        exchanged.extend_from_slice(&whole[40..40 + chunk]);
        exchanged.extend_from_slice(&whole[40 + 2 * chunk..]);
        assert!(matches!(
            opened(&key, "p", &exchanged),
            Err(Error::Tampered(_))
        ));
    }
}
