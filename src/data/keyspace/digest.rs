//! The digest: a checksum of the whole data set. It does not depend on the order of the keys, and
//! each mutation updates it incrementally.
//!
//! A key's digest covers its name, type, expiry, and either its string or the sum of its elements'
//! digests. A database's digest is the sum over its keys, and the data set's is a hash over its
//! databases. The hash seed, access clocks and encodings are excluded, so equal data has an equal
//! digest on every node.

use std::ops::Range;

use xxhash_rust::xxh3::{Xxh3Default, xxh3_64, xxh3_64_with_seed, xxh3_128};

use super::strings::{ByteString, PIECE_LEN};
use super::value::{Coll, ElementRows, Entry, FIRST_UNSTORED_GENERATION, STR_ROW_MAX, ValueRef};
use super::{Keyspace, lists, rows, streams};
use crate::types::list::Label;

/// Maximum bytes of input whose parts are copied into one buffer before hashing, which is faster
/// for short input. Longer input is hashed incrementally.
const COPIED_LEN_MAX: usize = 2048;

impl<T> Coll<T> {
    /// Adds a digest to the sum of the elements' digests. It is computed only if the value is stored.
    #[inline]
    pub(crate) fn add_term(&mut self, term: impl FnOnce(&T) -> u64) {
        if self.is_stored() {
            self.sum = self.sum.wrapping_add(term(&self.data));
        }
    }

    /// Reverses [`Self::add_term`].
    #[inline]
    pub(crate) fn remove_term(&mut self, term: impl FnOnce(&T) -> u64) {
        self.add_term(|data| term(data).wrapping_neg());
    }
}

/// Returns the digest of one element of a collection: a hash of its length-prefixed parts, such as
/// a field and its value.
pub(crate) fn element(parts: &[&[u8]]) -> u64 {
    let len: usize = parts.iter().map(|part| 4 + part.len()).sum();
    if len <= 256 {
        return copied_element(parts, &mut [0; 256][..len]);
    }
    if len <= COPIED_LEN_MAX {
        return copied_element(parts, &mut [0; COPIED_LEN_MAX][..len]);
    }

    let mut hasher = Xxh3Default::new();
    for part in parts {
        hasher.update(&(part.len() as u32).to_le_bytes());
        hasher.update(part);
    }
    hasher.digest()
}

fn copied_element(parts: &[&[u8]], buf: &mut [u8]) -> u64 {
    let mut at = 0;
    for part in parts {
        buf[at..at + 4].copy_from_slice(&(part.len() as u32).to_le_bytes());
        buf[at + 4..at + 4 + part.len()].copy_from_slice(part);
        at += 4 + part.len();
    }
    xxh3_64(buf)
}

/// Hashes each 128-byte piece of `bytes`, and returns the sum. `start` is the offset of `bytes` in
/// a long string, and must be a multiple of 128. A piece of only zeros adds nothing, so padding a
/// string with zeros costs no hashing.
pub(crate) fn pieces(start: usize, bytes: &[u8]) -> u64 {
    debug_assert_eq!(start % PIECE_LEN, 0);
    let (whole, rest) = bytes.as_chunks::<PIECE_LEN>();
    let mut last = [0; PIECE_LEN];
    last[..rest.len()].copy_from_slice(rest);

    let mut sum = 0u64;
    for (number, piece) in (start / PIECE_LEN..).zip(whole.iter().chain([&last])) {
        if *piece != [0; PIECE_LEN] {
            // Spread the piece number over all 64 bits. A small seed would change only a few bits
            // of the hash function's key.
            let seed = (number as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15);
            sum = sum.wrapping_add(xxh3_64_with_seed(piece, seed));
        }
    }
    sum
}

/// Returns the part of a long string's digest sum that covers the bytes in `range`. The string is
/// hashed in 128-byte pieces or 16 KiB chunks, and each one that overlaps the range is included.
/// The range may extend past the end of the string.
pub(crate) fn string_range(string: &impl ByteString, range: Range<usize>) -> u64 {
    let bytes = string.bytes();
    if !string.is_digested_by_piece() {
        return chunks(&bytes, range.start, range.end);
    }

    let start = range.start - range.start % PIECE_LEN;
    let end = range.end.next_multiple_of(PIECE_LEN).min(bytes.len());
    pieces(start, bytes.get(start..end).unwrap_or_default())
}

