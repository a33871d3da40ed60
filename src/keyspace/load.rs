//! Loads the data set from the store's rows. [`build`] produces the classic layout, and
//! [`streaming`] the compact one.
//!
//! Each partition is read in key order on its own thread: first the keys, then the elements, which
//! refer to their key by generation. Strings are hashed and digested on the reading thread and
//! distributed so that the table is built in one step. Collections wait for all their elements. The
//! result is compared with the digest recorded with the rows, which detects a lost or changed row.

pub mod streaming;

use std::collections::{BTreeMap, HashMap};

use pontoon_common::background;
use pontoon_common::limits::DATABASES_MAX;

use super::deltas::{DELTA, KeyDeltas};
use super::rows::{self, Kind};
use super::value::{Coll, Entry, Value};
use super::{Keyspace, Layout, digest, lists, streams, strings};
use crate::types::hash_table::{self, Table};
use crate::types::{Hash, Limits, List, Seed, Set, Small, Str, Stream, ZSet};

/// Rows that do not make a data set.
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

/// The rows of one part.
pub struct Part {
    seed: Seed,
    slots: Vec<(u32, u32)>,
    strings: BTreeMap<u32, Strings>,
    owners: Vec<(u32, Box<Entry>)>,
    elements: Vec<(u64, Elements)>,
    system: Vec<(u8, Row)>,
    deltas: Vec<KeyDeltas>,
}

/// The keys of one slot that need no other row, and what a database knows of its keys.
struct Strings {
    /// By [`Table::part`], with their hashes.
    items: Vec<Vec<(u64, Box<Entry>)>>,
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
    fn take(&mut self, hash: u64, entry: Box<Entry>) {
        self.digest = self.digest.wrapping_add(digest::key(&entry));
        self.bytes += entry.bytes();
        if entry.expire_at != 0 {
            self.expires.push((entry.expire_at, entry.key.clone()));
        }
        self.items[Table::<Box<Entry>>::part(hash)].push((hash, entry));
    }

    fn append(&mut self, other: Strings) {
        self.digest = self.digest.wrapping_add(other.digest);
        self.bytes += other.bytes;
        self.expires.extend(other.expires);
        for (mine, theirs) in self.items.iter_mut().zip(other.items) {
            background::maybe_yield();
            if mine.is_empty() {
                *mine = theirs
            } else {
                mine.extend(theirs)
            }
        }
    }
}

/// The elements of one generation that one part saw.
#[derive(Default)]
struct Elements(Vec<Row>);

/// An element's name in its row, and its value.
type Row = (Box<[u8]>, Box<[u8]>);

impl Part {
    /// Of a data set whose keys are hashed with `seed`.
    pub fn new(seed: Seed) -> Part {
        Part {
            seed,
            slots: Vec::new(),
            strings: BTreeMap::new(),
            owners: Vec::new(),
            elements: Vec::new(),
            system: Vec::new(),
            deltas: Vec::new(),
        }
    }

