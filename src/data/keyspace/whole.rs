//! Installs finished values, such as a command's result or the keys of a file, without applying a
//! mutation for each of their elements.
//!
//! Invariant: [`Keyspace::put_value`] gives the same data, digest and rows as the mutations that
//! build the value, which is how the other nodes get it.

use std::collections::BTreeSet;

use crate::compact::record::Record;
use crate::compact::slab::Item;
use crate::compact::table::{CompactTable, Handle};
use crate::compact::with_item;
use crate::mutation::Mutation;
use crate::strings::ByteString;
use crate::types::hash_table::{PARTS, Table};
use crate::types::{Seed, Small};
use crate::value::{Coll, Entry, FIRST_UNSTORED_GENERATION, STR_ROW_MAX, Value, ValueRef};
use crate::{Diverged, Effects, Keyspace, rdb};

/// Whether [`Keyspace::put_value`] accepts a value. A short string gains nothing from it, and the
/// mutations of the other values need conversions of their times, or a cluster version.
pub fn can_put(value: ValueRef<'_>) -> bool {
    match value {
        ValueRef::Str(string) => string.len() > STR_ROW_MAX,
        // The positions of the elements are part of the digest, and pushing starts them at 0.
        ValueRef::List(list) => !list.is_empty() && list.is_contiguous() && list.first_pos() == 0,
        ValueRef::Hash(hash) => !hash.is_empty() && hash.expiring() == 0,
        ValueRef::Set(_) | ValueRef::ZSet(_) => value.elements() > 0,
        ValueRef::Module(_) | ValueRef::Stream(_) => false,
    }
}

/// Returns a mutation that replaces a key as [`Keyspace::put_value`] does, for code that looks only
/// at the key.
pub fn stand_in(db: u32, key: &[u8]) -> Mutation<'_> {
    Mutation::StrSet {
        db,
        key,
        expire_at: 0,
        value: b"",
    }
}

impl Keyspace {
    /// Sets a key to a value that [`can_put`] accepts, and that was built with this keyspace's
    /// limits. The key gets no expiry time.
    ///
    /// # Errors
    /// Fails if there is no such database.
    pub fn put_value(
        &mut self,
        (db, key): (u32, &[u8]),
        value: rdb::Value,
        effects: &mut Effects,
    ) -> Result<(), Diverged> {
        debug_assert!(can_put(value.view()));
        self.apply_as(&stand_in(db, key), effects, |keyspace, effects| {
            let value = match value {
                rdb::Value::Str(string) => keyspace.new_byte_string(string, 0),
                collection => {
                    let mut value = stored(collection, keyspace.new_generation());
                    value.recompute_sum();
                    value
                }
            };
            keyspace.set_value((db, key), value, 0, effects);
            Ok(())
        })
    }
}

/// Converts a value to the form in which a key holds it, without the sum of its elements' digests.
fn stored(value: rdb::Value, generation: u64) -> Value {
    fn byte_string<T: ByteString>(mut string: T, generation: u64) -> Value {
        if string.bytes().len() <= STR_ROW_MAX {
            return string.into_short();
        }
        string.set_digested_by_piece();
        T::into_long(Box::new(Coll::new(generation, string)))
    }

    match value {
        rdb::Value::Str(string) => byte_string(string, generation),
        rdb::Value::Module(module) => byte_string(module, generation),
        rdb::Value::List(list) => Value::List(Box::new(Coll::new(generation, list))),
        rdb::Value::Set(set) => Value::Set(Box::new(Coll::new(generation, set))),
        rdb::Value::Hash(hash) => Value::Hash(Box::new(Coll::new(generation, hash))),
        rdb::Value::ZSet(zset) => Value::ZSet(Box::new(Coll::new(generation, zset))),
        rdb::Value::Stream(stream) => Value::Stream(Box::new(Coll::new(generation, stream))),
    }
}

/// The keys with which a server without a log or a store fills an empty database. They are indexed
/// together at the end, which avoids most of the cache misses of inserting them one by one.
pub struct NewKeys {
    db: u32,
    seed: Seed,
    table: CompactTable,
    /// The hash and the place of each key, divided as [`CompactTable::build_index`] needs them.
    parts: Vec<Vec<(u64, Handle)>>,
    generations: usize,
    expiring_hashes: BTreeSet<(u64, Small)>,
    buffer: Vec<u8>,
}

