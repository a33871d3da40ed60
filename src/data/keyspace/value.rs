//! The types of values: [`Value`] owns a stored value, and [`ValueRef`] borrows any value.
//!
//! Invariant: a [`Value`] takes 24 bytes, so a variant other than `Str` holds at most 16.

mod entry;

use pontoon_module::ValueType;

use crate::digest;
use crate::modules::ModuleValue;
use crate::types::{Hash, List, Set, Str, Stream, View, ZSet, alloc_size};

pub use entry::Entry;

/// Maximum length in bytes of a *short* string, which the store keeps in a single row. A *long*
/// string is split into chunks of this size, with one row each.
pub const STR_ROW_MAX: usize = 16 * 1024;
/// Estimated bytes per key that the hash table uses; see [`crate::Keyspace::classic_bytes`].
pub(crate) const TABLE_SLOT_BYTES: usize = 14;

/// A keyspace without a store assigns the generations from this one on. Their values have neither
/// rows nor digest sums.
pub(crate) const FIRST_UNSTORED_GENERATION: u64 = 1 << 62;

/// A collection or a long string, with its metadata for the store and the digest.
#[derive(Debug, Clone)]
pub struct Coll<T> {
    /// A unique number that prefixes the row keys of this value's elements in the store. It is used
    /// instead of the key's name, so that RENAME need not rewrite those rows.
    pub generation: u64,
    /// The wrapping sum of the elements' digests, if the value is stored.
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

    /// Whether the value has rows and a digest sum.
    #[inline]
    pub(crate) fn is_stored(&self) -> bool {
        self.generation < FIRST_UNSTORED_GENERATION
    }

    #[inline]
    pub(crate) fn element_rows(&self) -> ElementRows {
        ElementRows {
            generation: self.generation,
            sum: self.sum,
        }
    }

    fn set_element_rows(&mut self, rows: ElementRows) {
        self.generation = rows.generation;
        self.sum = rows.sum;
    }
}

/// The [`Coll::generation`] and [`Coll::sum`] of a value that has element rows in the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ElementRows {
    pub generation: u64,
    pub sum: u64,
}

/// A value as a key stores it.
#[derive(Debug, Clone)]
pub enum Value {
    /// A string of at most [`STR_ROW_MAX`] bytes.
    Str(Str),
    /// A string of more than [`STR_ROW_MAX`] bytes, which the store keeps in several rows.
    Long(Box<Coll<Str>>),
    /// A JSON document or Bloom filter of at most [`STR_ROW_MAX`] bytes.
    Module(ModuleValue),
    LongModule(Box<Coll<ModuleValue>>),
    List(Box<Coll<List>>),
    Set(Box<Coll<Set>>),
    Hash(Box<Coll<Hash>>),
    ZSet(Box<Coll<ZSet>>),
    Stream(Box<Coll<Stream>>),
}

const _: () = assert!(size_of::<Value>() == 24, "every key would grow");

impl Value {
    #[inline]
    pub fn view(&self) -> ValueRef<'_> {
        match self {
            Value::Str(string) => ValueRef::Str(string),
            Value::Long(c) => ValueRef::Str(&c.data),
            Value::Module(value) => ValueRef::Module(value),
            Value::LongModule(c) => ValueRef::Module(&c.data),
            Value::List(c) => ValueRef::List(&c.data),
            Value::Set(c) => ValueRef::Set(&c.data),
            Value::Hash(c) => ValueRef::Hash(&c.data),
            Value::ZSet(c) => ValueRef::ZSet(&c.data),
            Value::Stream(c) => ValueRef::Stream(&c.data),
        }
    }

    /// Returns `None` for a value that the store keeps in its key's row.
    #[inline]
    pub(crate) fn element_rows(&self) -> Option<ElementRows> {
        match self {
            Value::Str(_) | Value::Module(_) => None,
            Value::Long(c) => Some(c.element_rows()),
            Value::LongModule(c) => Some(c.element_rows()),
            Value::List(c) => Some(c.element_rows()),
            Value::Set(c) => Some(c.element_rows()),
            Value::Hash(c) => Some(c.element_rows()),
            Value::ZSet(c) => Some(c.element_rows()),
            Value::Stream(c) => Some(c.element_rows()),
        }
    }

    fn set_element_rows(&mut self, rows: ElementRows) {
        match self {
            Value::Str(_) | Value::Module(_) => {}
            Value::Long(c) => c.set_element_rows(rows),
            Value::LongModule(c) => c.set_element_rows(rows),
            Value::List(c) => c.set_element_rows(rows),
            Value::Set(c) => c.set_element_rows(rows),
            Value::Hash(c) => c.set_element_rows(rows),
            Value::ZSet(c) => c.set_element_rows(rows),
            Value::Stream(c) => c.set_element_rows(rows),
        }
    }

    /// Returns the number that prefixes the value's element rows in the store, if it has such rows.
    #[inline]
    pub(crate) fn generation(&self) -> Option<u64> {
        self.element_rows().map(|rows| rows.generation)
    }

    /// Sets [`Coll::generation`]. A copied value needs a new one, so that its rows in the store are
    /// separate from the original's.
    pub(crate) fn set_generation(&mut self, generation: u64) {
        if let Some(rows) = self.element_rows() {
            self.set_element_rows(ElementRows { generation, ..rows });
        }
    }

    /// Computes [`Coll::sum`] from the elements, if the value is stored.
    pub(crate) fn recompute_sum(&mut self) {
        if let Some(rows) = self.element_rows()
            && rows.generation < FIRST_UNSTORED_GENERATION
        {
            let sum = digest::sum(self.view());
            self.set_element_rows(ElementRows { sum, ..rows });
        }
    }
}

