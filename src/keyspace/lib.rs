//! The data set in memory: databases of keys that only mutations can change. This crate also has
//! the data structures (`types`), the mutations (`mutation`) and Redis's serialization (`rdb`).
//!
//! Invariant: every change goes through [`Keyspace::apply`]; commands only read. The primary and
//! its standbys therefore run the same code, and equal mutations produce equal data, digests and
//! store rows. An expired key stays until a mutation deletes it; callers check for expiry against
//! the cluster time ([`Entry::expired`]).

pub mod apply;
mod collections;
mod compact;
pub mod deltas;
pub mod digest;
mod edits;
mod entries;
pub mod evict;
mod field_expiry;
pub mod hints;
pub mod keys;
pub mod lazyfree;
pub mod limits;
mod lists;
pub mod load;
pub mod mutation;
pub mod owners;
pub mod rdb;
pub mod row_digest;
pub mod rows;
pub mod rules;
pub mod sequence;
pub mod streams;
pub mod strings;
pub mod system;
#[cfg(test)]
mod tests;
pub mod types;
pub mod undo;
pub mod value;

use std::collections::BTreeSet;

use pontoon_common::limits::DATABASES_MAX;
use pontoon_common::write_batch::WriteBatch;
use pontoon_resp::number::parse_u64;

use crate::compact::Compact;
use crate::types::{Keyed, Limits, Place, Seed, Small, Table};

pub use apply::Diverged;
pub use compact::defrag::DefragPass;
pub use keys::{KeyRef, Keys, Layout, Position};
pub use lazyfree::{Freed, Garbage};
pub use sequence::Sequence;
pub use system::System;
pub use undo::{Undo, Undos};
pub use value::{Coll, Entry, Value};

/// The key in database 0 in which `pontoon import` saves its position. To the server it is a key
/// like any other.
pub const IMPORT: &[u8] = b"pontoon:import";
/// The row of [`system::Table::Source`] that holds an import's lease. Its first word is the cluster
/// time until which key expiry is suspended.
pub const IMPORT_LEASE: &[u8] = b"import";

/// What applying a mutation leaves for others to do.
#[derive(Default)]
pub struct Effects {
    /// The rows that the store is to write, in order.
    pub rows: WriteBatch,
    /// How to take the changes back, latest last; `None` where nothing will be undone.
    pub undo: Option<Undos>,
    /// What a new key's access clock or counter begins with; see `evict`.
    pub access: u32,
    /// Values that were replaced and are large: to be freed away from requests.
    pub garbage: Garbage,
}

impl Effects {
    /// Notes how a step is undone, where steps are.
    fn undo_by(&mut self, step: impl FnOnce() -> Undo) {
        if let Some(undo) = &mut self.undo {
            undo.push(step());
        }
    }

    /// Likewise for a step of one element of the value of `key`.
    fn undo_element_by(&mut self, key: &[u8], step: impl FnOnce(undo::Key) -> Undo) {
        if let Some(undo) = &mut self.undo {
            let key = undo.key(key);
            undo.push(step(key));
        }
    }

    /// Bytes that the effects take, about.
    pub fn weight(&self) -> usize {
        self.rows.len() + self.undo.as_ref().map_or(0, Undos::weight)
    }

    /// Effects that can be taken back.
    pub fn undoable() -> Self {
        Effects {
            undo: Some(Undos::default()),
            ..Effects::default()
        }
    }
}

/// One database. In the compact layout `table` and `expires` stay empty; see [`keys`].
pub struct Db {
    /// Keys in hash order.
    pub table: Table<Box<Entry>>,
    /// The keys that expire, soonest first.
    pub expires: BTreeSet<(u64, Small)>,
    /// Sum of the keys' digests, wrapping.
    pub digest: u128,
    /// Estimated bytes of keys and values.
    pub bytes: u64,
    /// Values that have rows under a generation.
    pub generations: usize,
    /// Under which number the store keeps this database's rows: databases swap without rewriting.
    pub slot: u32,
}

impl Db {
    fn new(slot: u32) -> Self {
        Db {
            table: Table::new(),
            expires: BTreeSet::new(),
            digest: 0,
            bytes: 0,
            generations: 0,
            slot,
        }
    }

