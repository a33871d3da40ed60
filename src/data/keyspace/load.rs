//! Decodes the store's rows for a load of the data set, which [`streaming`] drives.
//!
//! A collection's element rows are matched to its key by its generation (its ID in the store).
//! Finally the digest of the result is compared with the digest recorded in the store, which
//! detects a lost or changed row.

pub mod streaming;

use std::collections::HashMap;

use pontoon_common::limits::DATABASES_MAX;

use super::deltas::KeyDeltas;
use super::rows::{self, Kind};
use super::value::{Coll, Entry, Value};
use super::{Keyspace, lists, streams, strings};
use crate::modules::ModuleValue;
use crate::types::{Hash, Limits, List, Seed, Set, Small, Str, Stream, ZSet};

/// The store's rows do not form a valid data set.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("the store has a malformed row: {0}")]
    Malformed(String),
    #[error("the store refers to database {0}, but a service has at most {1} databases")]
    Databases(u32, u32),
    #[error(
        "the data loaded from the store has digest {found:032x}, but {recorded:032x} was recorded"
    )]
    Digest { found: u128, recorded: u128 },
}

fn malformed(key: &[u8]) -> Error {
    Error::Malformed(String::from_utf8_lossy(key).into_owned())
}

/// The rows that belong to no key.
#[derive(Default)]
struct Metadata {
    /// The number of each swapped database, and its number in the store (`Db::slot`).
    slots: Vec<(u32, u32)>,
    /// The entries of the system tables, each with the number of its table.
    system: Vec<(u8, Row)>,
}

/// The name and the value of an entry in a system table.
type Row = (Box<[u8]>, Box<[u8]>);

impl Metadata {
    fn add_row(&mut self, key: &[u8], value: &[u8]) -> Result<(), Error> {
        match key.first() {
            Some(&rows::SLOT) => {
                let db = key
                    .get(1..5)
                    .and_then(|b| b.try_into().ok())
                    .map(u32::from_be_bytes);
                let slot = value.try_into().ok().map(u32::from_be_bytes);
                self.slots.push(db.zip(slot).ok_or_else(|| malformed(key))?);
            }
            Some(&rows::SYSTEM) if key.len() >= 2 => {
                self.system.push((key[1], (key[2..].into(), value.into())));
            }
            _ => return Err(malformed(key)),
        }
        Ok(())
    }
}

/// The metadata that the store recorded with the rows.
#[derive(Debug, Clone, Copy)]
pub struct Recorded {
    pub databases: u32,
    pub seed: Seed,
    pub next_gen: u64,
    pub digest: u128,
}

fn ensure_database(keyspace: &mut Keyspace, db: u32) -> Result<(), Error> {
    if keyspace.ensure_database(db) {
        Ok(())
    } else {
        Err(Error::Databases(db, DATABASES_MAX))
    }
}

/// Creates a keyspace without keys. It gets the system tables, and each database's number in the
/// store (`Db::slot`).
fn without_keys(
    metadata: Metadata,
    recorded: &Recorded,
    limits: Limits,
) -> Result<Keyspace, Error> {
    let mut keyspace = Keyspace::new(recorded.databases, recorded.seed);
    keyspace.limits = limits;
    keyspace.limits.seed = recorded.seed;
    keyspace.next_gen = recorded.next_gen;

    for (db, slot) in metadata.slots {
        ensure_database(&mut keyspace, db.max(slot))?;
        keyspace.dbs[db as usize].slot = slot;
    }
    for (table, (name, value)) in metadata.system {
        keyspace.system.set(table, &name, Some(value.into()));
    }
    Ok(keyspace)
}

fn databases_by_slot(keyspace: &Keyspace) -> HashMap<u32, u32> {
    keyspace.dbs.iter().map(|db| db.slot).zip(0..).collect()
}

fn database_of(
    keyspace: &mut Keyspace,
    by_slot: &HashMap<u32, u32>,
    slot: u32,
) -> Result<u32, Error> {
    match by_slot.get(&slot) {
        Some(db) => Ok(*db),
        // The slot belongs to a database above the configured count that was never swapped, so the
        // database's number equals the slot.
        None => ensure_database(keyspace, slot).map(|()| slot),
    }
}

