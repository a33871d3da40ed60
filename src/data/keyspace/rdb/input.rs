//! Reads RDB primitives: bytes, lengths, strings and doubles.
//!
//! Invariants: the checksum and the byte count cover every byte consumed. A string's buffer grows
//! with the bytes received, not with its declared length. The decompressed size of one value is
//! bounded. If a value's contents are invalid, the rest of the value is skipped using constant
//! memory.

use std::io::Read;

use pontoon_common::limits::BATCH_LEN_MAX;
use pontoon_common::memory::STEP;

use super::crc64::Checksum;
use super::{Error, budget, lzf};
use crate::types::View;

/// Maximum bytes allocated for a declared length before its data has arrived. Data is also skipped
/// in chunks of this size.
const CHUNK_LEN: usize = 64 * 1024;
/// An upper bound on LZF's decompression ratio.
const EXPANSION_MAX: usize = 100;

/// A length prefix: either a plain length, or the marker of an integer or a compressed string.
enum Length {
    Plain(u64),
    Special(u8),
}

/// A reader of RDB primitives from a payload, a file or a connection.
pub struct Input<R> {
    inner: R,
    checksum: Checksum,
    taken: u64,
    /// Number of bytes that decompression may still produce for the current value.
    decompression_budget: usize,
    /// Number of bytes that each compressed input byte adds to `decompression_budget`.
    expansion: usize,
    /// The first error in the contents of the current value. The value is discarded, but reading
    /// continues to its end.
    fault: Option<Error>,
}

impl<R: Read> Input<R> {
    pub fn new(inner: R) -> Self {
        Input {
            inner,
            checksum: Checksum::default(),
            taken: 0,
            decompression_budget: BATCH_LEN_MAX,
            expansion: 0,
            fault: None,
        }
    }

    /// Creates a reader for values that may exceed one batch (`BATCH_LEN_MAX`), as in an import.
    /// Their decompressed size is limited only in proportion to the size of the input.
    pub(super) fn for_large_values(inner: R) -> Self {
        Input {
            expansion: EXPANSION_MAX,
            ..Input::new(inner)
        }
    }

    /// Returns the number of bytes by which a value's decoded size limit grows after `len` bytes of
    /// input. The limit starts at [`BATCH_LEN_MAX`], and grows only for a reader created by
    /// [`Self::for_large_values`].
    pub(super) fn allowance(&self, len: usize) -> usize {
        len * self.expansion
    }

    /// The checksum of all bytes consumed so far.
    pub(crate) fn checksum(&self) -> u64 {
        self.checksum.value()
    }

    /// The number of bytes consumed so far.
    pub fn taken(&self) -> u64 {
        self.taken
    }

    /// Starts a new value: resets the decompression budget and clears the previous value's error.
    pub(crate) fn next_value(&mut self) {
        self.decompression_budget = BATCH_LEN_MAX;
        self.fault = None;
    }

    /// Runs `step`, which processes data that was just read, unless the current value already has
    /// an error. An error from `step` is saved in `fault`, so that the caller can still read to the
    /// end of the value.
    pub(super) fn interpret(&mut self, step: impl FnOnce() -> Result<(), Error>) {
        if self.fault.is_none() {
            self.fault = step().err();
        }
    }

    /// Returns and clears the first error that was found in the current value's contents.
    pub(crate) fn take_fault(&mut self) -> Option<Error> {
        self.fault.take()
    }

    /// Returns the underlying reader, positioned after the last byte that was consumed.
    pub(crate) fn into_inner(self) -> R {
        self.inner
    }

    fn record_consumed(&mut self, bytes: &[u8]) {
        self.checksum.add(bytes);
        self.taken += bytes.len() as u64;
    }

    /// Reads exactly `N` bytes.
    pub fn array<const N: usize>(&mut self) -> Result<[u8; N], Error> {
        let mut bytes = [0; N];
        self.inner.read_exact(&mut bytes)?;
        self.record_consumed(&bytes);
        Ok(bytes)
    }

    pub fn byte(&mut self) -> Result<u8, Error> {
        Ok(self.array::<1>()?[0])
    }

    /// Reads exactly `len` bytes, allocating memory only as they arrive.
    pub fn bytes(&mut self, len: u64) -> Result<Vec<u8>, Error> {
        // The limit is `BATCH_LEN_MAX` because the default string limit would be too low: a stream
        // node can exceed it, and `proto-max-bulk-len` can raise it.
        if len > BATCH_LEN_MAX as u64 {
            self.skip(len)?;
            return Err(Error::TooLarge);
        }

        let mut bytes = vec![0; CHUNK_LEN.min(len as usize)];
        self.inner.read_exact(&mut bytes)?;

        while let rest @ 1.. = len - bytes.len() as u64 {
            // Require memory for a second copy: the buffer may be reallocated as it grows, and the
            // caller copies it into a value.
            budget::require(bytes.len())?;
            let mut step = (&mut self.inner).take(rest.min(STEP as u64));
            if step.read_to_end(&mut bytes)? == 0 {
                return Err(Error::Short);
            }
        }

        self.record_consumed(&bytes);
        Ok(bytes)
    }

