//! Loads the data set from the store's rows. [`build`] produces the classic layout, and
//! [`streaming`] the compact one.
//!
//! The store is divided into key ranges ([`Part`]), and each is read on its own thread. That thread
//! also computes the hashes and digests of short strings, and partitions them so that the hash
//! table can be bulk-built. A collection is assembled once all parts have been read; its element
//! rows are matched to its key by its generation (its ID in the store). Finally the digest of the
//! result is compared with the digest recorded in the store, which detects a lost or changed row.

pub mod streaming;

use std::collections::{BTreeMap, HashMap};

use pontoon_common::background;
use pontoon_common::limits::DATABASES_MAX;

use super::deltas::{DELTA, KeyDeltas};
use super::rows::{self, Kind};
use super::value::{Coll, Entry, Value};
use super::{ClassicEntry, Keyspace, Layout, digest, lists, streams, strings};
use crate::modules::ModuleValue;
use crate::types::hash_table::{self, Table};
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

/// The rows read from one key range of the store.
pub struct Part {
    seed: Seed,
    slots: Vec<(u32, u32)>,
    strings: BTreeMap<u32, Strings>,
    collections: Vec<(u32, Box<Entry>)>,
    elements: Vec<(u64, Elements)>,
    system: Vec<(u8, Row)>,
    deltas: Vec<KeyDeltas>,
    /// The rows of the keys that have a value row, each with its access word, and those value rows.
    separate_keys: Vec<(Row, u32)>,
    values: Vec<Row>,
}

/// The short strings of one database, with their total digest and memory usage. They have no
/// element rows, so they are complete as soon as they are read.
struct Strings {
    /// The entries and their hashes, partitioned by [`Table::part`].
    items: Vec<Vec<(u64, Box<ClassicEntry>)>>,
    expires: Vec<(u64, Small)>,
    digest: u128,
    bytes: u64,
}

impl Default for Strings {
    fn default() -> Self {
        Strings {
            items: (0..hash_table::PARTS).map(|_| Vec::new()).collect(),
            expires: Vec::new(),
            digest: 0,
            bytes: 0,
        }
    }
}

impl Strings {
    fn add(&mut self, hash: u64, entry: Entry) {
        self.digest = self.digest.wrapping_add(digest::key(entry.view()));
        self.bytes += entry.bytes();
        if entry.expire_at != 0 {
            self.expires.push((entry.expire_at, entry.key.clone()));
        }

        let entry = Box::new(ClassicEntry::from_current(entry));
        self.items[Table::<Box<ClassicEntry>>::part(hash)].push((hash, entry));
    }

    fn append(&mut self, other: Strings) {
        self.digest = self.digest.wrapping_add(other.digest);
        self.bytes += other.bytes;
        self.expires.extend(other.expires);

        for (items, other_items) in self.items.iter_mut().zip(other.items) {
            background::maybe_yield();
            if items.is_empty() {
                *items = other_items
            } else {
                items.extend(other_items)
            }
        }
    }
}

/// The element rows of one collection or long string that fall within one [`Part`].
#[derive(Default)]
struct Elements(Vec<Row>);

/// The name and the value of a collection element or a system table entry, as read from its row.
type Row = (Box<[u8]>, Box<[u8]>);

impl Part {
    /// Creates an empty part of a data set whose keys are hashed with `seed`.
    pub fn new(seed: Seed) -> Part {
        Part {
            seed,
            slots: Vec::new(),
            strings: BTreeMap::new(),
            collections: Vec::new(),
            elements: Vec::new(),
            system: Vec::new(),
            deltas: Vec::new(),
            separate_keys: Vec::new(),
            values: Vec::new(),
        }
    }

