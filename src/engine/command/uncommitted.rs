//! The keys changed by uncommitted batches, which determine the commit that a reply waits for.
//!
//! A reply may be sent once everything its command read is committed. Keys are tracked by hash; a
//! collision only causes a harmless extra wait. Each batch has its own set, which is dropped as a
//! whole at commit, because a pipelined batch has a thousand keys and requests wait for the engine
//! meanwhile.

use std::collections::VecDeque;

use hashbrown::{HashMap, HashSet};

/// Databases, and hashes of keys in them.
type Keys = HashSet<(u32, u64)>;

/// The next batch is given the memory of a set with room for so many keys, and not that of a larger one.
const KEYS_KEPT: usize = 16 * 1024;

/// The uncommitted changes by key. Batch numbers count within the current epoch.
#[derive(Default)]
pub struct UncommittedKeys {
    /// What each batch changed, in their order.
    batches: VecDeque<(u64, Keys)>,
    /// An empty set, for the next batch.
    spare: Keys,
    /// Per database, the last batch that changed it as a whole (flush, swap).
    floors: HashMap<u32, u64>,
    /// The last batch that changed anything.
    last: u64,
    /// The last batch that changed a table beside the databases.
    system: u64,
    committed: u64,
}

impl UncommittedKeys {
    /// A batch changes a key.
    pub fn wrote(&mut self, db: u32, hash: u64, batch: u64) {
        self.last = batch;
        if self.batches.back().is_none_or(|(last, _)| *last != batch) {
            let keys = std::mem::take(&mut self.spare);
            self.batches.push_back((batch, keys));
        }
        if let Some((_, keys)) = self.batches.back_mut() {
            keys.insert((db, hash));
        }
    }

    /// A batch changes a database as a whole.
    pub fn wrote_db(&mut self, db: u32, batch: u64) {
        self.last = batch;
        self.floors.insert(db, batch);
    }

    /// A batch changes a table beside the databases.
    pub fn wrote_system(&mut self, batch: u64) {
        self.last = batch;
        self.system = batch;
    }

    /// The batch that a look at a table beside the databases waits for; 0: none. Every request looks at the users'.
    pub fn system(&self) -> u64 {
        if self.system > self.committed {
            self.system
        } else {
            0
        }
    }

    /// The batch that a look at a key waits for; 0: none.
    pub fn key(&self, db: u32, hash: u64) -> u64 {
        if self.last <= self.committed || pontoon_common::fault_injection::is("open-gate") {
            return 0;
        }
        let mut latest_first = self.batches.iter().rev();
        let changed = latest_first.find(|(_, keys)| keys.contains(&(db, hash)));
        let key = changed.map_or(0, |(batch, _)| *batch);
        let floor = self.floors.get(&db).copied().unwrap_or(0);
        let batch = key.max(floor);
        if batch > self.committed { batch } else { 0 }
    }

    /// The batch that a look at a whole database waits for; 0: none.
    pub fn all(&self) -> u64 {
        if self.last > self.committed {
            self.last
        } else {
            0
        }
    }

    /// Batches up to this one are committed.
    pub fn commit(&mut self, batch: u64) {
        self.committed = batch;
        while self.batches.front().is_some_and(|(of, _)| *of <= batch)
            && let Some((_, mut keys)) = self.batches.pop_front()
        {
            if keys.capacity() <= KEYS_KEPT {
                keys.clear();
                self.spare = keys;
            }
        }
        self.floors.retain(|_, &mut floor| floor > batch);
    }

    /// The epoch ended: nothing is uncommitted.
    pub fn clear(&mut self) {
        *self = UncommittedKeys::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_waits_for_its_last_uncommitted_batch() {
        let mut gate = UncommittedKeys::default();
        assert_eq!(gate.key(0, 7), 0);
        gate.wrote(0, 7, 1);
        gate.wrote(0, 8, 1);
        gate.wrote(0, 7, 2);
        assert_eq!(
            (gate.key(0, 7), gate.key(0, 8), gate.key(1, 7), gate.all()),
            (2, 1, 0, 2)
        );
        gate.commit(1);
        assert_eq!((gate.key(0, 7), gate.key(0, 8)), (2, 0));
        gate.wrote_db(1, 3);
        assert_eq!((gate.key(1, 99), gate.key(0, 99)), (3, 0));
        gate.commit(3);
        assert_eq!((gate.key(0, 7), gate.key(1, 99), gate.all()), (0, 0, 0));
    }

    #[test]
    fn a_batch_leaves_its_memory_to_the_next_unless_that_is_much() {
        let mut gate = UncommittedKeys::default();
        (0..100).for_each(|hash| gate.wrote(0, hash, 1));
        gate.commit(1);
        let room = gate.spare.capacity();
        assert!(room >= 100);
        gate.wrote(0, 7, 2);
        assert_eq!((gate.spare.capacity(), gate.key(0, 8)), (0, 0));
        (0..=KEYS_KEPT as u64).for_each(|hash| gate.wrote(0, hash, 3));
        assert_eq!((gate.key(0, 7), gate.batches.len()), (3, 2));
        gate.commit(3);
        assert_eq!((gate.key(0, 7), gate.batches.len()), (0, 0));
        assert_eq!(gate.spare.capacity(), room, "that of batch 2");
    }
}
