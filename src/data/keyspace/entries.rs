//! Low-level functions that insert, remove and edit a key's entry, in both the classic and the
//! compact memory layout. They are used to apply and to undo mutations.
//!
//! Invariant: each function keeps the database's digest, memory usage, collection count and expiry
//! indexes consistent with its keys, and lists the change for search indexes. None of the functions
//! writes store rows or undo steps.

use crate::compact::table::CompactTable;
use crate::keys::Layout;
use crate::types::Small;
use crate::value::Entry;
use crate::{ClassicEntry, Db, Keyspace, digest};

/// All keys of one database, with their digest and memory usage.
pub(crate) struct Contents {
    db: Db,
    compact: CompactTable,
}

impl Contents {
    pub(crate) fn empty(slot: u32) -> Contents {
        Contents {
            db: Db::new(slot),
            compact: CompactTable::default(),
        }
    }

    pub(crate) fn keys(&self) -> usize {
        self.db.table.len() + self.compact.len()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.db.bytes as usize
    }
}

impl Keyspace {
    /// Inserts an entry whose key is absent.
    pub(super) fn put_entry(&mut self, db: u32, entry: Box<Entry>) {
        debug_assert!(self.locate(db, &entry.key).is_none(), "the key exists");
        self.reindex_hash(
            db,
            &entry.key,
            None,
            entry.value.view().earliest_field_expiry(),
        );
        let totals = &mut self.dbs[db as usize];
        self.change_log.record_new(totals.slot, &entry);
        let term = digest::term(self.maintains_digest, entry.view());
        totals.digest = totals.digest.wrapping_add(term);
        totals.generations += usize::from(entry.value.generation().is_some());

        let hash = self.seed.hash(&entry.key);
        match self.layout {
            Layout::Compact => {
                self.compact.insert(db, hash, *entry, &self.seed);
                totals.bytes = self.compact.table_mut(db).bytes();
            }
            Layout::Classic => {
                totals.bytes += entry.bytes();
                totals.move_expiry(&entry.key, 0, entry.expire_at);
                let entry = Box::new(ClassicEntry::from_current(*entry));
                totals.table.insert_new(hash, entry, &self.seed);
            }
        }
    }

    /// Removes an entry.
    pub(super) fn take_entry(&mut self, db: u32, key: &[u8]) -> Option<Box<Entry>> {
        let hash = self.seed.hash(key);
        let totals = &mut self.dbs[db as usize];
        let entry = match self.layout {
            Layout::Compact => {
                let entry = self.compact.remove(db, hash, key, &self.seed)?;
                totals.bytes = self.compact.table_mut(db).bytes();
                Box::new(entry)
            }
            Layout::Classic => {
                let entry = totals.table.remove(hash, key)?;
                totals.bytes -= entry.bytes();
                totals.move_expiry(key, entry.expire_at, 0);
                Box::new(entry.into_current())
            }
        };

        self.change_log.record_old(totals.slot, &entry);
        let term = digest::term(self.maintains_digest, entry.view());
        totals.digest = totals.digest.wrapping_sub(term);
        totals.generations -= usize::from(entry.value.generation().is_some());
        self.reindex_hash(db, key, entry.value.view().earliest_field_expiry(), None);
        Some(entry)
    }

    /// Runs `edit` on a key's entry, and updates the digest, the memory usage and the expiry index.
    /// `edit` must not change the key's name or the value's generation. Returns `None` if the key
    /// does not exist.
    pub(super) fn change<R>(
        &mut self,
        db: u32,
        key: &[u8],
        edit: impl FnOnce(&mut Entry) -> R,
    ) -> Option<R> {
        let totals = &mut self.dbs[db as usize];
        let sum = &mut totals.digest;
        let edit = |entry: &mut Entry| {
            // SET and its undo step change a value's type, so either state may be indexed.
            self.change_log.record_old(totals.slot, entry);
            *sum = sum.wrapping_sub(digest::term(self.maintains_digest, entry.view()));
            let generation = entry.value.generation();
            let result = edit(entry);
            debug_assert!(*entry.key == *key && entry.value.generation() == generation);

            self.change_log.record_new(totals.slot, entry);
            *sum = sum.wrapping_add(digest::term(self.maintains_digest, entry.view()));
            result
        };

        match self.layout {
            Layout::Compact => {
                let result = self.compact.change(db, key, &self.seed, edit);
                totals.bytes = self.compact.table_mut(db).bytes();
                result
            }
            Layout::Classic => {
                let entry = totals.table.find_mut(self.seed.hash(key), key)?;
                let old_expiry = entry.expire_at;
                totals.bytes -= entry.bytes();
                let result = entry.edit(edit);
                totals.bytes += entry.bytes();

                let expire_at = entry.expire_at;
                totals.move_expiry(key, old_expiry, expire_at);
                Some(result)
            }
        }
    }

    pub(super) fn set_expiry(&mut self, db: u32, key: &[u8], at: u64) {
        self.change(db, key, |entry| entry.expire_at = at);
    }

    pub(super) fn swap_databases(&mut self, a: u32, b: u32) {
        self.dbs.swap(a as usize, b as usize);
        if self.layout == Layout::Compact {
            self.compact.tables_mut().swap(a as usize, b as usize);
        }
    }

    /// Replaces all keys of a database, and returns the old ones. The caller updates the index of
    /// hashes with expiring fields.
    pub(super) fn replace_database(&mut self, db: u32, mut contents: Contents) -> Contents {
        self.change_log.record_all_keys(contents.db.slot);
        std::mem::swap(&mut self.dbs[db as usize], &mut contents.db);
        if self.layout == Layout::Compact {
            std::mem::swap(self.compact.table_mut(db), &mut contents.compact);
        }
        contents
    }
}

impl Db {
    /// Moves `key` from the expiry time `from` to the time `to` in the classic layout's expiry
    /// index. A time of 0 means that the key does not expire.
    fn move_expiry(&mut self, key: &[u8], from: u64, to: u64) {
        if from == to {
            return;
        }
        if from != 0 {
            self.expires.remove(&(from, Small::new(key)));
        }
        if to != 0 {
            self.expires.insert((to, Small::new(key)));
        }
    }
}