/// The contents of a value, with one variant for each type, however the value is stored. Commands
/// and the RDB encoder read values in this form.
#[derive(Debug, Clone, Copy)]
pub enum ValueRef<'a> {
    Str(&'a Str),
    Module(&'a ModuleValue),
    List(&'a List),
    Set(&'a Set),
    Hash(&'a Hash),
    ZSet(&'a ZSet),
    Stream(&'a Stream),
}

impl<'a> ValueRef<'a> {
    /// Returns the type name that the TYPE command reports.
    pub fn type_name(self) -> &'static str {
        match self {
            ValueRef::Str(_) => "string",
            ValueRef::Module(value) => value.type_name(),
            ValueRef::List(_) => "list",
            ValueRef::Set(_) => "set",
            ValueRef::Hash(_) => "hash",
            ValueRef::ZSet(_) => "zset",
            ValueRef::Stream(_) => "stream",
        }
    }

    /// Returns the name that OBJECT ENCODING reports.
    pub fn encoding(self) -> &'static str {
        match self {
            ValueRef::Str(string) => string.encoding(),
            ValueRef::Module(_) => "raw",
            ValueRef::List(list) => list.encoding(),
            ValueRef::Set(set) => set.encoding(),
            ValueRef::Hash(hash) => hash.encoding(),
            ValueRef::ZSet(zset) => zset.encoding(),
            ValueRef::Stream(stream) => stream.encoding(),
        }
    }

    /// Returns the number of elements, or of entries for a stream. A byte string counts as 1.
    #[inline]
    pub fn elements(self) -> usize {
        match self {
            ValueRef::Str(_) | ValueRef::Module(_) => 1,
            ValueRef::List(list) => list.len(),
            ValueRef::Set(set) => set.len(),
            ValueRef::Hash(hash) => hash.len(),
            ValueRef::ZSet(zset) => zset.len(),
            ValueRef::Stream(stream) => stream.len(),
        }
    }

    /// Estimates the heap bytes of a stored value with these contents, in constant time.
    /// `has_element_rows` says whether they are in a boxed [`Coll`].
    #[inline]
    pub(crate) fn heap_bytes(self, has_element_rows: bool) -> usize {
        let (coll_len, data_bytes) = match self {
            ValueRef::Str(string) => (size_of::<Coll<Str>>(), string.heap_bytes()),
            // Earlier releases count the box of a long string, and nodes must agree on what fits.
            ValueRef::Module(value) => (size_of::<Coll<Str>>(), value.heap_bytes()),
            ValueRef::List(list) => (size_of::<Coll<List>>(), list.heap_bytes()),
            ValueRef::Set(set) => (size_of::<Coll<Set>>(), set.heap_bytes()),
            ValueRef::Hash(hash) => (size_of::<Coll<Hash>>(), hash.heap_bytes()),
            ValueRef::ZSet(zset) => (size_of::<Coll<ZSet>>(), zset.heap_bytes()),
            ValueRef::Stream(stream) => (size_of::<Coll<Stream>>(), stream.heap_bytes()),
        };
        if has_element_rows {
            alloc_size(coll_len) + data_bytes
        } else {
            data_bytes
        }
    }

    /// Estimates the heap bytes of the contents alone, in constant time.
    pub fn data_bytes(self) -> usize {
        self.heap_bytes(false)
    }

    /// The earliest expiry time of a hash's fields; `None` if none expires, and for other types.
    #[inline]
    pub(crate) fn earliest_field_expiry(self) -> Option<u64> {
        self.as_hash()?.earliest()
    }

    /// The bytes of a string or of a module's value, which are stored and patched alike.
    #[inline]
    pub(crate) fn byte_string(self) -> Option<View<'a>> {
        match self {
            ValueRef::Str(string) => Some(string.as_bytes()),
            ValueRef::Module(value) => Some(View::Bytes(value.as_bytes())),
            _ => None,
        }
    }

    /// Returns the type and all bytes of a module's value, or `None` for one of Redis's own types.
    #[inline]
    pub fn module_value(self) -> Option<(ValueType, &'a [u8])> {
        match self {
            ValueRef::Module(value) => value.typed(),
            _ => None,
        }
    }

    #[inline]
    pub fn as_str(self) -> Option<&'a Str> {
        match self {
            ValueRef::Str(string) => Some(string),
            _ => None,
        }
    }

    #[inline]
    pub fn as_list(self) -> Option<&'a List> {
        match self {
            ValueRef::List(list) => Some(list),
            _ => None,
        }
    }

    #[inline]
    pub fn as_set(self) -> Option<&'a Set> {
        match self {
            ValueRef::Set(set) => Some(set),
            _ => None,
        }
    }

    #[inline]
    pub fn as_hash(self) -> Option<&'a Hash> {
        match self {
            ValueRef::Hash(hash) => Some(hash),
            _ => None,
        }
    }

    #[inline]
    pub fn as_zset(self) -> Option<&'a ZSet> {
        match self {
            ValueRef::ZSet(zset) => Some(zset),
            _ => None,
        }
    }

    #[inline]
    pub fn as_stream(self) -> Option<&'a Stream> {
        match self {
            ValueRef::Stream(stream) => Some(stream),
            _ => None,
        }
    }
}