/// The sum of the digests of a long string's chunks that overlap the byte range `from..to`.
fn chunks(bytes: &[u8], from: usize, to: usize) -> u64 {
    let first = from / STR_ROW_MAX;
    let end = to.min(bytes.len()).div_ceil(STR_ROW_MAX);
    (first..end).fold(0u64, |sum, i| {
        let chunk = &bytes[i * STR_ROW_MAX..bytes.len().min((i + 1) * STR_ROW_MAX)];
        sum.wrapping_add(element(&[&(i as u64).to_le_bytes(), chunk]))
    })
}

/// Hashes a key's name and expiry time, followed by the parts that describe its value.
#[inline]
fn hash_key<const N: usize>(name: &[u8], expire_at: u64, value: [&[u8]; N]) -> u128 {
    let head: [&[u8]; 3] = [
        &(name.len() as u32).to_le_bytes(),
        name,
        &expire_at.to_le_bytes(),
    ];
    let parts = || head.iter().chain(&value);
    let len = parts().map(|part| part.len()).sum();

    if len > COPIED_LEN_MAX {
        let mut hasher = Xxh3Default::new();
        parts().for_each(|part| hasher.update(part));
        return hasher.digest128();
    }

    let buffer: &mut [u8] = match len {
        0..=160 => &mut [0; 160],
        161..=512 => &mut [0; 512],
        _ => &mut [0; COPIED_LEN_MAX],
    };
    parts().fold(0, |at, part| {
        buffer[at..at + part.len()].copy_from_slice(part);
        at + part.len()
    });
    xxh3_128(&buffer[..len])
}

/// Digest of a key that holds a string of at most [`STR_ROW_MAX`] bytes.
pub(crate) fn string(key: &[u8], value: &[u8], expire_at: u64) -> u128 {
    const HEAD_LEN: usize = 4 + 8 + 1;
    let len = HEAD_LEN + key.len() + value.len();
    match len {
        0..=160 => short_string(key, value, expire_at, &mut [0; 160][..len]),
        161..=512 => short_string(key, value, expire_at, &mut [0; 512][..len]),
        _ => hash_key(key, expire_at, [&[0], value]),
    }
}

/// Does what [`hash_key`] does for a string, in a `buffer` of zeros that has the input's length.
/// Every SET computes two such digests, and here the fixed-size parts need no calls to copy them.
#[inline]
fn short_string(key: &[u8], value: &[u8], expire_at: u64, buffer: &mut [u8]) -> u128 {
    let (head, rest) = buffer.split_at_mut(4 + key.len());
    head[..4].copy_from_slice(&(key.len() as u32).to_le_bytes());
    head[4..].copy_from_slice(key);
    rest[..8].copy_from_slice(&expire_at.to_le_bytes());
    rest[9..].copy_from_slice(value);
    xxh3_128(buffer)
}

/// Digest of a key whose value is a short byte string with this [`rows::type_number`].
pub(crate) fn byte_string(name: &[u8], type_number: u8, bytes: &[u8], expire_at: u64) -> u128 {
    hash_key(name, expire_at, [&[type_number], bytes])
}

/// Digest of one key.
pub(crate) fn key(entry: &Entry) -> u128 {
    let name = &entry.key;
    let value = entry.value();
    let type_number = [rows::type_number(entry)];
    let bytes = value.byte_string();

    let Some(ElementRows { sum, .. }) = entry.value.element_rows() else {
        let bytes = bytes.as_deref().unwrap_or_default();
        return hash_key(name, entry.expire_at, [&type_number, bytes]);
    };

    let len = bytes.map_or(value.elements(), |bytes| bytes.len()) as u64;
    let stream_header = value.as_stream().map(|stream| {
        let header = stream.header;
        [header.last, header.max_deleted, header.added.into()].map(u128::to_le_bytes)
    });
    let header = stream_header.as_ref().map_or(&[][..], |h| h.as_flattened());

    let parts = [header, &type_number, &sum.to_le_bytes(), &len.to_le_bytes()];
    hash_key(name, entry.expire_at, parts)
}

/// Computes the sum of the digests of a value's element rows from scratch. A byte string is assumed
/// to be long.
pub(crate) fn sum(value: ValueRef<'_>) -> u64 {
    match value {
        ValueRef::Str(string) => string_range(string, 0..string.len()),
        ValueRef::Module(module) => string_range(module, 0..module.as_bytes().len()),
        ValueRef::List(list) => lists::range_sum(list, 0..list.len()),
        ValueRef::Set(set) => set
            .iter()
            .fold(0u64, |sum, m| sum.wrapping_add(element(&[&m]))),
        ValueRef::Hash(hash) => hash.iter_with_expiry().fold(0u64, |sum, (f, v, at)| {
            sum.wrapping_add(element(&[f, v]))
                .wrapping_add(field_expiry(f, at))
        }),
        ValueRef::ZSet(zset) => zset
            .iter()
            .fold(0u64, |sum, (m, s)| sum.wrapping_add(zset_element(m, s))),
        ValueRef::Stream(stream) => streams::sum(stream),
    }
}

