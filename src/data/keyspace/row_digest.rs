//! Computes the digest of a data set from the store's rows, without building the data set.
//!
//! A collection or long string takes two steps: [`RowDigest::add_row`] reads the key's row, and the
//! caller then passes the element rows, in order, to a [`KeyDigest`].
//!
//! Invariants: the result equals [`Keyspace::digest`] of the loaded rows. Memory grows only with
//! the number of databases and with the system tables.

use std::collections::BTreeMap;

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_128;

use crate::mutation::codec::{get_bytes, get_id, get_u64};
use crate::rows::{self, Kind};
use crate::strings::{Chunk, ChunkReader};
use crate::types::Seed;
use crate::types::stream::{Header, Id};
use crate::value::STR_ROW_MAX;
use crate::{Keyspace, digest, streams};

/// The type bytes that start the names of a stream's rows. They must match the private constants in
/// `streams`.
const STREAM_HEADER: u8 = 0;
const STREAM_CONSUMER: u8 = 3;
const STREAM_PENDING: u8 = 4;

/// The result of adding a row.
pub enum Added {
    Done,
    /// The row is a key whose element rows have this generation. The caller must pass those rows to
    /// a [`KeyDigest`], and then call [`RowDigest::add_key`].
    NeedsElements(u64),
}

/// Accumulates the digest of a data set from its rows. Its methods return `None` for a malformed
/// row.
pub struct RowDigest {
    /// Holds the system tables, and no keys.
    keyspace: Keyspace,
    /// Maps a slot in the store to its database number, for the databases that SWAPDB has swapped.
    databases: BTreeMap<u32, u32>,
    /// The sum of the keys' digests for each database, by its number in the store (`Db::slot`).
    sums: BTreeMap<u32, u128>,
    keys: u64,
}

impl Default for RowDigest {
    fn default() -> RowDigest {
        RowDigest {
            keyspace: Keyspace::new(1, Seed::default()),
            databases: BTreeMap::new(),
            sums: BTreeMap::new(),
            keys: 0,
        }
    }
}

impl RowDigest {
    /// Adds any row but that of an element, a delta or a value. A key's row must come from
    /// a [`crate::tiering::Resolver`].
    pub fn add_row(&mut self, row: &[u8], value: &[u8]) -> Option<Added> {
        match row {
            [rows::KEY, ..] => {
                let key = KeyDigest::new(row, value)?;
                match key.generation() {
                    Some(generation) => return Some(Added::NeedsElements(generation)),
                    None => self.add_key(key)?,
                }
            }
            [rows::DEAD, ..] => {}
            [rows::SLOT, db @ ..] => {
                self.databases.insert(parse_u32(value)?, parse_u32(db)?);
            }
            [rows::SYSTEM, table, name @ ..] => {
                let value = Bytes::copy_from_slice(value);
                self.keyspace.system.set(*table, name, Some(value));
            }
            _ => return None,
        }
        Some(Added::Done)
    }

    /// Adds a key's digest to the total. All of the key's element rows must have been added to
    /// `key`. Returns `None` if the summary in the key's row has another digest.
    #[must_use]
    pub fn add_key(&mut self, key: KeyDigest<'_>) -> Option<()> {
        let sum = self.sums.entry(key.slot).or_default();
        let recorded = key.recorded;
        let digest = key.finish();

        *sum = sum.wrapping_add(digest);
        self.keys += 1;
        recorded
            .is_none_or(|recorded| recorded == digest)
            .then_some(())
    }

    /// Returns the digest of the data set and its number of keys.
    pub fn finish(mut self) -> Option<(u128, u64)> {
        for (slot, sum) in self.sums {
            let db = self.databases.get(&slot).copied().unwrap_or(slot);
            self.keyspace.ensure_database(db).then_some(())?;
            let total = &mut self.keyspace.dbs[db as usize].digest;
            *total = total.wrapping_add(sum);
        }
        Some((self.keyspace.digest(), self.keys))
    }
}

fn parse_u32(bytes: &[u8]) -> Option<u32> {
    bytes.try_into().ok().map(u32::from_be_bytes)
}

/// Accumulates the digest of one key from its rows. Its methods return `None` for a malformed row.
pub struct KeyDigest<'a> {
    slot: u32,
    name: &'a [u8],
    expire_at: u64,
    kind: Kind<'a>,
    /// The digest in the summary, if the key's row has one.
    recorded: Option<u128>,
    /// The type's number in the key's row, which is also its number in the digest.
    type_number: u8,
    /// The sum of the elements' digests.
    sum: u64,
    /// The number of elements added so far or, for a long string, the number of bytes.
    len: u64,
    stream: Header,
    string: ChunkReader,
}

impl<'a> KeyDigest<'a> {
    /// Starts a digest from the key's own row, before any element rows are added.
    pub fn new(row: &'a [u8], value: &'a [u8]) -> Option<KeyDigest<'a>> {
        let (slot, name) = row.strip_prefix(&[rows::KEY])?.split_at_checked(4)?;
        let (expire_at, kind) = rows::read_key(value)?;
        let string_len = match kind {
            Kind::Long { len, .. } | Kind::LongModule { len, .. } => {
                u32::try_from(len).ok()? as usize
            }
            _ => 0,
        };

