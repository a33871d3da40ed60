//! Listpacks: consecutive string or integer entries, each followed by its length for reading
//! backwards.
//!
//! A six-byte header holds the total length and the entry count (or 65535); 0xff marks the end.
//!
//! Invariant: an iterator yields only whole entries from within the blob, or an error.

use super::{Dialect, Error};
use crate::types::View;
use crate::types::view::parse_int;

const HEADER_LEN: usize = 6;
const END: u8 = 0xff;
/// The entry count in the header of a listpack that has too many entries to count in 16 bits.
const UNKNOWN_COUNT: u16 = u16::MAX;
const INVALID_LISTPACK: Error = Error::Corrupt("invalid listpack");

/// An iterator that validates the entries of a listpack as it reads them.
pub(crate) struct Entries<'a> {
    rest: &'a [u8],
    remaining: Option<u64>,
}

/// Checks a listpack's header and terminator, and returns an iterator over its entries.
pub(crate) fn entries(blob: &[u8]) -> Result<Entries<'_>, Error> {
    let (&[a, b, c, d, e, f], rest) = blob
        .split_first_chunk::<HEADER_LEN>()
        .ok_or(INVALID_LISTPACK)?;
    if u32::from_le_bytes([a, b, c, d]) as usize != blob.len() || rest.last() != Some(&END) {
        return Err(INVALID_LISTPACK);
    }
    let count = u16::from_le_bytes([e, f]);
    Ok(Entries {
        rest,
        remaining: (count != UNKNOWN_COUNT).then_some(count.into()),
    })
}

/// Decodes a signed little-endian integer of one to eight bytes.
pub(super) fn le_int(bytes: &[u8]) -> i64 {
    let unused = 64 - 8 * bytes.len() as u32;
    let raw = bytes.iter().rev().fold(0i64, |n, &b| n << 8 | i64::from(b));
    raw << unused >> unused
}

impl<'a> Entries<'a> {
    fn read(&mut self) -> Result<View<'a>, Error> {
        let take = |from: usize, len: usize| {
            let to = from.checked_add(len).ok_or(INVALID_LISTPACK)?;
            self.rest.get(from..to).ok_or(INVALID_LISTPACK)
        };
        let &[first, ..] = take(0, 1)? else {
            return Err(INVALID_LISTPACK);
        };

        let low = |bits: u32| usize::from(first) & ((1 << bits) - 1);
        let (value, size) = match first {
            0..0x80 => (View::int(first.into()), 1),
            0x80..0xc0 => (View::Bytes(take(1, low(6))?), 1 + low(6)),
            0xc0..0xe0 => {
                let raw = (low(5) << 8) as i64 | i64::from(take(1, 1)?[0]);
                (View::int(raw << 51 >> 51), 2)
            }
            0xe0..0xf0 => {
                let len = low(4) << 8 | usize::from(take(1, 1)?[0]);
                (View::Bytes(take(2, len)?), 2 + len)
            }
            0xf0 => {
                let len = le_int(take(1, 4)?) as u32 as usize;
                (View::Bytes(take(5, len)?), 5 + len)
            }
            0xf1 => (View::int(le_int(take(1, 2)?)), 3),
            0xf2 => (View::int(le_int(take(1, 3)?)), 4),
            0xf3 => (View::int(le_int(take(1, 4)?)), 5),
            0xf4 => (View::int(le_int(take(1, 8)?)), 9),
            _ => return Err(INVALID_LISTPACK),
        };

        // Check the back length, the copy of the entry's size that follows it. For a few sizes,
        // older servers pad it with a leading zero byte.
        let is_padded = is_ambiguous(size) && take(size, 1)? == [0];
        let mut back = [0; 5];
        let len = back_len(size) + usize::from(is_padded);
        put_back_len(&mut back[..len], size);
        if take(size, len)? != &back[..len] {
            return Err(INVALID_LISTPACK);
        }

        self.rest = &self.rest[size + len..];
        Ok(value)
    }
}

impl<'a> Iterator for Entries<'a> {
    type Item = Result<View<'a>, Error>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.rest == [END] {
            let complete = self.remaining.is_none_or(|left| left == 0);
            self.rest = &[];
            return (!complete).then_some(Err(INVALID_LISTPACK));
        }
        if self.rest.is_empty() {
            return None;
        }

        let read = match &mut self.remaining {
            Some(0) => Err(INVALID_LISTPACK),
            remaining => {
                if let Some(left) = remaining {
                    *left -= 1;
                }
                self.read()
            }
        };
        if read.is_err() {
            self.rest = &[];
        }
        Some(read)
    }
}

/// Returns the width in bytes of the *back length* of an entry of `size` bytes. The back length
/// repeats the entry's size after the entry, so that a listpack can be read backwards.
fn back_len(size: usize) -> usize {
    match size {
        0..=127 => 1,
        128..=16_383 => 2,
        16_384..=2_097_151 => 3,
        2_097_152..=268_435_455 => 4,
        _ => 5,
    }
}

/// Whether servers disagree on how to encode the trailing length field of an entry of `size` bytes.
/// Redis before 8.8 and Valkey before 9.1 pad the field with one extra byte. Later releases do not,
/// and each group crashes on the other's form.
fn is_ambiguous(size: usize) -> bool {
    matches!(size, 16_383 | 2_097_151 | 268_435_455)
}

/// Whether a listpack that contains this element can be read by every Redis and Valkey version.
pub(super) fn is_portable(element: &[u8]) -> bool {
    // A string of 4,096 bytes or more has a five-byte prefix.
    !is_ambiguous(element.len() + 5)
}

