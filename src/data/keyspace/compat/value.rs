//! The released forms of a stored value and of an entry.
//!
//! Released functions lend them by reference, so the classic layout stores these forms. Converting
//! one moves its contents, and takes constant time. A value of a type that the released enum lacks
//! is wrapped in a string, for which `as_str` returns `None`, so a new type needs no code here.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use crate::types::{Hash, Keyed, List, Set, Small, Str, Stream, ZSet};
use crate::value::{self as current, Coll, ElementRows, EntryRef, ValueRef};
use crate::{Keys, Keyspace, Position, digest};

/// A stored value. [`current::Value`] describes the variants.
#[derive(Debug, Clone)]
pub enum Value {
    Str(Str),
    Long(Box<Coll<Str>>),
    List(Box<Coll<List>>),
    Set(Box<Coll<Set>>),
    Hash(Box<Coll<Hash>>),
    ZSet(Box<Coll<ZSet>>),
    Stream(Box<Coll<Stream>>),
}

/// Borrows a string, or the value that it wraps.
pub(super) fn view_string(string: &Str) -> ValueRef<'_> {
    string
        .wrapped()
        .map_or(ValueRef::Str(string), current::Value::view)
}

/// Borrows a released value in the form that commands read.
pub fn view(value: &Value) -> ValueRef<'_> {
    value.view()
}

impl Value {
    fn from_current(value: current::Value) -> Value {
        match value {
            current::Value::Str(string) => Value::Str(string),
            current::Value::Long(c) => Value::Long(c),
            current::Value::List(c) => Value::List(c),
            current::Value::Set(c) => Value::Set(c),
            current::Value::Hash(c) => Value::Hash(c),
            current::Value::ZSet(c) => Value::ZSet(c),
            current::Value::Stream(c) => Value::Stream(c),
            current::Value::LongModule(c) => Value::Long(Box::new(Coll {
                generation: c.generation,
                sum: c.sum,
                data: Str::wrap(current::Value::Module(c.data)),
            })),
            other => Value::Str(Str::wrap(other)),
        }
    }

    fn into_current(self) -> current::Value {
        match self {
            Value::Str(string) => string.into_value(),
            Value::Long(c) if c.data.wrapped().is_some() => match c.data.into_value() {
                current::Value::Module(data) => current::Value::LongModule(Box::new(Coll {
                    generation: c.generation,
                    sum: c.sum,
                    data,
                })),
                other => other,
            },
            Value::Long(c) => current::Value::Long(c),
            Value::List(c) => current::Value::List(c),
            Value::Set(c) => current::Value::Set(c),
            Value::Hash(c) => current::Value::Hash(c),
            Value::ZSet(c) => current::Value::ZSet(c),
            Value::Stream(c) => current::Value::Stream(c),
        }
    }

    fn take(&mut self) -> current::Value {
        std::mem::replace(self, Value::Str(Str::from_int(0))).into_current()
    }

    fn edit(&mut self, edit: impl FnOnce(&mut current::Value)) {
        let mut value = self.take();
        edit(&mut value);
        *self = Value::from_current(value);
    }

