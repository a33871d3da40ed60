//! Items that are kept only because they are in the public Rust API of an earlier release.
//! Pontoon itself never calls them, and never chooses the classic layout, which stores some.
//!
//! A released enum cannot gain a variant, so each has a frozen copy here, which is converted to and
//! from the crate's own enum of the same name.

pub mod mutation;
pub mod rdb;
pub mod rows;
pub mod system;
#[cfg(test)]
mod tests;
pub mod undo;
pub mod value;

use self::value::Entry;
use crate::evict::{self, Policy};
use crate::types::{Place, Seed, Str};
use crate::{Db, Keys, Keyspace, Layout};

impl Keyspace {
    /// Creates an empty data set in the classic layout, whose keys [`Keyspace::db`] shows.
    pub fn new(databases: u32, seed: Seed) -> Self {
        Layout::Classic.keyspace(databases, seed)
    }

    /// Returns a database, which is empty if it is not allocated yet.
    pub fn db(&self, db: u32) -> &Db {
        self.classic(db)
    }

    /// See [`Keys::is_expiry_suspended`].
    pub fn imports(&self, now_ms: u64) -> bool {
        self.is_expiry_suspended(now_ms)
    }

    /// Returns the entry of a key, even if it has expired.
    pub fn entry(&self, db: u32, key: &[u8]) -> Option<&Entry> {
        Some(value::lend(self, db, self.locate(db, key)?))
    }

    /// The entry of a key whose hash is known.
    pub fn entry_at(&self, db: u32, hash: u64, key: &[u8]) -> Option<&Entry> {
        Some(value::lend(self, db, self.position(db, hash, key)?))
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

impl Policy {
    /// See [`evict::ranks_by_use`].
    pub fn goes_by_use(self) -> bool {
        evict::ranks_by_use(self)
    }
}

impl Str {
    /// Whether [`Str::overwrite`] would succeed with these bytes.
    pub fn takes(&self, bytes: &[u8]) -> bool {
        self.can_overwrite(bytes)
    }
}