    /// The number of keys, expired ones that were not yet deleted included.
    pub fn len(&self) -> usize {
        self.table.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// The setting that says how many databases there are.
const SETTING: &[u8] = b"databases";

/// All databases of a service.
pub struct Keyspace {
    /// Hash seed: the same at all nodes, so that a SCAN cursor means the same everywhere.
    pub seed: Seed,
    /// Thresholds of the compact encodings. They shape memory, not meaning.
    pub limits: Limits,
    /// Scripts, functions, users.
    pub system: System,
    /// Those that were needed so far: they come when a key or the setting asks for them, and stay.
    dbs: Vec<Db>,
    /// What stands for one that nothing needed yet.
    none: Db,
    /// How many there are where no setting says otherwise.
    configured: u32,
    next_gen: u64,
    /// What the next eviction looks at again; see `evict`.
    nearly_evicted: evict::Keys,
    usage: evict::Usage,
    /// The hashes with expiring fields, by the slot of their database.
    hashes_by_slot: Vec<field_expiry::Hashes>,
    /// The keys that have delta rows, by the slot of their database.
    deltas_by_slot: Vec<deltas::Index>,
    layout: Layout,
    /// In the compact layout, one table for each of `dbs`.
    compact: Compact,
}

impl Keyed for Box<Entry> {
    fn key(&self) -> &[u8] {
        self.key.as_bytes()
    }
}

impl Keyspace {
    /// An empty data set of that many databases, where no setting says otherwise.
    pub fn new(databases: u32, seed: Seed) -> Self {
        Keyspace::with_layout(Layout::of_process(), databases, seed)
    }

    fn with_layout(layout: Layout, databases: u32, seed: Seed) -> Self {
        let mut keyspace = Keyspace {
            seed,
            limits: Limits::new(seed),
            system: System::default(),
            dbs: Vec::new(),
            none: Db::new(u32::MAX),
            configured: databases,
            next_gen: 1,
            nearly_evicted: evict::Keys::new(),
            usage: evict::Usage::default(),
            hashes_by_slot: Vec::new(),
            deltas_by_slot: Vec::new(),
            layout,
            compact: Compact::default(),
        };
        keyspace.grow_to(databases);
        keyspace
    }

    fn grow_to(&mut self, databases: u32) {
        self.dbs.extend((self.databases()..databases).map(Db::new));
        if self.layout == Layout::Compact {
            let tables = self.compact.tables_mut();
            tables.resize_with(self.dbs.len(), Default::default);
        }
    }

    /// Takes a hash seed; the data set must be empty.
    pub fn set_seed(&mut self, seed: Seed) {
        self.seed = seed;
        self.limits.seed = seed;
    }

    /// How many databases may have keys: all of them are below this number.
    pub fn databases(&self) -> u32 {
        self.dbs.len() as u32
    }

    /// How many databases there are without a setting.
    pub fn configured(&self) -> u32 {
        self.configured
    }

    /// How many databases SELECT and its kin can choose from.
    pub fn selectable(&self) -> u32 {
        let set = self.system.get(system::Table::Settings, SETTING);
        let set = set.and_then(|v| std::str::from_utf8(v).ok()?.parse().ok());
        set.unwrap_or(self.configured).min(DATABASES_MAX)
    }

    /// Makes room for a database where that is one that a service may have. Whether it is.
    fn room_for(&mut self, db: u32) -> bool {
        let have = self.dbs.len() as u32;
        if db >= have && db < DATABASES_MAX {
            self.grow_to(db + 1);
        }
        (db as usize) < self.dbs.len()
    }

    /// A database; an empty one stands for what nothing needed yet.
    pub fn db(&self, db: u32) -> &Db {
        self.classic(db)
    }

    #[inline]
    fn classic(&self, db: u32) -> &Db {
        self.dbs.get(db as usize).unwrap_or(&self.none)
    }

    /// The entry of a key, expired or not.
    pub fn entry(&self, db: u32, key: &[u8]) -> Option<&Entry> {
        Some(self.unpack(db, self.locate(db, key)?))
    }

    /// Whether a running import has suspended key expiry, so that its source decides when keys go.
    pub fn imports(&self, now_ms: u64) -> bool {
        let lease = self.system.get(system::Table::Source, IMPORT_LEASE);
        let until = lease.and_then(|row| parse_u64(row.split(|b| *b == b' ').next()?));
        until.is_some_and(|until| until > now_ms)
    }

    /// Whether a key that expires then is gone for clients at a service time; 0: it never expires.
    pub fn is_past(&self, expire_at: u64, now_ms: u64) -> bool {
        expire_at != 0 && expire_at <= now_ms && !self.imports(now_ms)
    }

    /// Whether a key is still held, and gone for clients at a service time.
    pub fn has_expired(&self, db: u32, key: &[u8], now_ms: u64) -> bool {
        let entry = self.key(db, key);
        entry.is_some_and(|e| e.expired(now_ms) && !self.imports(now_ms))
    }

    /// The entry of a key whose hash is known.
    pub fn entry_at(&self, db: u32, hash: u64, key: &[u8]) -> Option<&Entry> {
        Some(self.unpack(db, self.position(db, hash, key)?))
    }

    /// The entry at a place of a database, for noting an access; nothing else of it may be changed here.
    pub fn entry_at_mut(&mut self, db: u32, place: Place) -> &mut Entry {
        self.dbs[db as usize].table.at_mut(place)
    }

    /// The entry of a key for noting an access; nothing else of it may be changed here.
    pub fn entry_mut(&mut self, db: u32, key: &[u8]) -> Option<&mut Entry> {
        self.dbs
            .get_mut(db as usize)?
            .table
            .find_mut(self.seed.hash(key), key)
            .map(|e| &mut **e)
    }

    /// Prefetches the keys with these hashes and their values, so that the cache misses overlap.
    pub fn fetch(&self, db: u32, hashes: &[u64]) {
        if let Some(table) = self.compact.table(db) {
            return table.prefetch(hashes, |_| {});
        }

        let table = &self.classic(db).table;
        let places = table.guess(hashes);
        for place in &places {
            pontoon_common::prefetch::prefetch::<Entry>(table.at(*place));
        }
        for place in &places {
            if let Value::Str(value) = &table.at(*place).value {
                value.prefetch();
            }
        }
    }

    /// Keys in all databases.
    pub fn len(&self) -> usize {
        (0..self.databases()).map(|db| self.db_size(db).keys).sum()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The bytes of all keys, values and indexes, which `maxmemory` limits.
    pub fn bytes(&self) -> u64 {
        self.dbs.iter().map(|db| db.bytes).sum::<u64>() + self.delta_bytes()
    }

    /// The next generation number: each collection is stored under one of its own.
    pub fn next_gen(&self) -> u64 {
        self.next_gen
    }

    /// Sets the number after an undo or a load.
    pub fn set_next_gen(&mut self, next_gen: u64) {
        self.next_gen = next_gen;
    }
}