    /// Adds a row of the store. If it describes a key, `access` is that key's initial eviction
    /// state.
    pub fn row(&mut self, key: &[u8], value: &[u8], access: u32) -> Result<(), Error> {
        match key.first() {
            Some(&rows::SLOT) => {
                let db = key
                    .get(1..5)
                    .and_then(|b| b.try_into().ok())
                    .map(u32::from_be_bytes);
                let slot = value.try_into().ok().map(u32::from_be_bytes);
                self.slots.push(db.zip(slot).ok_or_else(|| malformed(key))?);
            }
            _ if rows::has_separate_value(key, value) => {
                self.separate_keys
                    .push(((key.into(), value.into()), access));
            }
            Some(&rows::VALUE) => self.values.push((key.into(), value.into())),
            Some(&rows::DEAD) => {}
            Some(&rows::KEY) if key.len() >= 5 => {
                let slot = u32::from_be_bytes([key[1], key[2], key[3], key[4]]);
                let entry = empty_entry(key, value, access)?;
                match entry.value.generation() {
                    Some(_) => self.collections.push((slot, Box::new(entry))),
                    None => {
                        let hash = self.seed.hash(entry.key.as_bytes());
                        self.strings.entry(slot).or_default().add(hash, entry);
                    }
                }
            }
            Some(&rows::ELEMENT) => {
                let (generation, name) = split_element_row(key).ok_or_else(|| malformed(key))?;
                if self.elements.last().is_none_or(|(g, _)| *g != generation) {
                    self.elements.push((generation, Elements::default()));
                }
                if let Some((_, elements)) = self.elements.last_mut() {
                    elements.0.push((name.into(), value.into()));
                }
            }
            Some(&DELTA) => {
                if !self
                    .deltas
                    .last_mut()
                    .is_some_and(|last| last.add(key, value))
                {
                    let deltas = KeyDeltas::new(key, value).ok_or_else(|| malformed(key))?;
                    self.deltas.push(deltas);
                }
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

/// Creates a keyspace without keys. It gets the system tables found in `parts`, and each database's
/// number in the store (`Db::slot`).
fn without_keys(
    layout: Layout,
    parts: &mut [Part],
    recorded: &Recorded,
    limits: Limits,
) -> Result<Keyspace, Error> {
    let mut keyspace = layout.keyspace(recorded.databases, recorded.seed);
    keyspace.limits = limits;
    keyspace.limits.seed = recorded.seed;
    keyspace.next_gen = recorded.next_gen;

    for &(db, slot) in parts.iter().flat_map(|p| &p.slots) {
        ensure_database(&mut keyspace, db.max(slot))?;
        keyspace.dbs[db as usize].slot = slot;
    }
    for (table, (name, value)) in parts.iter_mut().flat_map(|p| p.system.drain(..)) {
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

/// Builds the data set from all parts, which must be in the order of their key ranges.
pub fn build(mut parts: Vec<Part>, recorded: &Recorded, limits: Limits) -> Result<Keyspace, Error> {
    let joined = join_values(&mut parts, recorded.seed)?;
    parts.push(joined);

    let mut keyspace = without_keys(Layout::Classic, &mut parts, recorded, limits)?;
    let by_slot = databases_by_slot(&keyspace);
    let database = |keyspace: &mut Keyspace, slot: u32| database_of(keyspace, &by_slot, slot);

    let mut strings: BTreeMap<u32, Strings> = BTreeMap::new();
    let mut collections: HashMap<u64, (u32, Box<Entry>)> = HashMap::new();
    let mut elements = Vec::new();
    let mut deltas = Vec::new();
    for part in parts {
        for (slot, more) in part.strings {
            strings
                .entry(database(&mut keyspace, slot)?)
                .or_default()
                .append(more);
        }
        for (slot, entry) in part.collections {
            if let Some(generation) = entry.value.generation() {
                collections.insert(generation, (database(&mut keyspace, slot)?, entry));
            }
        }
        elements.extend(part.elements);
        deltas.extend(part.deltas);
    }

    for (db, strings) in strings {
        let db = &mut keyspace.dbs[db as usize];
        db.table = Table::of_parts(strings.items);
        db.expires = strings.expires.into_iter().collect();
        db.digest = strings.digest;
        db.bytes = strings.bytes;
    }

    for (generation, part) in elements {
        background::step();
        // Element rows that match no key belong to a deleted collection, and are ignored.
        if let Some((_, entry)) = collections.get_mut(&(generation & !rows::EXPIRY_BIT)) {
            for (name, value) in part.0 {
                add_element_row(
                    &mut entry.value,
                    generation,
                    &name,
                    &value,
                    &keyspace.limits,
                )
                .ok_or_else(|| malformed(&entry.key))?;
            }
        }
    }

    for (_, (db, mut entry)) in collections {
        background::step();
        entry.value.recompute_sum();
        keyspace.put_entry(db, entry);
    }

    apply_deltas(&mut keyspace, deltas.into_iter())?;
    check_digest(&keyspace, recorded)?;
    Ok(keyspace)
}

/// Moves the keys that have a value row from `parts` to a new part, together with their values.
fn join_values(parts: &mut [Part], seed: Seed) -> Result<Part, Error> {
    let keys = parts.iter_mut().flat_map(|p| p.separate_keys.drain(..));
    let keys: Vec<_> = keys.collect();
    let mut values = parts.iter_mut().flat_map(|p| p.values.drain(..));

    let mut joined = Part::new(seed);
    for ((row, value), access) in keys {
        let join = |(value_row, bytes): Row| rows::join((&row, &value), (&value_row, &bytes));
        let value = values.next().and_then(join);
        joined.row(&row, &value.ok_or_else(|| malformed(&row))?, access)?;
    }
    values
        .next()
        .map_or(Ok(joined), |(row, _)| Err(malformed(&row)))
}

fn apply_deltas(
    keyspace: &mut Keyspace,
    mut all: impl Iterator<Item = KeyDeltas>,
) -> Result<(), Error> {
    all.try_for_each(|deltas| {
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
