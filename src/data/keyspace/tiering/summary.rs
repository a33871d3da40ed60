//! Which values can leave memory, and the summary that stands in for such a value.
//!
//! A summary is stored in the key's row, so its encoding must never change. It consists of the
//! value's type (1 byte, and a second one for a module's value), the key's digest (16 bytes), the
//! key's size in memory, the value's length and, if the value has one, its generation. The last
//! three are in LEB128.

use pontoon_module::ValueType;

use crate::compact::record::{Kind, Record};
use crate::mutation::codec::{get_u64, put_u64};
use crate::value::{Entry, STR_ROW_MAX, ValueRef};
use crate::{KeyRef, digest, rows};

/// A smaller value stays in memory, because its cold record would take nearly as much.
const VALUE_LEN_MIN: usize = 256;
/// Larger values stay in memory, because any access would have to read all of them.
const STRING_LEN_MAX: usize = 4 << 20;
const COLLECTION_BYTES_MAX: usize = 1 << 20;
/// The value of a key with a longer name stays in memory. The name must fit in a record.
pub(super) const NAME_LEN_MAX: usize = 1024;

pub(super) const ENCODED_LEN_MAX: usize = 2 + 16 + 3 * 10;

/// Where a key's value is, and where it can be.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Tier {
    /// The value always stays in memory.
    Resident,
    /// The value is in memory, and a tiered service may cool it.
    Coolable,
    Cold,
}

impl Tier {
    #[inline]
    pub(crate) fn of(key: KeyRef<'_>) -> Tier {
        let len = match key {
            KeyRef::Cold(_) => return Tier::Cold,
            KeyRef::Record(record) if record.kind == Kind::Cold => return Tier::Cold,
            KeyRef::Record(record) => Some(record.payload.len()),
            KeyRef::Entry(entry) => coolable_len(entry),
        };
        if len >= Some(VALUE_LEN_MIN) && key.name().len() <= NAME_LEN_MAX {
            Tier::Coolable
        } else {
            Tier::Resident
        }
    }
}

/// Returns the size of a value, or `None` if it is too large or of a kind that stays in memory.
/// Background work reads streams and expiring fields without a request that could wait for them.
#[inline]
fn coolable_len(entry: &Entry) -> Option<usize> {
    let (len, len_max) = match entry.value() {
        ValueRef::Str(string) => (string.len(), STRING_LEN_MAX),
        ValueRef::Module(module) => (module.as_bytes().len(), STRING_LEN_MAX),
        ValueRef::Stream(_) => return None,
        ValueRef::Hash(hash) if hash.expiring() > 0 => return None,
        _ => (entry.value_bytes(), COLLECTION_BYTES_MAX),
    };
    (len <= len_max).then_some(len)
}

/// Estimates the memory that a key takes in a tiered service while it is not in use.
pub fn resident_bytes(entry: &Entry) -> u64 {
    /// The slot in the table, and the record's header and summary.
    const COLD_OVERHEAD: u64 = 60;

    match Tier::of(KeyRef::Entry(entry)) {
        Tier::Resident => entry.bytes(),
        _ => entry.key.len() as u64 + COLD_OVERHEAD,
    }
}

/// Whether a key's value is in memory and could be cooled, however little that would save.
pub(super) fn can_be_cooled(key: KeyRef<'_>) -> bool {
    key.name().len() <= NAME_LEN_MAX
        && match key {
            KeyRef::Cold(_) => false,
            KeyRef::Record(_) => true,
            KeyRef::Entry(entry) => coolable_len(entry).is_some(),
        }
}

/// Whether the tiered layout stores a string or a module's value of `len` bytes in a value row.
#[inline]
pub(crate) fn has_value_row(name: &[u8], len: usize) -> bool {
    (VALUE_LEN_MIN..=STR_ROW_MAX).contains(&len) && name.len() <= NAME_LEN_MAX
}

/// The type of a value that can be cold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ValueKind {
    String,
    /// A module's value, with its first byte.
    Module(u8),
    List,
    Set,
    Hash,
    ZSet,
}

/// What is known about a value without reading it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Summary {
    pub kind: ValueKind,
    /// The digest of the key, which covers its name, its expiry time and its value.
    pub digest: u128,
    /// The bytes that the key takes in memory with its value.
    pub bytes: u64,
    /// The length of a string or a module's value, or the number of a collection's elements.
    pub len: u64,
    /// The generation of the value's element rows, if it has such rows.
    pub generation: Option<u64>,
}

