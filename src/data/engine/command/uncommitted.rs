//! The keys changed by uncommitted batches, which determine the commit that a reply waits for.
//!
//! A reply may be sent once everything its command read is committed. Keys are tracked by hash; a
//! collision only causes a harmless extra wait. Each batch has its own set, so that a commit can
//! drop its keys at once instead of removing them one by one under the engine's lock.

use std::collections::VecDeque;

use hashbrown::{HashMap, HashTable};

/// The results of [`key_id`], which need no further hashing.
type Keys = HashTable<u64>;

/// Maximum capacity of a committed batch's key set that is kept for reuse. A larger set is freed.
const SPARE_CAPACITY_MAX: usize = 16 * 1024;

/// Tracks which keys each uncommitted batch has changed. Batch numbers restart in each epoch.
#[derive(Default)]
pub struct UncommittedKeys {
    /// Each uncommitted batch and the keys that it changed, oldest first.
    batches: VecDeque<(u64, Keys)>,
    /// An empty set whose allocation the next batch reuses.
    spare: Keys,
    /// Per database, the last batch that changed it as a whole (flush, swap).
    databases: HashMap<u32, u64>,
    /// The last batch that changed anything.
    last: u64,
    /// The last batch that changed a system table.
    system: u64,
    committed: u64,
}

/// Combines a database and the hash of a key in it.
#[inline]
fn key_id(db: u32, hash: u64) -> u64 {
    hash ^ u64::from(db).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

impl UncommittedKeys {
    /// Records that `batch` changes a key.
    #[inline]
    pub(crate) fn wrote(&mut self, db: u32, hash: u64, batch: u64) {
        self.last = batch;
        if self.batches.back().is_none_or(|(last, _)| *last != batch) {
            let keys = std::mem::take(&mut self.spare);
            self.batches.push_back((batch, keys));
        }
        if let Some((_, keys)) = self.batches.back_mut() {
            let id = key_id(db, hash);
            keys.entry(id, |other| *other == id, |other| *other)
                .or_insert(id);
        }
    }

    /// Records that `batch` changes a whole database.
    pub(crate) fn wrote_db(&mut self, db: u32, batch: u64) {
        self.last = batch;
        self.databases.insert(db, batch);
    }

    /// Records that `batch` changes a system table.
    pub(crate) fn wrote_system(&mut self, batch: u64) {
        self.last = batch;
        self.system = batch;
    }

    /// Returns the batch that a read of a system table must wait for, or 0. This affects every
    /// request, because the ACL check reads the `Users` table.
    pub fn system(&self) -> u64 {
        if self.system > self.committed {
            self.system
        } else {
            0
        }
    }

    /// Returns the number of the batch that must commit before a read of this key is answered, or 0
    /// if the key has no uncommitted change.
    #[inline]
    pub fn key(&self, db: u32, hash: u64) -> u64 {
        if self.last <= self.committed || pontoon_common::fault_injection::is("open-gate") {
            return 0;
        }

        let id = key_id(db, hash);
        let mut latest_first = self.batches.iter().rev();
        let changed = latest_first.find(|(_, keys)| keys.find(id, |other| *other == id).is_some());
        let key = changed.map_or(0, |(batch, _)| *batch);
        let batch = key.max(self.database(db));
        if batch > self.committed { batch } else { 0 }
    }

    /// Returns the latest uncommitted batch that flushed or swapped a database, or 0.
    pub(crate) fn database(&self, db: u32) -> u64 {
        self.databases.get(&db).copied().unwrap_or(0)
    }

    /// Returns the number of the latest uncommitted batch that changed anything, or 0. A read of a
    /// whole database must wait for its commit.
    pub fn all(&self) -> u64 {
        if self.last > self.committed {
            self.last
        } else {
            0
        }
    }

    /// Records that all batches up to and including `batch` have committed, and stops tracking
    /// their keys.
    pub fn commit(&mut self, batch: u64) {
        self.committed = batch;
        while self
            .batches
            .front()
            .is_some_and(|(number, _)| *number <= batch)
            && let Some((_, mut keys)) = self.batches.pop_front()
        {
            if keys.capacity() <= SPARE_CAPACITY_MAX {
                keys.clear();
                self.spare = keys;
            }
        }
        self.databases.retain(|_, &mut db_batch| db_batch > batch);
    }

    /// Stops tracking all batches. Called when batch numbers restart.
    pub fn clear(&mut self) {
        *self = UncommittedKeys::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_waits_for_its_last_uncommitted_batch() {
        let mut uncommitted = UncommittedKeys::default();
        assert_eq!(uncommitted.key(0, 7), 0);
        uncommitted.wrote(0, 7, 1);
        uncommitted.wrote(0, 8, 1);
        uncommitted.wrote(0, 7, 2);
        assert_eq!(
            (
                uncommitted.key(0, 7),
                uncommitted.key(0, 8),
                uncommitted.key(1, 7),
                uncommitted.all()
            ),
            (2, 1, 0, 2)
        );

        uncommitted.commit(1);
        assert_eq!((uncommitted.key(0, 7), uncommitted.key(0, 8)), (2, 0));

        uncommitted.wrote_db(1, 3);
        assert_eq!((uncommitted.key(1, 99), uncommitted.key(0, 99)), (3, 0));
        uncommitted.commit(3);
        assert_eq!(
            (
                uncommitted.key(0, 7),
                uncommitted.key(1, 99),
                uncommitted.all()
            ),
            (0, 0, 0)
        );
    }

    #[test]
    fn only_small_sets_are_reused() {
        let mut uncommitted = UncommittedKeys::default();
        (0..100).for_each(|hash| uncommitted.wrote(0, hash, 1));
        uncommitted.commit(1);
        let capacity = uncommitted.spare.capacity();
        assert!(capacity >= 100);

        uncommitted.wrote(0, 7, 2);
        assert_eq!(
            (uncommitted.spare.capacity(), uncommitted.key(0, 8)),
            (0, 0)
        );
        (0..=SPARE_CAPACITY_MAX as u64).for_each(|hash| uncommitted.wrote(0, hash, 3));
        assert_eq!((uncommitted.key(0, 7), uncommitted.batches.len()), (3, 2));

        uncommitted.commit(3);
        assert_eq!((uncommitted.key(0, 7), uncommitted.batches.len()), (0, 0));
        assert_eq!(uncommitted.spare.capacity(), capacity, "that of batch 2");
    }
}
