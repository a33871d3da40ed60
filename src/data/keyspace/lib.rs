//! The data set in memory: databases of keys that only mutations can change. This crate also has
//! the data structures (`types`), the mutations (`mutation`) and Redis's serialization (`rdb`).
//!
//! Invariant: every change goes through [`Keyspace::mutate`], or equals mutations that do (`whole`).
//! The primary and its standbys therefore get equal data, digests and store rows from equal
//! mutations. An expired key stays until a mutation deletes it; callers check for expiry against
//! the cluster time ([`Entry::expired`]).

mod apply;
pub mod clock_offset;
mod collections;
mod compact;
pub mod deltas;
pub mod digest;
mod edits;
mod entries;
pub mod evict;
mod field_expiry;
pub mod hints;
pub mod indexing;
pub mod keys;
pub mod lazyfree;
mod limits;
mod lists;
pub mod load;
pub mod locks;
pub mod modules;
pub mod mutation;
pub mod owners;
pub mod rdb;
pub mod region;
pub mod row_digest;
pub mod rows;
pub mod rules;
mod sequence;
pub mod shard;
pub mod streams;
pub mod strings;
pub mod system;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
pub mod tiering;
pub mod transactions;
pub mod types;
pub mod undo;
pub mod value;
pub mod whole;

use pontoon_common::limits::DATABASES_MAX;
use pontoon_common::write_batch::WriteBatch;

use crate::compact::Compact;
use crate::types::{Limits, Seed};
use crate::undo::Undo;

pub use apply::Diverged;
pub use collections::Rest;
pub use compact::defrag::DefragPass;
pub use keys::{KeyRef, Position};
pub use lazyfree::{Freed, Garbage};
pub use sequence::Sequence;
pub use system::System;
pub use undo::Undos;
pub use value::{Coll, Entry, Value, ValueRef};

/// The key in database 0 in which `pontoon import` saves its progress. The server treats it like
/// any other key.
pub const IMPORT: &[u8] = b"pontoon:import";
/// The name of the entry in [`system::Table::Source`] with which a running import suspends key
/// expiry. Its value starts with the cluster time at which the suspension ends.
pub const IMPORT_LEASE: &[u8] = b"import";

/// The side effects of applying mutations, which the caller must process.
#[derive(Default)]
pub struct Effects {
    /// The rows that the store is to write, in order.
    pub rows: WriteBatch,
    /// The undo log, oldest step first. `None` if the changes will never be undone.
    pub undo: Option<Undos>,
    /// The initial eviction state ([`Entry::access`]) of the keys that the mutations create.
    pub access: u32,
    /// Large replaced values, to be freed in the background.
    pub garbage: Garbage,
}

impl Effects {
    /// Appends a step to the undo log, if there is one.
    fn record_undo(&mut self, step: impl FnOnce() -> Undo) {
        if let Some(undo) = &mut self.undo {
            undo.push(step());
        }
    }

    /// Like [`Self::record_undo`], for a step that restores one element of `key`. Consecutive steps
    /// share one copy of a long key name.
    fn record_element_undo(&mut self, key: &[u8], step: impl FnOnce(undo::Key) -> Undo) {
        if let Some(undo) = &mut self.undo {
            let key = undo.key(key);
            undo.push(step(key));
        }
    }

    /// The approximate size of the rows and the undo log, in bytes.
    pub fn weight(&self) -> usize {
        self.rows.len() + self.undo.as_ref().map_or(0, Undos::weight)
    }

    /// Creates effects that record an undo log.
    pub fn undoable() -> Self {
        Effects {
            undo: Some(Undos::default()),
            ..Effects::default()
        }
    }
}

/// The totals of one database, whose keys are in a table of [`Compact`].
struct Db {
    /// Sum of the keys' digests, wrapping.
    digest: u128,
    /// Estimated bytes of keys and values.
    bytes: u64,
    /// The number of collections and long strings, which have element rows in the store.
    generations: usize,
    /// The number under which the store keeps this database's rows. This indirection lets SWAPDB
    /// avoid rewriting them.
    slot: u32,
}

impl Db {
    fn new(slot: u32) -> Self {
        Db {
            digest: 0,
            bytes: 0,
            generations: 0,
            slot,
        }
    }
}

/// The name of the setting for the number of databases.
const DATABASES_SETTING: &[u8] = b"databases";

/// All databases of a service.
pub struct Keyspace {
    /// Hash seed: the same at all nodes, so that a SCAN cursor means the same everywhere.
    pub seed: Seed,
    /// The size limits of small encodings such as listpacks. They affect only the representation in
    /// memory.
    pub limits: Limits,
    /// The system tables, which hold scripts, functions, users and settings.
    pub system: System,
    /// The databases allocated so far. The vector grows on demand and never shrinks.
    dbs: Vec<Db>,
    /// Returned for reads of a database that is not allocated yet.
    empty_db: Db,
    /// The number of databases that the keyspace was created with. The `databases` setting
    /// overrides it.
    configured: u32,
    next_gen: u64,
    usage: evict::Usage,
    /// For each database, the index of hashes with expiring fields. Indexed by [`Db::slot`].
    hashes_by_slot: Vec<field_expiry::Hashes>,
    /// For each database, the keys that have partial updates in the store (see [`deltas`]). Indexed
    /// by [`Db::slot`].
    deltas_by_slot: Vec<deltas::Index>,
    /// One table for each of `dbs`.
    compact: Compact,
    change_log: indexing::ChangeLog,
    tiering: tiering::Tiering,
    /// See [`digest::stop_maintaining`].
    maintains_digest: bool,
}