/// Digest of a list's element at its position.
fn list_element(position: i64, value: &[u8]) -> u64 {
    element(&[&position.to_le_bytes(), value])
}

/// Returns the digest of a list element and its [`Label`], which is its sort key in the list.
pub(crate) fn labelled(label: Label, value: &[u8]) -> u64 {
    match label as u64 {
        0 => list_element((label >> 64) as i64, value),
        _ => element(&[&label.to_le_bytes(), value]),
    }
}

/// Returns the digest of a list element from its row in the store, or `None` if the row's name is
/// malformed.
pub(crate) fn list_row(name: &[u8], value: &[u8]) -> Option<u64> {
    Some(labelled(rows::read_label(name)?, value))
}

/// Digest of a hash field's expiry time. It is 0 for a field without one, so data from before
/// cluster version 2 keeps its digest.
pub(crate) fn field_expiry(field: &[u8], at: u64) -> u64 {
    match at {
        0 => 0,
        // Hash three parts, so that the input never equals the two parts of a field and its value.
        _ => element(&[b"", field, &at.to_le_bytes()]),
    }
}

/// Digest of a sorted set's member.
pub(crate) fn zset_element(member: &[u8], score: f64) -> u64 {
    element(&[&score.to_bits().to_le_bytes(), member])
}

/// Stops updating the digests of the databases, which must be empty. A node without a log or a
/// store has no copy to compare them with, and must discard the rows.
pub fn stop_maintaining(keyspace: &mut Keyspace) {
    debug_assert!(keyspace.is_empty());
    keyspace.maintains_digest = false;
    keyspace.next_gen = FIRST_UNSTORED_GENERATION + 1;
}

/// Returns a key's part of its database's digest, which is 0 unless that `is_maintained`.
#[inline]
pub(crate) fn term(is_maintained: bool, entry: &Entry) -> u128 {
    if is_maintained { key(entry) } else { 0 }
}

impl Keyspace {
    /// Returns the digest of the whole data set. It combines the cached digests of the databases,
    /// so its cost does not depend on the number of keys.
    pub fn digest(&self) -> u128 {
        self.digest_with(self.system.digest())
    }

    /// Returns the digest that clients see. It excludes internal system table entries such as the
    /// cluster version, so it is 0 for an empty service and does not change with an upgrade.
    pub fn digest_without_version(&self) -> u128 {
        if !self.maintains_digest {
            return self.with_recomputed_digests().digest_without_version();
        }
        self.digest_with(self.system.digest_for_clients())
    }

    fn digest_with(&self, system: u128) -> u128 {
        let mut buf = smallvec::SmallVec::<u8, 320>::new();
        for (i, db) in self.dbs.iter().enumerate() {
            if db.digest != 0 {
                buf.extend_from_slice_copy(&(i as u32).to_le_bytes());
                buf.extend_from_slice_copy(&db.digest.to_le_bytes());
            }
        }
        if system != 0 {
            buf.extend_from_slice_copy(&system.to_le_bytes());
        }
        if buf.is_empty() { 0 } else { xxh3_128(&buf) }
    }

    /// Recomputes the digest from all keys, to check [`Keyspace::digest`].
    pub fn digest_slow(&self) -> u128 {
        self.with_recomputed_digests().digest()
    }

    /// Returns a keyspace without keys whose digests are computed from the keys of this one.
    fn with_recomputed_digests(&self) -> Keyspace {
        let mut copy = Keyspace::new(self.databases(), self.seed);
        for (db, totals) in (0..).zip(&mut copy.dbs) {
            totals.digest = self.keys(db).fold(0u128, |sum, stored| {
                let mut entry = stored.to_entry();
                // The digest omits the generation, but only a stored value gets a sum.
                entry.value.set_generation(1);
                entry.value.recompute_sum();
                sum.wrapping_add(key(&entry))
            });
        }
        copy.system = self.system.with_recomputed_digest();
        copy
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_string_of_any_length_is_hashed_like_other_keys() {
        let bytes: Vec<u8> = (1..=255).cycle().take(600).collect();
        for len in 0..bytes.len() {
            let (key, value) = bytes[..len].split_at(len / 3);
            assert_eq!(string(key, value, 77), hash_key(key, 77, [&[0], value]));
        }
    }
}
