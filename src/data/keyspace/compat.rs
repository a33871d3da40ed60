//! Items that are kept only because they are in the public Rust API of an earlier release.
//! Pontoon itself never calls them.
//!
//! A released enum cannot gain a variant, so each has a frozen copy here, which is converted to and
//! from the crate's own enum of the same name.

pub mod mutation;
pub mod system;
pub mod undo;

use std::io::Read;

use pontoon_common::write_batch::WriteBatch;

use crate::rdb::input::Input;
use crate::rdb::{Dialect, Error, ValueRef, encode, stream};
use crate::rows::{element_row, put_element};
use crate::types::{Limits, Place, Seed, Stream};
use crate::{Db, Entry, Keys, Keyspace, Layout};

impl Keyspace {
    /// Creates an empty data set in the classic layout, whose keys [`Keyspace::db`] shows.
    pub fn new(databases: u32, seed: Seed) -> Self {
        Layout::Classic.keyspace(databases, seed)
    }

    /// Returns a database, which is empty if it is not allocated yet.
    pub fn db(&self, db: u32) -> &Db {
        self.classic(db)
    }

    /// The entry of a key whose hash is known.
    pub fn entry_at(&self, db: u32, hash: u64, key: &[u8]) -> Option<&Entry> {
        Some(self.unpack(db, self.position(db, hash, key)?))
    }

    /// Returns the entry at `place` in the classic layout. The caller may modify only
    /// [`Entry::access`].
    pub fn entry_at_mut(&mut self, db: u32, place: Place) -> &mut Entry {
        self.dbs[db as usize].table.at_mut(place)
    }

    /// Looks up a key's entry in the classic layout. The caller may modify only [`Entry::access`].
    pub fn entry_mut(&mut self, db: u32, key: &[u8]) -> Option<&mut Entry> {
        self.dbs
            .get_mut(db as usize)?
            .table
            .find_mut(self.seed.hash(key), key)
            .map(|e| &mut **e)
    }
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

/// Appends a value in the RDB encoding whose type byte [`encode::kind`] returns.
pub fn encode_body(value: ValueRef<'_>, limits: &Limits, out: &mut Vec<u8>) {
    encode::body_as(Dialect::needed_by(value), value, limits, out);
}

/// Decodes an RDB-encoded stream whose type byte is `kind`.
pub fn decode_stream<R: Read>(
    input: &mut Input<R>,
    kind: u8,
    limits: &Limits,
) -> Result<Stream, Error> {
    let (stream, _) = stream::read(input, kind, limits)?;
    input.take_fault().map_or(Ok(stream), Err)
}

/// Appends a stream in the RDB encoding of Redis 7.2.
pub fn encode_stream(stream: &Stream, limits: &Limits, out: &mut Vec<u8>) {
    stream::encode_as(Dialect::Redis72, stream, limits, out);
}
