//! The values of built-in modules: JSON documents and Bloom filters.
//!
//! Such a value is a byte string whose format belongs to its module. The code for strings patches,
//! stores and undoes it, through [`ByteString`].
//!
//! Invariants: the first byte of a stored value is a [`ValueType`]. It is never packed as a record.

use pontoon_module::ValueType;

use crate::strings::ByteString;
use crate::types::size::zero_padded;
use crate::types::{View, alloc_size};
use crate::value::{Coll, Value};
use crate::{Effects, Keyspace};

/// A JSON document or a Bloom filter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ModuleValue(Box<[u8]>);

impl ModuleValue {
    pub fn new(bytes: Vec<u8>) -> Self {
        ModuleValue(bytes.into())
    }

    #[inline]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Returns the value's type and all its bytes, or `None` if the type is unknown.
    #[inline]
    pub fn typed(&self) -> Option<(ValueType, &[u8])> {
        Some((ValueType::of(&self.0)?, &self.0))
    }

    pub(crate) fn type_name(&self) -> &'static str {
        ValueType::of(&self.0).map_or("string", ValueType::name)
    }

    pub(crate) fn heap_bytes(&self) -> usize {
        alloc_size(self.0.len())
    }

    /// Pads the value with zeros, or shortens it. It keeps no spare capacity: the allocator moves a
    /// block only when its size class changes, and those grow geometrically.
    fn resize(&mut self, len: usize) {
        if len > 2 * self.0.len() {
            self.0 = zero_padded(&self.0, len).into();
            return;
        }

        let mut bytes = std::mem::take(&mut self.0).into_vec();
        bytes.reserve_exact(len.saturating_sub(bytes.len()));
        bytes.resize(len, 0);
        self.0 = bytes.into();
    }
}

impl ByteString for ModuleValue {
    fn from_bytes(bytes: &[u8]) -> Self {
        ModuleValue(bytes.into())
    }

    fn into_short(self) -> Value {
        Value::Module(self)
    }

    fn into_long(long: Box<Coll<Self>>) -> Value {
        Value::LongModule(long)
    }

    fn bytes(&self) -> View<'_> {
        View::Bytes(&self.0)
    }

    fn set_range(&mut self, offset: usize, bytes: &[u8]) {
        let end = offset + bytes.len();
        if end > self.0.len() {
            self.resize(end);
        }
        self.0[offset..end].copy_from_slice(bytes);
    }

    fn truncate(&mut self, len: usize) {
        if len < self.0.len() {
            self.resize(len);
        }
    }

    /// Modules are no older than digests by piece.
    fn is_digested_by_piece(&self) -> bool {
        true
    }

    fn set_digested_by_piece(&mut self) {}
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
        let value = self.new_byte_string(ModuleValue::from_bytes(bytes), 0);
        let expire_at = self.key(db, key).map_or(0, |old| old.expire_at());
        self.set_value((db, key), value, expire_at, effects);
        self.delete_deltas(db, key, effects);
        Some(())
    }
}
