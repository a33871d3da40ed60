//! A record: a small key and its value, packed into one byte string.
//!
//! A record consists of the eviction policy's access word (4 bytes), the value's [`Kind`] (1 byte,
//! with 249 values unused), the lengths of the key and the payload (LEB128), the key and the
//! payload. The expiry time is stored separately, by the slab that holds the record.
//!
//! A string's payload is its bytes. A collection's payload is its generation (its ID in the store),
//! the sum of its elements' digests (omitted if it is quick to recompute), and its *image*: the
//! elements as serialized by the type's `write_record`. A cold key's payload describes a value that
//! is only in the store; see `tiering`.
//!
//! Invariants: unpacking returns an entry with the same content, encoding and digest. Records
//! exist only in memory, so the format has no version and reads do not validate it.

use crate::compact::slab;
use crate::compact::times::Times;
use crate::tiering::Summary;
use crate::types::{Hash, INLINE_MAX, List, Set, Small, Str, ZSet, alloc_size, packed};
use crate::value::{Coll, Entry, FIRST_UNSTORED_GENERATION, TABLE_SLOT_BYTES, Value};

/// Maximum length of a packed record, in bytes. Most commands unpack the record into a copy first,
/// so this limit bounds their cost.
pub(crate) const RECORD_LEN_MAX: usize = 8192;
/// Maximum bytes of a collection, or of a string modified in place, that is packed as a record. The
/// limit is low because each modification copies the value twice, to unpack and repack it.
const EDITED_LEN_MAX: usize = 512;
/// The record of a collection with up to this many elements omits the sum of their digests, which
/// is recomputed on unpacking.
const RESUMMED_ELEMENTS_MAX: usize = 4;
/// The first byte of the payload of a collection that is not stored. It would mean generation 0,
/// which does not exist. The generation follows, without its high bit.
const UNSTORED: u8 = 0;

pub(crate) const ACCESS_LEN: usize = 4;
const FIXED_LEN: usize = ACCESS_LEN + 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    String,
    /// A string that was changed in place, which OBJECT ENCODING reports as "raw".
    EditedString,
    List,
    Set,
    Hash,
    ZSet,
    /// A cold key. Code outside `compact` sees it as [`crate::KeyRef::Cold`], not as a record.
    Cold,
}

const KINDS: [Kind; 7] = [
    Kind::String,
    Kind::EditedString,
    Kind::List,
    Kind::Set,
    Kind::Hash,
    Kind::ZSet,
    Kind::Cold,
];

/// The parts of a record, borrowed from a slab or from the caller that is about to store it.
#[derive(Clone, Copy, Debug)]
pub struct Record<'a> {
    pub kind: Kind,
    pub key: &'a [u8],
    pub payload: &'a [u8],
    pub access: u32,
    pub expire_at: u64,
}

impl<'a> Record<'a> {
    /// Builds the record of a string written by SET. Returns `None` if the record would be too
    /// long, or would use more memory than an [`Entry`].
    #[inline]
    pub(crate) fn from_string(
        key: &'a [u8],
        value: &'a [u8],
        expire_at: u64,
        access: u32,
    ) -> Option<Self> {
        let record = Record {
            kind: Kind::String,
            key,
            payload: value,
            access,
            expire_at,
        };
        record.saves_memory().then_some(record)
    }

    /// Returns the bytes that a short string written by SET takes, as a record or as an [`Entry`].
    pub(crate) fn string_bytes(key: &[u8], value: &[u8], expire_at: u64) -> u64 {
        let record = Record {
            kind: Kind::String,
            key,
            payload: value,
            access: 0,
            expire_at,
        };
        let stored = if record.saves_memory() {
            slab::slot_len(record.encoded_len())
        } else {
            record.classic_bytes() - TABLE_SLOT_BYTES
        };
        (stored + usize::from(expire_at != 0) * Times::BYTES_PER_KEY) as u64
    }

    /// Packs an entry into a record whose payload is written to `buffer`. Returns `None` if the
    /// value cannot be packed, or if packing would save no memory.
    pub(crate) fn pack(entry: &'a Entry, buffer: &'a mut Vec<u8>) -> Option<Self> {
        buffer.clear();
        let elements = entry.value.view().elements();
        let kind = match &entry.value {
            Value::Str(string) => pack_string(string, buffer),
            Value::List(c) => pack(c, elements, List::write_record, buffer).then_some(Kind::List),
            Value::Set(c) => pack(c, elements, Set::write_record, buffer).then_some(Kind::Set),
            Value::Hash(c) => pack(c, elements, Hash::write_record, buffer).then_some(Kind::Hash),
            Value::ZSet(c) => pack(c, elements, ZSet::write_record, buffer).then_some(Kind::ZSet),
            Value::Long(_) | Value::Module(_) | Value::LongModule(_) | Value::Stream(_) => None,
        }?;

        let record = Record {
            kind,
            key: &entry.key,
            payload: buffer,
            access: entry.access,
            expire_at: entry.expire_at,
        };
        record.saves_memory().then_some(record)
    }