/// The reason why [`NewKeys`] cannot be installed.
#[derive(Debug, thiserror::Error)]
pub enum InstallError {
    #[error("the key \"{:.80}\" appears twice in database {db}", key.escape_ascii().to_string())]
    Duplicate { db: u32, key: Vec<u8> },
    #[error("database {0} has changed during the load")]
    Changed(u32),
}

impl NewKeys {
    /// Returns `None` if the database has keys, or if anything needs to see each change.
    pub fn for_database(keyspace: &Keyspace, db: u32) -> Option<NewKeys> {
        accepts_new_keys(keyspace, db).then(|| NewKeys {
            db,
            seed: keyspace.seed,
            table: CompactTable::default(),
            parts: vec![Vec::new(); PARTS],
            generations: 0,
            expiring_hashes: BTreeSet::new(),
            buffer: Vec::new(),
        })
    }

    pub fn db(&self) -> u32 {
        self.db
    }

    /// The memory usage of the keys so far, in bytes.
    pub fn bytes(&self) -> u64 {
        self.table.bytes()
    }

    /// Adds a key whose value was built with the keyspace's limits.
    pub fn add(&mut self, key: &[u8], value: rdb::Value, expire_at: u64, access: u32) {
        let handle = if let rdb::Value::Str(string) = &value
            && let Some(record) = Record::from_string(key, &string.as_bytes(), expire_at, access)
        {
            self.table.store(Item::Record(record))
        } else {
            self.store(Entry {
                key: Small::new(key),
                // Without a store, a generation only has to be lower than those of later values.
                value: stored(value, FIRST_UNSTORED_GENERATION),
                expire_at,
                access,
            })
        };

        let hash = self.seed.hash(key);
        self.parts[Table::<Small>::part(hash)].push((hash, handle));
    }

    fn store(&mut self, entry: Entry) -> Handle {
        self.generations += usize::from(entry.value.generation().is_some());
        if let Some(at) = entry.value().earliest_field_expiry() {
            self.expiring_hashes.insert((at, entry.key.clone()));
        }
        with_item(entry, &mut self.buffer, |item| self.table.store(item))
    }

    /// Makes these the keys of their database. This cannot be undone.
    ///
    /// # Errors
    /// Fails, with nothing changed, if two keys have the same name or the database has changed.
    pub fn install(mut self, keyspace: &mut Keyspace) -> Result<(), InstallError> {
        let db = self.db;
        if !accepts_new_keys(keyspace, db) || !keyspace.ensure_database(db) {
            return Err(InstallError::Changed(db));
        }
        if let Some(key) = self.find_duplicate() {
            return Err(InstallError::Duplicate { db, key });
        }

        self.table.build_index(self.parts);
        let totals = &mut keyspace.dbs[db as usize];
        totals.generations = self.generations;
        totals.bytes = self.table.bytes();
        *keyspace.compact.table_mut(db) = self.table;
        *keyspace.indexed_hashes_mut(db) = self.expiring_hashes;
        Ok(())
    }

    fn find_duplicate(&mut self) -> Option<Vec<u8>> {
        for part in &mut self.parts {
            part.sort_unstable_by_key(|(hash, _)| *hash);
            for group in part.chunk_by(|a, b| a.0 == b.0).filter(|g| g.len() > 1) {
                let mut seen = BTreeSet::new();
                let mut names = group.iter().map(|(_, at)| self.table.at(*at).name());
                if let Some(name) = names.find(|name| !seen.insert(*name)) {
                    return Some(name.to_vec());
                }
            }
        }
        None
    }
}

fn accepts_new_keys(keyspace: &Keyspace, db: u32) -> bool {
    !keyspace.maintains_digest
        && !keyspace.usage.observes_changes()
        && !keyspace.change_log.watches_any()
        && keyspace.db_size(db).keys == 0
}

#[cfg(test)]
mod tests;
