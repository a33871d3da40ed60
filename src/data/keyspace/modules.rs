//! The values of built-in modules: JSON documents and Bloom filters.
//!
//! Such a value is a byte string with a mark that hides it from the string commands. It is patched,
//! stored and undone by the code for strings. The log and the store give it type numbers of its own.
//!
//! Invariants: the first byte of a marked string is a [`ValueType`]. It is never packed as a record.

use pontoon_module::ValueType;

use crate::types::{Small, Str};
use crate::value::{Entry, STR_ROW_MAX, Value};
use crate::{Effects, KeyRef, Keys, Keyspace};

/// Marks `value` as a module's value.
pub fn wrap(value: Vec<u8>) -> Str {
    Str::module(value)
}

/// Something that may hold a module's value.
pub trait AsModule<'a> {
    /// Returns the value's type and all its bytes, or `None` for one of Redis's own types.
    fn module_value(self) -> Option<(ValueType, &'a [u8])>;
}

impl<'a> AsModule<'a> for &'a Str {
    #[inline]
    fn module_value(self) -> Option<(ValueType, &'a [u8])> {
        let bytes = self.module_bytes()?;
        Some((ValueType::of(bytes)?, bytes))
    }
}

impl<'a> AsModule<'a> for &'a Value {
    #[inline]
    fn module_value(self) -> Option<(ValueType, &'a [u8])> {
        self.byte_string()?.module_value()
    }
}

impl<'a> AsModule<'a> for KeyRef<'a> {
    #[inline]
    fn module_value(self) -> Option<(ValueType, &'a [u8])> {
        match self {
            KeyRef::Entry(entry) => entry.value.module_value(),
            KeyRef::Record(_) => None,
        }
    }
}

impl Keyspace {
    /// Applies `Mutation::ModuleSet`. Returns `None` if the value's type is unknown.
    pub(crate) fn set_module_value(
        &mut self,
        db: u32,
        key: &[u8],
        bytes: &[u8],
        effects: &mut Effects,
    ) -> Option<()> {
        ValueType::of(bytes)?;
        let string = Str::module(bytes.to_vec());
        let value = if bytes.len() <= STR_ROW_MAX {
            Value::Str(string)
        } else {
            self.new_long_string(string, 0)
        };

        let entry = Box::new(Entry {
            key: Small::new(key),
            value,
            expire_at: self.key(db, key).map_or(0, |old| old.expire_at()),
            access: effects.access,
        });
        let old = self.replace_entry(db, entry, effects);
        Self::retire_entry(db, key, old, effects);
        self.delete_deltas(db, key, effects);
        Some(())
    }
}