    pub(crate) fn unpack(&self) -> Entry {
        let payload = self.payload;
        let mut value = match self.kind {
            Kind::String => Value::Str(Str::new(payload)),
            Kind::EditedString => Value::Str(Str::buffer(payload.to_vec())),
            Kind::List => Value::List(unpack(payload, List::from_record)),
            Kind::Set => Value::Set(unpack(payload, Set::from_record)),
            Kind::Hash => Value::Hash(unpack(payload, Hash::from_record)),
            Kind::ZSet => Value::ZSet(unpack(payload, ZSet::from_record)),
            Kind::Cold => unreachable!("a cold key is read from the store"),
        };
        if value.view().elements() <= RESUMMED_ELEMENTS_MAX {
            value.recompute_sum();
        }

        Entry {
            key: Small::new(self.key),
            value,
            expire_at: self.expire_at,
            access: self.access,
        }
    }

    /// Reads the record at the start of `bytes`.
    #[inline(always)]
    pub(crate) fn read(bytes: &'a [u8], expire_at: u64) -> Self {
        let (key_len, at) = read_len(bytes, FIXED_LEN);
        let (payload_len, at) = read_len(bytes, at);
        let (key, rest) = bytes[at..].split_at(key_len);

        Record {
            kind: KINDS[usize::from(bytes[ACCESS_LEN])],
            key,
            payload: &rest[..payload_len],
            access: read_access(bytes),
            expire_at,
        }
    }

    /// Writes the record at the start of `out`.
    #[inline]
    pub(crate) fn write(&self, out: &mut [u8]) {
        debug_assert!(self.encoded_len() <= RECORD_LEN_MAX);
        write_access(out, self.access);
        out[ACCESS_LEN] = self.kind as u8;
        let at = write_len(out, FIXED_LEN, self.key.len());
        let at = write_len(out, at, self.payload.len());

        let (key, rest) = out[at..].split_at_mut(self.key.len());
        key.copy_from_slice(self.key);
        rest[..self.payload.len()].copy_from_slice(self.payload);
    }

    pub(crate) fn append_to(&self, out: &mut Vec<u8>) {
        let start = out.len();
        out.resize(start + self.encoded_len(), 0);
        self.write(&mut out[start..]);
    }

    #[inline]
    pub(crate) fn encoded_len(&self) -> usize {
        let with_len = |bytes: &[u8]| 1 + usize::from(bytes.len() >= 0x80) + bytes.len();
        FIXED_LEN + with_len(self.key) + with_len(self.payload)
    }

    /// The value, if it is a string.
    #[inline]
    pub(crate) fn string(&self) -> Option<&'a [u8]> {
        matches!(self.kind, Kind::String | Kind::EditedString).then_some(self.payload)
    }

    /// Returns a collection's [`Coll::generation`], or `None` for a string.
    pub(crate) fn generation(&self) -> Option<u64> {
        match self.kind {
            Kind::String | Kind::EditedString => None,
            Kind::Cold => Summary::of_record(self).generation,
            _ => Some(split_collection(self.payload).0),
        }
    }

    pub(crate) fn type_name(&self) -> &'static str {
        match self.kind {
            Kind::String | Kind::EditedString => "string",
            Kind::List => "list",
            Kind::Set => "set",
            Kind::Hash => "hash",
            Kind::ZSet => "zset",
            Kind::Cold => Summary::of_record(self).type_name(),
        }
    }

    /// Returns the memory usage in bytes that this key would have as an [`Entry`]. For a
    /// collection this is a close lower bound, because the spare capacity of its vector is unknown.
    #[inline]
    pub(crate) fn classic_bytes(&self) -> usize {
        let spilled = |bytes: &[u8]| match bytes.len() {
            0..=INLINE_MAX => 0,
            len => alloc_size(len),
        };
        let elements = || {
            // Exclude the header of the serialized elements, such as their count, which an unpacked
            // collection stores outside its vector.
            const IMAGE_HEADER_LEN: usize = 4;
            let (_, _, image) = split_collection(self.payload);
            alloc_size(image.len().saturating_sub(IMAGE_HEADER_LEN))
        };

        let value = match self.kind {
            Kind::String | Kind::EditedString | Kind::Cold => spilled(self.payload),
            Kind::Set | Kind::Hash | Kind::ZSet => 48 + elements(),
            Kind::List => 144 + elements(),
        };
        size_of::<Entry>() + TABLE_SLOT_BYTES + spilled(self.key) + value
    }

    /// Whether the record is within the length limit and uses no more memory than an [`Entry`]. An
    /// entry can be smaller if a long value exactly fills one of the allocator's size classes.
    #[inline]
    fn saves_memory(&self) -> bool {
        let len = self.encoded_len();
        len <= RECORD_LEN_MAX && slab::slot_len(len) + TABLE_SLOT_BYTES <= self.classic_bytes()
    }
}