        Some(KeyDigest {
            slot: parse_u32(slot)?,
            name,
            expire_at,
            kind,
            recorded: rows::read_summary(value).map(|(_, summary)| summary.digest),
            type_number: value[0],
            sum: 0,
            len: 0,
            stream: Header::default(),
            string: ChunkReader::new(string_len),
        })
    }

    fn generation(&self) -> Option<u64> {
        crate::owners::generation_of(&self.kind)
    }

    fn add_term(&mut self, term: u64) {
        self.sum = self.sum.wrapping_add(term);
    }

    /// Adds the key's next element row. `name` is the part of the row key after the generation.
    pub fn add_element(&mut self, name: &[u8], value: &[u8]) -> Option<()> {
        let term = match self.kind {
            Kind::Str(_) | Kind::Module(_) => return None,
            Kind::Long { len, .. } | Kind::LongModule { len, .. } => {
                return self.add_string_row(len, name, value);
            }
            Kind::Stream(_) => return self.add_stream_row(name, value),
            Kind::List(_) => digest::list_row(name, value)?,
            Kind::Set(_) => digest::element(&[name]),
            Kind::Hash(_) => digest::element(&[name, value]),
            Kind::ZSet(_) => digest::zset_element(name, f64::from_be_bytes(value.try_into().ok()?)),
        };

        self.add_term(term);
        self.len += 1;
        Some(())
    }

    /// Adds the row of a hash field's expiry time; see [`rows::expiry_generation`].
    pub fn add_field_expiry(&mut self, field: &[u8], value: &[u8]) -> Option<()> {
        let at = rows::read_field_expiry(value)?;
        matches!(self.kind, Kind::Hash(_)).then(|| self.add_term(digest::field_expiry(field, at)))
    }

    fn add_string_row(&mut self, string_len: u64, name: &[u8], value: &[u8]) -> Option<()> {
        if let Some(chunk) = self.string.row(name, value).ok()? {
            self.add_stored_chunk(string_len, &chunk);
        }
        Some(())
    }

    /// Adds a chunk of a long string to the digest. Any preceding chunks that have no rows are
    /// first added as zeros.
    fn add_stored_chunk(&mut self, string_len: u64, chunk: &Chunk) {
        while self.len < chunk.start as u64 {
            self.add_chunk(string_len, &[]);
        }
        if self.len < string_len {
            self.add_chunk(string_len, &chunk.bytes);
        }
    }

    fn add_chunk(&mut self, string_len: u64, stored: &[u8]) {
        let index = self.len / STR_ROW_MAX as u64;
        let mut chunk = stored.to_vec();
        chunk.resize(STR_ROW_MAX.min((string_len - self.len) as usize), 0);

        self.add_term(if self.string.is_digested_by_piece() {
            digest::pieces(self.len as usize, stored)
        } else {
            digest::element(&[&index.to_le_bytes(), &chunk])
        });
        self.len += chunk.len() as u64;
    }

    fn add_stream_row(&mut self, name: &[u8], value: &[u8]) -> Option<()> {
        let rest = &mut &value[..];
        match name {
            [STREAM_HEADER] => {
                self.stream = Header {
                    last: get_id(rest).ok()?,
                    max_deleted: get_id(rest).ok()?,
                    added: get_u64(rest).ok()?,
                };
            }
            [streams::ENTRY, id_bytes @ ..] => {
                let id = Id::from_be_bytes(id_bytes.try_into().ok()?);
                let added = get_u64(rest).ok()?;
                if id > self.stream.last {
                    self.stream.last = id;
                    self.stream.added = added;
                }

                self.add_term(digest::element(&[&[streams::ENTRY], id_bytes, rest]));
                self.len += 1;
            }
            [streams::GROUP | STREAM_CONSUMER, ..] => {
                self.add_term(digest::element(&[name, value]));
            }
            [STREAM_PENDING, ..] => {
                let _time = get_u64(rest).ok()?;
                let _count = get_u64(rest).ok()?;
                let _consumer = get_bytes(rest).ok()?;

                // The row of an entry released by XNACK ends with its rank in the release order.
                // Hash that rank as 0, as `streams::pending_digest` does.
                let mut counted = value[..value.len() - rest.len()].to_vec();
                if !rest.is_empty() {
                    get_u64(rest).ok()?;
                    counted.push(0);
                }
                self.add_term(digest::element(&[name, &counted]));
            }
            _ => return None,
        }
        Some(())
    }

    /// Returns the key's digest. It must hash the same bytes as [`digest::key`].
    fn finish(mut self) -> u128 {
        let mut bytes = smallvec::SmallVec::<u8, 512>::new();
        bytes.extend_from_slice_copy(&(self.name.len() as u32).to_le_bytes());
        bytes.extend_from_slice_copy(self.name);
        bytes.extend_from_slice_copy(&self.expire_at.to_le_bytes());

        match self.kind {
            Kind::Str(string) | Kind::Module(string) => {
                bytes.push(self.type_number);
                bytes.extend_from_slice_copy(string);
                return xxh3_128(&bytes);
            }
            Kind::Long { len, .. } | Kind::LongModule { len, .. } => {
                if let Some(chunk) = self.string.finish() {
                    self.add_stored_chunk(len, &chunk);
                }
                while self.len < len {
                    self.add_chunk(len, &[]);
                }
            }
            Kind::List(_) | Kind::Set(_) | Kind::Hash(_) | Kind::ZSet(_) => {}
            Kind::Stream(_) => {
                let header = self.stream;
                for number in [header.last, header.max_deleted, header.added.into()] {
                    bytes.extend_from_slice_copy(&number.to_le_bytes());
                }
            }
        }

        bytes.push(self.type_number);
        bytes.extend_from_slice_copy(&self.sum.to_le_bytes());
        bytes.extend_from_slice_copy(&self.len.to_le_bytes());
        xxh3_128(&bytes)
    }
}
