//! RocksDB's encodings of numbers, strings and keys.
//!
//! Invariant: buffers grow only as bytes are actually read, so a corrupt length field cannot cause
//! a huge allocation.

use std::io::{self, Read};

/// RocksDB's type codes for the kinds of SST entry that the store writes.
pub(super) const DELETE: u8 = 0;
pub(super) const PUT: u8 = 1;
pub(super) const DELETE_RANGE: u8 = 15;

pub(super) fn corrupt(what: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what.into())
}

pub(super) fn array<const N: usize>(input: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    input.read_exact(&mut bytes)?;
    Ok(bytes)
}

pub(super) fn fixed32(input: &mut impl Read) -> io::Result<u32> {
    array(input).map(u32::from_le_bytes)
}

pub(super) fn varint(input: &mut impl Read) -> io::Result<u64> {
    let mut number = 0;
    for shift in (0..64).step_by(7) {
        let [byte] = array(input)?;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Ok(number);
        }
    }
    Err(corrupt("a number is too long"))
}

pub(super) fn bytes(input: &mut impl Read, len: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if input.take(len).read_to_end(&mut bytes)? as u64 != len {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(bytes)
}

pub(super) fn slice<'a>(input: &mut &'a [u8], len: u64) -> io::Result<&'a [u8]> {
    let taken = input.split_off(..len as usize);
    taken.ok_or_else(|| corrupt("a record is truncated"))
}

/// Reads a length-prefixed string.
pub(super) fn string<'a>(input: &mut &'a [u8]) -> io::Result<&'a [u8]> {
    let len = varint(input)?;
    slice(input, len)
}

/// RocksDB's internal key: a row's key, followed by the entry's sequence number and type.
pub(super) struct InternalKey<'a> {
    pub key: &'a [u8],
    pub sequence: u64,
    pub kind: u8,
}

impl<'a> InternalKey<'a> {
    pub(super) const SUFFIX_LEN: usize = 8;

    pub(super) fn parse(bytes: &'a [u8]) -> io::Result<InternalKey<'a>> {
        let parts = bytes.split_last_chunk();
        let (key, suffix) = parts.ok_or_else(|| corrupt("a key is too short"))?;
        Ok(InternalKey {
            key,
            sequence: u64::from_le_bytes(*suffix) >> 8,
            kind: suffix[0],
        })
    }
}