fn check_digest(keyspace: &Keyspace, recorded: &Recorded) -> Result<(), Error> {
    let found = keyspace.digest();
    if found != recorded.digest {
        return Err(Error::Digest {
            found,
            recorded: recorded.digest,
        });
    }
    Ok(())
}

fn apply_deltas(keyspace: &mut Keyspace, deltas: Option<KeyDeltas>) -> Result<(), Error> {
    deltas.map_or(Ok(()), |deltas| {
        deltas
            .load_into(keyspace)
            .ok_or_else(|| malformed(deltas.key_row()))
    })
}

/// Decodes a key's row into an entry; see [`empty_value`].
fn empty_entry(key: &[u8], value: &[u8], access: u32) -> Result<Entry, Error> {
    let name = key.get(5..).filter(|_| key[0] == rows::KEY);
    let (name, (expire_at, kind)) = name
        .zip(rows::read_key(value))
        .ok_or_else(|| malformed(key))?;

    Ok(Entry {
        key: Small::new(name),
        value: empty_value(&kind).ok_or_else(|| malformed(key))?,
        expire_at,
        access,
    })
}

/// Returns the value that a key's row describes, before its element rows are added. A collection
/// starts empty, and a long string as zeros.
pub(crate) fn empty_value(kind: &Kind<'_>) -> Option<Value> {
    let zeros = |len: u64| u32::try_from(len).ok().map(|len| vec![0; len as usize]);
    Some(match *kind {
        Kind::Str(bytes) => Value::Str(Str::new(bytes)),
        Kind::Long { generation, len } => {
            Value::Long(Box::new(Coll::new(generation, Str::buffer(zeros(len)?))))
        }
        Kind::Module(bytes) => Value::Module(ModuleValue::new(bytes.to_vec())),
        Kind::LongModule { generation, len } => {
            let module = ModuleValue::new(zeros(len)?);
            Value::LongModule(Box::new(Coll::new(generation, module)))
        }
        Kind::List(generation) => Value::List(Box::new(Coll::new(generation, List::new()))),
        Kind::Set(generation) => Value::Set(Box::new(Coll::new(generation, Set::new()))),
        Kind::Hash(generation) => Value::Hash(Box::new(Coll::new(generation, Hash::new()))),
        Kind::ZSet(generation) => Value::ZSet(Box::new(Coll::new(generation, ZSet::new()))),
        Kind::Stream(generation) => Value::Stream(Box::new(Coll::new(generation, Stream::new()))),
    })
}

/// Completes a value to which all element rows have been added.
pub(crate) fn finish_value(value: &mut Value) {
    if let Value::ZSet(zset) = value {
        zset.data.fill_nodes();
    }
    value.recompute_sum();
}

/// Splits the key of an element row into the collection's generation and the element's name.
fn split_element_row(key: &[u8]) -> Option<(u64, &[u8])> {
    let (generation, name) = key.strip_prefix(&[rows::ELEMENT])?.split_first_chunk()?;
    Some((u64::from_be_bytes(*generation), name))
}

/// Adds one element row to a value. Rows must arrive in key order. Returns `None` for a malformed
/// row.
pub(crate) fn add_element_row(
    target: &mut Value,
    generation: u64,
    name: &[u8],
    value: &[u8],
    limits: &Limits,
) -> Option<()> {
    match target {
        // The rows of expiry times sort after those of all fields, so the field is already loaded.
        Value::Hash(c) if generation & rows::EXPIRY_BIT != 0 => {
            c.data.set_expiry(name, rows::read_field_expiry(value)?)?;
        }
        _ if generation & rows::EXPIRY_BIT != 0 => return None,
        Value::Str(_) | Value::Module(_) => {}
        Value::Long(c) => strings::load_row(&mut c.data, name, value)?,
        Value::LongModule(c) => strings::load_row(&mut c.data, name, value)?,
        Value::List(c) => lists::load_row(&mut c.data, name, value, limits)?,
        Value::Set(c) => {
            c.data.insert(name, limits);
        }
        Value::Hash(c) => {
            c.data.set(name, value, limits);
        }
        Value::Stream(c) => streams::load_row(&mut c.data, name, value, limits)?,
        Value::ZSet(c) => {
            let score = f64::from_bits(u64::from_be_bytes(value.try_into().ok()?));
            c.data.insert(name, score, limits);
        }
    }
    Some(())
}
