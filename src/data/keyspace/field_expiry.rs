//! The index of hashes by the earliest expiry time of their fields, for active expiry.
//!
//! Invariant: the index contains exactly the hashes that have a field with an expiry time. Each
//! appears once, sorted by the earliest such time. A database's index is looked up by `Db::slot`
//! instead of the database number, so SWAPDB need not move it.

use std::collections::BTreeSet;

use crate::keys::PROTECTED_SKIPS_MAX;
use crate::mutation::Mutation;
use crate::shard::is_protected;
use crate::types::Small;
use crate::{Diverged, Effects, Keyspace};

/// The hashes of one database that have expiring fields, soonest first.
pub(super) type Hashes = BTreeSet<(u64, Small)>;

/// Returns the estimated bytes of a hash's item in the index. The item counts twice, because B-tree
/// nodes are about half full after appends.
pub(super) fn index_entry_bytes(key: &Small) -> usize {
    2 * size_of::<(u64, Small)>() + key.heap_bytes()
}

impl Keyspace {
    fn indexed_hashes(&self, db: u32) -> Option<&Hashes> {
        self.hashes_by_slot.get(self.totals(db).slot as usize)
    }

    pub(super) fn indexed_hashes_mut(&mut self, db: u32) -> &mut Hashes {
        let slot = self.dbs[db as usize].slot as usize;
        if slot >= self.hashes_by_slot.len() {
            self.hashes_by_slot.resize_with(slot + 1, Hashes::new);
        }
        &mut self.hashes_by_slot[slot]
    }

    /// Updates the index after the earliest expiry time of a hash's fields has changed from `old`
    /// to `at`. `None` means that no field expires.
    #[inline]
    pub(super) fn reindex_hash(&mut self, db: u32, key: &[u8], old: Option<u64>, at: Option<u64>) {
        if old == at {
            return;
        }
        let hashes = self.indexed_hashes_mut(db);
        if let Some(old) = old {
            let was_listed = hashes.remove(&(old, Small::new(key)));
            debug_assert!(was_listed, "the index lacks a hash with expiring fields");
        }
        if let Some(at) = at {
            let is_new = hashes.insert((at, Small::new(key)));
            debug_assert!(is_new, "the index lists a hash twice");
        }
    }

    /// The number of hashes in a database that have expiring fields.
    pub fn expiring_hashes(&self, db: u32) -> usize {
        self.indexed_hashes(db).map_or(0, Hashes::len)
    }

    /// Returns the database and name of up to `max` hashes that have an expired field, earliest
    /// first within each database.
    pub fn due_hashes(&self, now_ms: u64, max: usize) -> Vec<(u32, Vec<u8>)> {
        let due = (0..self.databases()).flat_map(|db| {
            let hashes = self.indexed_hashes(db).into_iter().flatten();
            hashes
                .take_while(move |(at, _)| *at <= now_ms)
                .map(move |(_, key)| (db, key.to_vec()))
        });
        let due = due.take(max.saturating_add(PROTECTED_SKIPS_MAX));
        due.filter(|(_, key)| !is_protected(self, key))
            .take(max)
            .collect()
    }

    /// Delays the expiry of every field of the selected keys of a database.
    pub(super) fn shift_field_expiry(
        &mut self,
        db: u32,
        by_ms: u64,
        selected: impl Fn(&[u8]) -> bool,
        effects: &mut Effects,
    ) -> Result<(), Diverged> {
        let hashes = self.indexed_hashes(db).into_iter().flatten();
        let keys = hashes.map(|(_, key)| key).filter(|key| selected(key));
        let keys: Vec<Small> = keys.cloned().collect();

        for key in &keys {
            let Some(hash) = self.entry_ref(db, key).and_then(|e| e.value().as_hash()) else {
                continue;
            };
            let fields = hash.iter_with_expiry().filter(|(_, _, at)| *at != 0);
            let mut fields: Vec<(u64, Small)> = fields.map(|(f, _, at)| (at, f.into())).collect();
            // Shift the latest times first. Changing the earliest time in a hash bucket makes the
            // hash's expiry index rescan that bucket.
            fields.sort_unstable_by_key(|(at, _)| std::cmp::Reverse(*at));

            for (at, field) in &fields {
                let at = at.saturating_add(by_ms);
                self.mutate(&Mutation::HashExpire { db, key, field, at }, effects)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