    pub(crate) fn view(&self) -> ValueRef<'_> {
        match self {
            Value::Str(string) => view_string(string),
            Value::Long(c) => view_string(&c.data),
            Value::List(c) => ValueRef::List(&c.data),
            Value::Set(c) => ValueRef::Set(&c.data),
            Value::Hash(c) => ValueRef::Hash(&c.data),
            Value::ZSet(c) => ValueRef::ZSet(&c.data),
            Value::Stream(c) => ValueRef::Stream(&c.data),
        }
    }

    pub(crate) fn element_rows(&self) -> Option<ElementRows> {
        match self {
            Value::Str(string) => string.wrapped()?.element_rows(),
            Value::Long(c) => Some(c.element_rows()),
            Value::List(c) => Some(c.element_rows()),
            Value::Set(c) => Some(c.element_rows()),
            Value::Hash(c) => Some(c.element_rows()),
            Value::ZSet(c) => Some(c.element_rows()),
            Value::Stream(c) => Some(c.element_rows()),
        }
    }

    pub fn type_name(&self) -> &'static str {
        self.view().type_name()
    }

    pub fn encoding(&self) -> &'static str {
        match self {
            Value::Long(_) => "raw",
            _ => self.view().encoding(),
        }
    }

    pub fn generation(&self) -> Option<u64> {
        self.element_rows().map(|rows| rows.generation)
    }

    pub fn earliest_field_expiry(&self) -> Option<u64> {
        self.view().earliest_field_expiry()
    }

    pub fn set_generation(&mut self, generation: u64) {
        self.edit(|value| value.set_generation(generation));
    }

    pub fn heap_bytes(&self) -> usize {
        self.view().heap_bytes(self.element_rows().is_some())
    }

    pub fn elements(&self) -> usize {
        self.view().elements()
    }

    /// Returns the string, whether short or long, or `None` for other types.
    pub fn as_str(&self) -> Option<&Str> {
        self.view().as_str()
    }
}

/// A key with its value and metadata. [`current::Entry`] describes the fields.
#[derive(Debug, Clone)]
pub struct Entry {
    pub key: Small,
    pub value: Value,
    pub expire_at: u64,
    pub access: u32,
}

impl Entry {
    pub(crate) fn from_current(entry: current::Entry) -> Entry {
        Entry {
            key: entry.key,
            value: Value::from_current(entry.value),
            expire_at: entry.expire_at,
            access: entry.access,
        }
    }

    pub(crate) fn into_current(self) -> current::Entry {
        current::Entry {
            key: self.key,
            value: self.value.into_current(),
            expire_at: self.expire_at,
            access: self.access,
        }
    }

    /// Runs `edit` on the current form of the entry.
    pub(crate) fn edit<R>(&mut self, edit: impl FnOnce(&mut current::Entry) -> R) -> R {
        let mut entry = current::Entry {
            key: std::mem::replace(&mut self.key, Small::new(b"")),
            value: self.value.take(),
            expire_at: self.expire_at,
            access: self.access,
        };
        let result = edit(&mut entry);
        *self = Entry::from_current(entry);
        result
    }

    #[inline]
    pub(crate) fn view(&self) -> EntryRef<'_> {
        EntryRef::Classic(self)
    }

    pub fn expired(&self, now_ms: u64) -> bool {
        self.view().expired(now_ms)
    }

    pub fn bytes(&self) -> u64 {
        self.view().bytes()
    }
}

impl Keyed for Box<Entry> {
    fn key(&self) -> &[u8] {
        self.key.as_bytes()
    }
}

/// The released forms of keys in the compact layout. Each is copied once, and kept until the data
/// set changes.
#[derive(Default)]
pub(crate) struct Copies {
    entries: boxcar::Vec<Entry>,
    /// The index in `entries`, by database and key.
    indexes: Mutex<BTreeMap<(u32, Small), usize>>,
}

/// Lends the released form of the entry at `position`. In the compact layout it is a copy.
pub fn lend(keyspace: &Keyspace, db: u32, position: Position) -> &Entry {
    if let Position::Classic(place) = position {
        return keyspace.classic(db).table.at(place);
    }

    let key = keyspace.key_at(db, position);
    let copies = keyspace.compact.released.get_or_init(Box::default);
    let mut indexes = copies.indexes.lock();
    let index = indexes.entry((db, Small::new(key.name())));
    let index = index.or_insert_with(|| copies.entries.push(Entry::from_current(key.to_entry())));
    &copies.entries[*index]
}

/// See [`digest::key`].
pub fn digest(entry: &Entry) -> u128 {
    digest::key(entry.view())
}

/// Computes the sum of the digests of a value's elements from scratch.
pub fn sum(value: &Value) -> u64 {
    value
        .element_rows()
        .map_or(0, |_| digest::sum(value.view()))
}

/// Recomputes the sum of the digests of a value's elements, and stores it in the value.
pub fn resum(value: &mut Value) {
    value.edit(current::Value::recompute_sum);
}
