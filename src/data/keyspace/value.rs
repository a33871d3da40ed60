//! The value and metadata of a key.

use crate::rows::expiry_generation;
use crate::types::{Hash, List, Set, Small, Str, Stream, ZSet, alloc_size};

/// Maximum length in bytes of a *short* string, which the store keeps in a single row. A *long*
/// string is split into chunks of this size, with one row each.
pub const STR_ROW_MAX: usize = 16 * 1024;
/// Estimated bytes per key that the hash table uses in the classic layout.
pub(crate) const TABLE_SLOT_BYTES: usize = 14;

/// A collection or a long string, with its metadata for the store and the digest.
#[derive(Debug, Clone)]
pub struct Coll<T> {
    /// A unique number that prefixes the row keys of this value's elements in the store. It is used
    /// instead of the key's name, so that RENAME need not rewrite those rows.
    pub generation: u64,
    /// The wrapping sum of the elements' digests.
    pub sum: u64,
    pub data: T,
}

impl<T> Coll<T> {
    pub fn new(generation: u64, data: T) -> Self {
        Coll {
            generation,
            sum: 0,
            data,
        }
    }
}

/// A value of one of Redis's types. The variants for strings also hold the values of modules, for
/// which [`Value::as_str`] returns `None`.
#[derive(Debug, Clone)]
pub enum Value {
    /// A string of at most [`STR_ROW_MAX`] bytes.
    Str(Str),
    /// A string of more than [`STR_ROW_MAX`] bytes, which the store keeps in several rows.
    Long(Box<Coll<Str>>),
    List(Box<Coll<List>>),
    Set(Box<Coll<Set>>),
    Hash(Box<Coll<Hash>>),
    ZSet(Box<Coll<ZSet>>),
    Stream(Box<Coll<Stream>>),
}

impl Value {
    /// Returns the type name that the TYPE command reports.
    pub fn type_name(&self) -> &'static str {
        match self {
            Value::Str(s) => s.type_name(),
            Value::Long(c) => c.data.type_name(),
            Value::List(_) => "list",
            Value::Set(_) => "set",
            Value::Hash(_) => "hash",
            Value::ZSet(_) => "zset",
            Value::Stream(_) => "stream",
        }
    }

    /// Returns the name that OBJECT ENCODING reports.
    pub fn encoding(&self) -> &'static str {
        match self {
            Value::Str(s) => s.encoding(),
            Value::Long(_) => "raw",
            Value::List(c) => c.data.encoding(),
            Value::Set(c) => c.data.encoding(),
            Value::Hash(c) => c.data.encoding(),
            Value::ZSet(c) => c.data.encoding(),
            Value::Stream(c) => c.data.encoding(),
        }
    }

    /// Returns the number that prefixes the value's element rows in the store, or `None` for a
    /// short string, which has no such rows.
    pub fn generation(&self) -> Option<u64> {
        match self {
            Value::Str(_) => None,
            Value::Long(c) => Some(c.generation),
            Value::List(c) => Some(c.generation),
            Value::Set(c) => Some(c.generation),
            Value::Hash(c) => Some(c.generation),
            Value::ZSet(c) => Some(c.generation),
            Value::Stream(c) => Some(c.generation),
        }
    }

    /// Returns the generations (row key prefixes) of all the value's element rows: its own and, for
    /// a hash with expiring fields, that of their expiry times.
    pub(crate) fn row_generations(&self) -> impl Iterator<Item = u64> + use<> {
        let times = match self {
            Value::Hash(c) if c.data.expiring() > 0 => Some(expiry_generation(c.generation)),
            _ => None,
        };
        self.generation().into_iter().chain(times)
    }

    /// The earliest expiry time of a hash's fields; `None` if none expires, and for other types.
    #[inline]
    pub fn earliest_field_expiry(&self) -> Option<u64> {
        match self {
            Value::Hash(c) => c.data.earliest(),
            _ => None,
        }
    }

    /// Sets [`Coll::generation`]. A copied value needs a new one, so that its rows in the store are
    /// separate from the original's.
    pub fn set_generation(&mut self, generation: u64) {
        match self {
            Value::Str(_) => {}
            Value::Long(c) => c.generation = generation,
            Value::List(c) => c.generation = generation,
            Value::Set(c) => c.generation = generation,
            Value::Hash(c) => c.generation = generation,
            Value::ZSet(c) => c.generation = generation,
            Value::Stream(c) => c.generation = generation,
        }
    }

    /// Returns the estimated number of heap bytes, in constant time.
    pub fn heap_bytes(&self) -> usize {
        match self {
            Value::Str(s) => s.heap_bytes(),
            Value::Long(c) => alloc_size(size_of::<Coll<Str>>()) + c.data.heap_bytes(),
            Value::List(c) => alloc_size(size_of::<Coll<List>>()) + c.data.heap_bytes(),
            Value::Set(c) => alloc_size(size_of::<Coll<Set>>()) + c.data.heap_bytes(),
            Value::Hash(c) => alloc_size(size_of::<Coll<Hash>>()) + c.data.heap_bytes(),
            Value::ZSet(c) => alloc_size(size_of::<Coll<ZSet>>()) + c.data.heap_bytes(),
            Value::Stream(c) => alloc_size(size_of::<Coll<Stream>>()) + c.data.heap_bytes(),
        }
    }

    /// Returns the number of elements, or of entries for a stream. A string counts as 1.
    pub fn elements(&self) -> usize {
        match self {
            Value::Str(_) | Value::Long(_) => 1,
            Value::List(c) => c.data.len(),
            Value::Set(c) => c.data.len(),
            Value::Hash(c) => c.data.len(),
            Value::ZSet(c) => c.data.len(),
            Value::Stream(c) => c.data.len(),
        }
    }

    /// Returns the string, whether short or long, or `None` for other types.
    pub fn as_str(&self) -> Option<&Str> {
        self.byte_string().filter(|string| !string.is_module())
    }

    /// Like [`Value::as_str`], but also returns a module's value.
    #[inline]
    pub(crate) fn byte_string(&self) -> Option<&Str> {
        match self {
            Value::Str(s) => Some(s),
            Value::Long(c) => Some(&c.data),
            _ => None,
        }
    }
}

/// A key with its value and metadata.
#[derive(Debug, Clone)]
pub struct Entry {
    pub key: Small,
    pub value: Value,
    /// The expiry time in milliseconds since 1970, or 0 for none.
    pub expire_at: u64,
    /// The access word: the recency or frequency data of the eviction policy; see `evict`. It is
    /// local to each node.
    pub access: u32,
}

impl Entry {
    /// Whether the key has expired at the cluster time `now_ms`. A hash also counts as expired once
    /// all its fields have expired.
    #[inline]
    pub fn expired(&self, now_ms: u64) -> bool {
        (self.expire_at != 0 && self.expire_at <= now_ms)
            || matches!(&self.value, Value::Hash(c) if c.data.all_due(now_ms))
    }

    /// Returns the estimated memory usage in bytes of the key, its value and its hash table slot.
    pub fn bytes(&self) -> u64 {
        (alloc_size(size_of::<Entry>())
            + TABLE_SLOT_BYTES
            + self.key.heap_bytes()
            + self.value.heap_bytes()) as u64
    }
}