    /// Takes one row.
    pub fn row(&mut self, key: &[u8], value: &[u8], now_access: u32) -> Result<(), Error> {
        match key.first() {
            Some(&rows::SLOT) => {
                let db = key
                    .get(1..5)
                    .and_then(|b| b.try_into().ok())
                    .map(u32::from_be_bytes);
                let slot = value.try_into().ok().map(u32::from_be_bytes);
                self.slots.push(db.zip(slot).ok_or_else(|| malformed(key))?);
            }
            Some(&rows::KEY) if key.len() >= 5 => {
                let slot = u32::from_be_bytes([key[1], key[2], key[3], key[4]]);
                let entry = Box::new(empty_entry(key, value, now_access)?);
                match entry.value.generation() {
                    Some(_) => self.owners.push((slot, entry)),
                    None => {
                        let hash = self.seed.hash(entry.key.as_bytes());
                        self.strings.entry(slot).or_default().take(hash, entry);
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

/// What was recorded with the rows.
#[derive(Debug, Clone, Copy)]
pub struct Recorded {
    pub databases: u32,
    pub seed: Seed,
    pub next_gen: u64,
    pub digest: u128,
}

fn room_for(ks: &mut Keyspace, db: u32) -> Result<(), Error> {
    if ks.room_for(db) {
        Ok(())
    } else {
        Err(Error::Databases(db, DATABASES_MAX))
    }
}

/// A data set with the slots and system tables of all parts, and no keys.
fn without_keys(
    layout: Layout,
    parts: &mut [Part],
    recorded: &Recorded,
    limits: Limits,
) -> Result<Keyspace, Error> {
    let mut ks = layout.keyspace(recorded.databases, recorded.seed);
    ks.limits = limits;
    ks.limits.seed = recorded.seed;
    ks.next_gen = recorded.next_gen;
    for &(db, slot) in parts.iter().flat_map(|p| &p.slots) {
        room_for(&mut ks, db.max(slot))?;
        ks.dbs[db as usize].slot = slot;
    }
    for (table, (name, value)) in parts.iter_mut().flat_map(|p| p.system.drain(..)) {
        ks.system.set(table, &name, Some(value.into()));
    }
    Ok(ks)
}

fn databases_by_slot(ks: &Keyspace) -> HashMap<u32, u32> {
    ks.dbs.iter().map(|db| db.slot).zip(0..).collect()
}

fn database_of(ks: &mut Keyspace, by_slot: &HashMap<u32, u32>, slot: u32) -> Result<u32, Error> {
    match by_slot.get(&slot) {
        Some(db) => Ok(*db),
        // A database beyond the configured ones that was never swapped.
        None => room_for(ks, slot).map(|()| slot),
    }
}

fn check_digest(ks: &Keyspace, recorded: &Recorded) -> Result<(), Error> {
    let found = ks.digest();
    if found != recorded.digest {
        return Err(Error::Digest {
            found,
            recorded: recorded.digest,
        });
    }
    Ok(())
}

/// Builds the data set of all parts, in the order of their key ranges.
pub fn build(mut parts: Vec<Part>, recorded: &Recorded, limits: Limits) -> Result<Keyspace, Error> {
    let mut ks = without_keys(Layout::Classic, &mut parts, recorded, limits)?;
    let by_slot = databases_by_slot(&ks);
    let database = |ks: &mut Keyspace, slot: u32| database_of(ks, &by_slot, slot);
    let mut strings: BTreeMap<u32, Strings> = BTreeMap::new();
    let mut owners: HashMap<u64, (u32, Box<Entry>)> = HashMap::new();
    let mut elements = Vec::new();
    let mut deltas = Vec::new();
    for part in parts {
        for (slot, more) in part.strings {
            strings
                .entry(database(&mut ks, slot)?)
                .or_default()
                .append(more);
        }
        for (slot, entry) in part.owners {
            if let Some(generation) = entry.value.generation() {
                owners.insert(generation, (database(&mut ks, slot)?, entry));
            }
        }
        elements.extend(part.elements);
        deltas.extend(part.deltas);
    }
    for (db, strings) in strings {
        let db = &mut ks.dbs[db as usize];
        db.table = Table::of_parts(strings.items);
        db.expires = strings.expires.into_iter().collect();
        db.digest = strings.digest;
        db.bytes = strings.bytes;
    }
    for (generation, part) in elements {
        background::step();
        // Elements without a key: a deletion of theirs that was not written with the key's. Ignored.
        if let Some((_, entry)) = owners.get_mut(&(generation & !rows::EXPIRY_BIT)) {
            for (name, value) in part.0 {
                fill(&mut entry.value, generation, &name, &value, &ks.limits)
                    .ok_or_else(|| malformed(&entry.key))?;
            }
        }
    }
    for (_, (db, mut entry)) in owners {
        background::step();
        digest::resum(&mut entry.value);
        ks.put_entry(db, entry);
    }
    apply_deltas(&mut ks, deltas.into_iter())?;
    check_digest(&ks, recorded)?;
    Ok(ks)
}

fn apply_deltas(ks: &mut Keyspace, mut all: impl Iterator<Item = KeyDeltas>) -> Result<(), Error> {
    all.try_for_each(|deltas| {
        deltas
            .load_into(ks)
            .ok_or_else(|| malformed(deltas.key_row()))
    })
}

/// The entry that a key's row describes, without its elements.
fn empty_entry(key: &[u8], value: &[u8], access: u32) -> Result<Entry, Error> {
    let name = key.get(5..).filter(|_| key[0] == rows::KEY);
    let (name, (expire_at, kind)) = name
        .zip(rows::read_key(value))
        .ok_or_else(|| malformed(key))?;
    let value = match kind {
        Kind::Str(s) => Value::Str(Str::new(s)),
        Kind::Long { generation, len } => {
            let len = u32::try_from(len).map_err(|_| malformed(key))?;
            let zeros = vec![0; len as usize];
            Value::Long(Box::new(Coll::new(generation, Str::buffer(zeros))))
        }
        Kind::List(g) => Value::List(Box::new(Coll::new(g, List::new()))),
        Kind::Set(g) => Value::Set(Box::new(Coll::new(g, Set::new()))),
        Kind::Hash(g) => Value::Hash(Box::new(Coll::new(g, Hash::new()))),
        Kind::ZSet(g) => Value::ZSet(Box::new(Coll::new(g, ZSet::new()))),
        Kind::Stream(g) => Value::Stream(Box::new(Coll::new(g, Stream::new()))),
    };
    Ok(Entry {
        key: Small::new(name),
        value,
        expire_at,
        access,
    })
}

/// The generation and the element in the key of an element's row.
fn split_element_row(key: &[u8]) -> Option<(u64, &[u8])> {
    let (generation, name) = key.strip_prefix(&[rows::ELEMENT])?.split_first_chunk()?;
    Some((u64::from_be_bytes(*generation), name))
}

/// Adds one element row to a value. Rows must arrive in key order. Returns `None` for a malformed
/// row.
fn fill(
    into: &mut Value,
    generation: u64,
    name: &[u8],
    value: &[u8],
    limits: &Limits,
) -> Option<()> {
    match into {
        // Expiry times sort after all fields.
        Value::Hash(c) if generation & rows::EXPIRY_BIT != 0 => {
            c.data.set_expiry(name, rows::read_field_expiry(value)?)?;
        }
        _ if generation & rows::EXPIRY_BIT != 0 => return None,
        Value::Str(_) => {}
        Value::Long(c) => strings::load_row(&mut c.data, name, value)?,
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