#[inline]
pub(crate) fn read_key(record: &[u8]) -> &[u8] {
    let (key_len, at) = read_len(record, FIXED_LEN);
    let (_, at) = read_len(record, at);
    &record[at..at + key_len]
}

#[inline]
pub(crate) fn read_access(record: &[u8]) -> u32 {
    u32::from_le_bytes(*record.first_chunk().expect("a record has an access word"))
}

#[inline]
pub(crate) fn write_access(record: &mut [u8], access: u32) {
    record[..ACCESS_LEN].copy_from_slice(&access.to_le_bytes());
}

/// Reads a length written by [`write_len`]. Also returns the offset after it.
#[inline]
fn read_len(bytes: &[u8], at: usize) -> (usize, usize) {
    match usize::from(bytes[at]) {
        len @ 0..0x80 => (len, at + 1),
        low => (low & 0x7f | usize::from(bytes[at + 1]) << 7, at + 2),
    }
}

/// Writes a length in LEB128, and returns the offset after it.
#[inline]
fn write_len(out: &mut [u8], at: usize, len: usize) -> usize {
    const { assert!(RECORD_LEN_MAX < 1 << 14, "a length takes two bytes at most") };
    if len < 0x80 {
        out[at] = len as u8;
        return at + 1;
    }

    out[at] = len as u8 | 0x80;
    out[at + 1] = (len >> 7) as u8;
    at + 2
}

fn pack_string(string: &Str, out: &mut Vec<u8>) -> Option<Kind> {
    let (kind, len_max) = if string.is_edited() {
        (Kind::EditedString, EDITED_LEN_MAX)
    } else {
        (Kind::String, RECORD_LEN_MAX)
    };

    let bytes = string.as_bytes();
    (bytes.len() <= len_max).then(|| {
        out.extend_from_slice(&bytes);
        kind
    })
}

fn pack<T>(
    collection: &Coll<T>,
    elements: usize,
    write_image: impl FnOnce(&T, usize, &mut Vec<u8>) -> bool,
    out: &mut Vec<u8>,
) -> bool {
    if collection.is_stored() {
        let has_sum = elements > RESUMMED_ELEMENTS_MAX;
        packed::put_len(out, collection.generation << 1 | u64::from(has_sum));
        if has_sum {
            out.extend_from_slice(&collection.sum.to_le_bytes());
        }
    } else {
        out.push(UNSTORED);
        packed::put_len(out, collection.generation - FIRST_UNSTORED_GENERATION);
    }
    write_image(&collection.data, EDITED_LEN_MAX, out)
}

fn unpack<T>(payload: &[u8], read_image: impl FnOnce(&[u8]) -> T) -> Box<Coll<T>> {
    let (generation, sum, image) = split_collection(payload);
    Box::new(Coll {
        generation,
        sum,
        data: read_image(image),
    })
}

/// Splits a collection's payload into its generation, its digest sum (0 if it is not stored) and
/// its serialized elements.
fn split_collection(payload: &[u8]) -> (u64, u64, &[u8]) {
    let (word, at) = packed::get_len(payload, 0);
    if word == u64::from(UNSTORED) {
        let (number, at) = packed::get_len(payload, at);
        return (FIRST_UNSTORED_GENERATION + number, 0, &payload[at..]);
    }

    let rest = &payload[at..];
    match rest.split_first_chunk() {
        Some((sum, image)) if word & 1 == 1 => (word >> 1, u64::from_le_bytes(*sum), image),
        _ => (word >> 1, 0, rest),
    }
}
