//! The released functions that read and write the store's rows.

use pontoon_common::write_batch::WriteBatch;

use super::value::Entry;
use crate::rows::{self as current, Slot, element_row, put_element};

/// The type of a value, as decoded from its key's row. A module's value counts as a string.
#[derive(Debug, PartialEq, Eq)]
pub enum Kind<'a> {
    Str(&'a [u8]),
    Long { generation: u64, len: u64 },
    List(u64),
    Set(u64),
    Hash(u64),
    ZSet(u64),
    Stream(u64),
}

/// See [`current::read_key`]. Returns `None` for a type that no release had, as the release would.
pub fn read_key(value: &[u8]) -> Option<(u64, Kind<'_>)> {
    let (expire_at, kind) = current::read_key(value)?;
    let kind = match kind {
        current::Kind::Str(bytes) | current::Kind::Module(bytes) => Kind::Str(bytes),
        current::Kind::Long { generation, len } | current::Kind::LongModule { generation, len } => {
            Kind::Long { generation, len }
        }
        current::Kind::List(generation) => Kind::List(generation),
        current::Kind::Set(generation) => Kind::Set(generation),
        current::Kind::Hash(generation) => Kind::Hash(generation),
        current::Kind::ZSet(generation) => Kind::ZSet(generation),
        current::Kind::Stream(generation) => Kind::Stream(generation),
        #[allow(unreachable_patterns)]
        _ => return None,
    };
    Some((expire_at, kind))
}

/// Writes the row of a key.
pub fn put_key(slot: u32, entry: &Entry, rows: &mut WriteBatch) {
    current::put_key(Slot::plain(slot), entry.view(), rows);
}

/// Writes the rows of a key and of all its elements.
pub fn put_all(slot: u32, entry: &Entry, rows: &mut WriteBatch) {
    current::put_all(Slot::plain(slot), entry.view(), rows);
}

/// The row key of a list element. Flipping the sign bit makes positions sort correctly as bytes.
pub fn list_row(generation: u64, position: i64) -> Box<[u8]> {
    element_row(generation, &((position as u64) ^ (1 << 63)).to_be_bytes())
}

/// Sets the row of a list's element.
pub fn put_item(generation: u64, position: i64, value: &[u8], rows: &mut WriteBatch) {
    let position = ((position as u64) ^ (1 << 63)).to_be_bytes();
    put_element(generation, &position, value, rows);
}