    fn skip(&mut self, mut len: u64) -> Result<(), Error> {
        while len > 0 {
            len -= self.bytes(len.min(CHUNK_LEN as u64))?.len() as u64;
        }
        Ok(())
    }

    fn read_length(&mut self) -> Result<Length, Error> {
        let first = self.byte()?;
        let low = u64::from(first & 0x3f);
        Ok(match (first >> 6, first) {
            (0, _) => Length::Plain(low),
            (1, _) => Length::Plain(low << 8 | u64::from(self.byte()?)),
            (_, 0x80) => Length::Plain(u32::from_be_bytes(self.array()?).into()),
            (_, 0x81) => Length::Plain(u64::from_be_bytes(self.array()?)),
            (3, _) => Length::Special(first & 0x3f),
            _ => return Err(Error::Corrupt("invalid length")),
        })
    }

    /// Reads a length or a count.
    pub fn count(&mut self) -> Result<u64, Error> {
        match self.read_length()? {
            Length::Plain(len) => Ok(len),
            Length::Special(_) => Err(Error::Corrupt("expected a length, found a string")),
        }
    }

    /// Reads a string in any encoding: plain, integer or compressed.
    pub fn string(&mut self) -> Result<Vec<u8>, Error> {
        let int = match self.read_length()? {
            Length::Plain(len) => return self.bytes(len),
            Length::Special(0) => i8::from_le_bytes(self.array()?).into(),
            Length::Special(1) => i16::from_le_bytes(self.array()?).into(),
            Length::Special(2) => i32::from_le_bytes(self.array()?).into(),
            Length::Special(3) => return self.read_compressed(),
            Length::Special(_) => return Err(Error::Corrupt("invalid string encoding")),
        };
        Ok(View::int(int).to_vec())
    }

    /// Reads a string that is part of a value. If the value already has an error, skips the string
    /// and returns an empty one. A string over the size limit is skipped too, and becomes the
    /// value's error.
    pub(super) fn element(&mut self) -> Result<Vec<u8>, Error> {
        if self.fault.is_some() {
            return self.skip_string().map(|()| Vec::new());
        }
        match self.string() {
            Err(Error::TooLarge) => {
                self.fault = Some(Error::TooLarge);
                Ok(Vec::new())
            }
            other => other,
        }
    }

    /// Steps over a string without decompressing or keeping it.
    pub(super) fn skip_string(&mut self) -> Result<(), Error> {
        let len = match self.read_length()? {
            Length::Plain(len) => len,
            Length::Special(width @ 0..=2) => 1 << width,
            Length::Special(3) => (self.count()?, self.count()?).0,
            Length::Special(_) => return Err(Error::Corrupt("invalid string encoding")),
        };
        self.skip(len)
    }

    /// Skips `counts` length-encoded numbers.
    pub(super) fn skip_counts(&mut self, counts: usize) -> Result<(), Error> {
        (0..counts).try_for_each(|_| self.count().map(drop))
    }

    fn read_compressed(&mut self) -> Result<Vec<u8>, Error> {
        let packed_len = self.count()?;
        let len = self.count()?;
        let packed = self.bytes(packed_len)?;
        let len = usize::try_from(len).unwrap_or(usize::MAX);

        self.decompression_budget += self.allowance(packed.len());
        if len > self.decompression_budget.min(BATCH_LEN_MAX) {
            return Err(Error::TooLarge);
        }
        self.decompression_budget -= len;

        // Memory is needed for the string and for its copy in the value.
        budget::require(2 * len.min(packed.len() * EXPANSION_MAX))?;
        lzf::decompress(&packed, len)
    }

    /// Reads a little-endian binary double.
    pub(crate) fn double(&mut self) -> Result<f64, Error> {
        Ok(f64::from_le_bytes(self.array()?))
    }

    /// Reads a double as length-prefixed text, which sorted sets used before RDB version 8.
    pub(crate) fn double_text(&mut self) -> Result<f64, Error> {
        match self.byte()? {
            253 => Ok(f64::NAN),
            254 => Ok(f64::INFINITY),
            255 => Ok(f64::NEG_INFINITY),
            len => {
                let text = self.bytes(len.into())?;
                let text = std::str::from_utf8(&text).ok();
                text.and_then(|t| t.parse().ok())
                    .ok_or(Error::Corrupt("invalid score"))
            }
        }
    }

    /// Reads a little-endian 64-bit number.
    pub(crate) fn u64(&mut self) -> Result<u64, Error> {
        Ok(u64::from_le_bytes(self.array()?))
    }
}