impl Keyspace {
    /// Creates an empty data set. The `databases` setting can override the number of databases.
    pub fn new(databases: u32, seed: Seed) -> Self {
        let mut keyspace = Keyspace {
            seed,
            limits: Limits::new(seed),
            system: System::default(),
            dbs: Vec::new(),
            empty_db: Db::new(u32::MAX),
            configured: databases,
            next_gen: 1,
            usage: evict::Usage::default(),
            hashes_by_slot: Vec::new(),
            deltas_by_slot: Vec::new(),
            compact: Compact::default(),
            change_log: indexing::ChangeLog::default(),
            tiering: tiering::Tiering::default(),
            maintains_digest: true,
        };

        keyspace.grow_to(databases);
        keyspace
    }

    fn grow_to(&mut self, databases: u32) {
        self.dbs.extend((self.databases()..databases).map(Db::new));
        let tables = self.compact.tables_mut();
        tables.resize_with(self.dbs.len(), Default::default);
    }

    /// Sets the hash seed. The data set must be empty.
    pub fn set_seed(&mut self, seed: Seed) {
        self.seed = seed;
        self.limits.seed = seed;
    }

    /// The number of allocated databases. Any further database is empty.
    pub fn databases(&self) -> u32 {
        self.dbs.len() as u32
    }

    /// The default number of databases, which applies without the `databases` setting.
    pub fn configured(&self) -> u32 {
        self.configured
    }

    /// The number of databases that clients can use with SELECT, MOVE and similar commands.
    pub fn selectable(&self) -> u32 {
        let setting = self
            .system
            .table(system::Table::Settings)
            .get(DATABASES_SETTING);
        let setting = setting.and_then(|v| std::str::from_utf8(v).ok()?.parse().ok());
        setting.unwrap_or(self.configured).min(DATABASES_MAX)
    }

    /// Allocates the databases up to `db`. Returns false if `db` exceeds the limit.
    fn ensure_database(&mut self, db: u32) -> bool {
        let allocated = self.dbs.len() as u32;
        if db >= allocated && db < DATABASES_MAX {
            self.grow_to(db + 1);
        }
        (db as usize) < self.dbs.len()
    }

    /// Returns a database's digest and counters. An unallocated database is returned as empty.
    #[inline]
    fn totals(&self, db: u32) -> &Db {
        self.dbs.get(db as usize).unwrap_or(&self.empty_db)
    }

    /// Returns where and in which layout the store keeps the rows of an allocated database.
    #[inline]
    fn row_slot(&self, db: u32) -> rows::Slot {
        rows::Slot {
            number: self.dbs[db as usize].slot,
            is_tiered: self.system.has_tiered_rows,
        }
    }

    /// Whether a key or field with the expiry time `expire_at` has expired at the cluster time
    /// `now_ms`. Returns false if `expire_at` is 0 (no expiry), or while an import suspends expiry.
    pub fn is_past(&self, expire_at: u64, now_ms: u64) -> bool {
        expire_at != 0 && expire_at <= now_ms && !self.is_expiry_suspended(now_ms)
    }

    /// Whether a key is still stored but has expired at the cluster time `now_ms`. Returns false
    /// while an import suspends expiry.
    pub fn has_expired(&self, db: u32, key: &[u8], now_ms: u64) -> bool {
        let entry = self.key(db, key);
        entry.is_some_and(|e| e.expired(now_ms) && !self.is_expiry_suspended(now_ms))
    }

    /// Prefetches the keys with these hashes and their values, so that the cache misses overlap.
    pub fn fetch(&self, db: u32, hashes: &[u64]) {
        if let Some(table) = self.compact.table(db) {
            table.prefetch(hashes, |_| {});
        }
    }

    /// Returns the number of keys in all databases.
    pub fn len(&self) -> usize {
        (0..self.databases()).map(|db| self.db_size(db).keys).sum()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the memory usage in bytes of all keys, values and indexes, which `maxmemory` limits.
    pub fn bytes(&self) -> u64 {
        self.dbs.iter().map(|db| db.bytes).sum::<u64>() + self.delta_bytes()
    }

    /// Returns the next unused generation. A generation is the unique number that prefixes the row
    /// keys of one collection's elements in the store.
    pub fn next_gen(&self) -> u64 {
        self.next_gen
    }

    /// Sets the counter that [`Keyspace::next_gen`] returns, after undoing a batch or loading a
    /// data set.
    pub fn set_next_gen(&mut self, next_gen: u64) {
        self.next_gen = next_gen;
    }
}
