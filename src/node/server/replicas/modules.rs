//! Encodes documents, filters and index definitions for a full copy.
//!
//! Invariant: a value is converted only if the memory budget allows it; otherwise the copy fails.

use std::io;

use pontoon_common::memory;
use pontoon_keyspace::modules::ModuleValue;
use pontoon_keyspace::rdb::module::{self, Piece};
use pontoon_keyspace::rdb::{ValueRef, indexes};

/// Passes the RDB encoding of a document or a filter to `emit`, given the bytes in its rows.
pub(super) fn encode_value(
    stored: Vec<u8>,
    emit: impl FnMut(Piece<'_>) -> io::Result<()>,
) -> io::Result<()> {
    let stored = ModuleValue::new(stored);
    require_memory(module::scratch_len(ValueRef::Module(&stored)))?;

    let value = stored.typed().ok_or(io::ErrorKind::InvalidData)?;
    module::encode(value, emit)
}

/// Returns the auxiliary fields for the indexes and aliases of one database.
pub(super) fn encode_definitions(db: u32, definitions: &[(&[u8], &[u8])]) -> Vec<u8> {
    let mut fields = Vec::new();
    for command in pontoon_search::creation_commands(definitions) {
        indexes::put_field(&mut fields, db, command);
    }
    fields
}

pub(super) fn require_memory(len: usize) -> io::Result<()> {
    if memory::fits_scratch(len) {
        return Ok(());
    }
    let text = format!(
        "copying a JSON document or Bloom filter needs {len} bytes of free memory; use a larger \
         plan, or pontoon export"
    );
    Err(io::Error::new(io::ErrorKind::OutOfMemory, text))
}