impl Summary {
    /// Summarizes a key for which [`can_be_cooled`] holds.
    pub(crate) fn of(key: KeyRef<'_>) -> Summary {
        if let Some(string) = key.string().filter(|string| string.len() <= STR_ROW_MAX) {
            return Summary::of_string(key.name(), &string, key.expire_at());
        }

        key.with_entry(|entry| {
            let value = entry.value();
            let kind = match value {
                ValueRef::Str(_) => ValueKind::String,
                ValueRef::Module(module) => ValueKind::Module(module.as_bytes()[0]),
                ValueRef::List(_) => ValueKind::List,
                ValueRef::Set(_) => ValueKind::Set,
                ValueRef::Hash(_) => ValueKind::Hash,
                ValueRef::ZSet(_) => ValueKind::ZSet,
                ValueRef::Stream(_) => unreachable!("a stream is never cooled"),
            };
            Summary {
                kind,
                digest: digest::key(entry),
                bytes: key.compact_bytes(),
                len: key.byte_len().unwrap_or_else(|| value.elements()) as u64,
                generation: entry.value.element_rows().map(|rows| rows.generation),
            }
        })
    }

    /// Summarizes a string of at most [`STR_ROW_MAX`] bytes.
    pub(crate) fn of_string(name: &[u8], string: &[u8], expire_at: u64) -> Summary {
        Summary {
            kind: ValueKind::String,
            digest: digest::string(name, string, expire_at),
            bytes: Record::string_bytes(name, string, expire_at),
            len: string.len() as u64,
            generation: None,
        }
    }

    pub(crate) fn write(&self, out: &mut Vec<u8>) {
        match self.kind {
            ValueKind::String => out.push(rows::TYPE_STR),
            ValueKind::Module(first) => out.extend_from_slice(&[rows::TYPE_MODULE, first]),
            ValueKind::List => out.push(rows::TYPE_LIST),
            ValueKind::Set => out.push(rows::TYPE_SET),
            ValueKind::Hash => out.push(rows::TYPE_HASH),
            ValueKind::ZSet => out.push(rows::TYPE_ZSET),
        }
        out.extend_from_slice(&self.digest.to_le_bytes());
        put_u64(out, self.bytes);
        put_u64(out, self.len);
        if let Some(generation) = self.generation {
            put_u64(out, generation);
        }
    }

    /// Decodes the summary at the start of `bytes`, and returns it with the bytes after it. Returns
    /// `None` if it is malformed.
    #[inline]
    pub(crate) fn read(bytes: &[u8]) -> Option<(Summary, &[u8])> {
        let (kind, rest) = match bytes {
            [rows::TYPE_STR, rest @ ..] => (ValueKind::String, rest),
            [rows::TYPE_MODULE, first, rest @ ..] => (ValueKind::Module(*first), rest),
            [rows::TYPE_LIST, rest @ ..] => (ValueKind::List, rest),
            [rows::TYPE_SET, rest @ ..] => (ValueKind::Set, rest),
            [rows::TYPE_HASH, rest @ ..] => (ValueKind::Hash, rest),
            [rows::TYPE_ZSET, rest @ ..] => (ValueKind::ZSet, rest),
            _ => return None,
        };
        let (digest, mut rest) = rest.split_first_chunk()?;

        let mut summary = Summary {
            kind,
            digest: u128::from_le_bytes(*digest),
            bytes: get_u64(&mut rest).ok()?,
            len: get_u64(&mut rest).ok()?,
            generation: None,
        };
        if summary.byte_len().is_none_or(|len| len > STR_ROW_MAX) {
            summary.generation = Some(get_u64(&mut rest).ok()?);
        }
        Some((summary, rest))
    }

    /// Decodes the summary in a cold key's record.
    #[inline]
    pub(crate) fn of_record(record: &Record<'_>) -> Summary {
        let (summary, _) = Summary::read(record.payload).expect("a cold record has a summary");
        summary
    }

    /// The length of a string or of a module's value.
    #[inline]
    pub(crate) fn byte_len(&self) -> Option<usize> {
        matches!(self.kind, ValueKind::String | ValueKind::Module(_)).then_some(self.len as usize)
    }

    /// Whether a search index could contain the key.
    pub(crate) fn is_document(&self) -> bool {
        matches!(self.kind, ValueKind::Hash | ValueKind::Module(_))
    }

    /// Returns the type name that the TYPE command reports.
    pub(crate) fn type_name(&self) -> &'static str {
        match self.kind {
            ValueKind::String => "string",
            ValueKind::Module(first) => ValueType::of(&[first]).map_or("string", ValueType::name),
            ValueKind::List => "list",
            ValueKind::Set => "set",
            ValueKind::Hash => "hash",
            ValueKind::ZSet => "zset",
        }
    }
}