/// Writes a back length: seven bits per byte, most significant first. All bytes but the first have
/// their high bit set.
fn put_back_len(out: &mut [u8], mut size: usize) {
    for byte in out[1..].iter_mut().rev() {
        *byte = (size & 0x7f) as u8 | 0x80;
        size >>= 7;
    }
    out[0] = size as u8;
}

/// A listpack that is being written.
#[derive(Default)]
pub(crate) struct Builder {
    body: Vec<u8>,
    count: usize,
    dialect: Dialect,
}

impl Builder {
    /// An empty listpack for servers of this dialect.
    pub(crate) fn new(dialect: Dialect) -> Builder {
        Builder {
            dialect,
            ..Builder::default()
        }
    }

    /// Appends an entry. The canonical text of an integer is stored as an integer.
    pub(crate) fn push(&mut self, bytes: &[u8]) {
        match parse_int(bytes) {
            Some(int) => self.push_int(int),
            None => self.push_bytes(bytes),
        }
    }

    /// Appends an integer.
    pub(crate) fn push_int(&mut self, int: i64) {
        let at = self.body.len();
        let bytes = int.to_le_bytes();
        let (tag, len) = match int {
            0..=127 => {
                self.body.push(int as u8);
                return self.finish_entry(at);
            }
            -4096..=4095 => {
                let raw = (int & 0x1fff) as u16 | 0xc000;
                self.body.extend_from_slice(&raw.to_be_bytes());
                return self.finish_entry(at);
            }
            -0x8000..=0x7fff => (0xf1, 2),
            -0x80_0000..=0x7f_ffff => (0xf2, 3),
            -0x8000_0000..=0x7fff_ffff => (0xf3, 4),
            _ => (0xf4, 8),
        };

        self.body.push(tag);
        self.body.extend_from_slice(&bytes[..len]);
        self.finish_entry(at);
    }

    fn push_bytes(&mut self, bytes: &[u8]) {
        let at = self.body.len();
        match bytes.len() {
            len @ 0..64 => self.body.push(0x80 | len as u8),
            len @ 64..4096 => {
                let head = len as u16 | 0xe000;
                self.body.extend_from_slice(&head.to_be_bytes());
            }
            len => {
                self.body.push(0xf0);
                self.body.extend_from_slice(&(len as u32).to_le_bytes());
            }
        }
        self.body.extend_from_slice(bytes);
        self.finish_entry(at);
    }

    fn finish_entry(&mut self, at: usize) {
        let size = self.body.len() - at;
        let pads = matches!(self.dialect, Dialect::Redis72 | Dialect::Redis74);
        let len = back_len(size) + usize::from(pads && is_ambiguous(size));
        let mut back = [0; 5];
        put_back_len(&mut back[..len], size);
        self.body.extend_from_slice(&back[..len]);
        self.count += 1;
    }

    /// Appends all entries of `other`.
    pub(crate) fn append(&mut self, other: Builder) {
        self.body.extend_from_slice(&other.body);
        self.count += other.count;
    }

    /// The current size in bytes, including the header and the terminator.
    pub(crate) fn size(&self) -> usize {
        HEADER_LEN + self.body.len() + 1
    }

    /// The number of entries so far.
    pub(crate) fn count(&self) -> usize {
        self.count
    }

    /// Returns the encoded listpack.
    pub(crate) fn finish(self) -> Vec<u8> {
        let mut blob = Vec::with_capacity(self.size());
        blob.extend_from_slice(&(self.size() as u32).to_le_bytes());
        let count = u16::try_from(self.count).unwrap_or(UNKNOWN_COUNT);
        blob.extend_from_slice(&count.to_le_bytes());
        blob.extend_from_slice(&self.body);
        blob.push(END);
        blob
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_round_trip() {
        let ints = [
            0,
            1,
            127,
            128,
            -1,
            4095,
            -4096,
            4096,
            -4097,
            32767,
            -32768,
            32768,
            8_388_607,
            -8_388_608,
            8_388_608,
            i64::from(i32::MAX),
            i64::from(i32::MIN),
            1 << 31,
            i64::MAX,
            i64::MIN,
        ];
        let texts = [
            0usize, 1, 63, 64, 120, 127, 4095, 4096, 16_380, 17_000, 2_200_000,
        ];

        let mut builder = Builder::default();
        ints.iter().for_each(|&int| builder.push(&View::int(int)));
        texts.iter().for_each(|&len| builder.push(&vec![b'x'; len]));
        let blob = builder.finish();

        let mut entries = entries(&blob).unwrap();
        for int in ints {
            assert_eq!(*entries.next().unwrap().unwrap(), *View::int(int));
        }
        for len in texts {
            assert_eq!(entries.next().unwrap().unwrap().len(), len);
        }
        assert!(entries.next().is_none());
    }

    #[test]
    fn both_forms_of_an_ambiguous_length_are_written_and_read() {
        // Each case is a dialect, an element's length, and the back length that Redis 7.4.7 or
        // Valkey 9.1.0 writes after that element.
        for (dialect, len, back) in [
            (Dialect::Redis74, 16_378, &[0, 0xff, 0xff][..]),
            (Dialect::Valkey9, 16_378, &[0x7f, 0xff]),
            (Dialect::Redis74, 2_097_146, &[0, 0xff, 0xff, 0xff]),
            (Dialect::Valkey9, 2_097_146, &[0x7f, 0xff, 0xff]),
        ] {
            let mut builder = Builder::new(dialect);
            builder.push(&vec![b'x'; len]);
            builder.push(b"y");
            let blob = builder.finish();
            assert!(blob.ends_with(&[b"x", back, b"\x81y\x02\xff"].concat()));
            let lengths = entries(&blob).unwrap().map(|entry| entry.unwrap().len());
            assert_eq!(lengths.collect::<Vec<_>>(), [len, 1]);
        }
    }
}
