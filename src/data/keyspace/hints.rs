//! Remembers the hash and the likely location of each prefetched key (a *hint*), so that the
//! command that uses the key need not hash it or search the index again.
//!
//! Invariant: a hint's location is used only after checking that it holds the expected key. The
//! data may therefore change in any way between the prefetch and the command.

use smallvec::SmallVec;

use crate::compact::table::Handle;
use crate::types::Seed;
use crate::{Keyspace, Position};

/// The recommended number of keys to prefetch together.
pub const GROUP_LEN: usize = 16;

/// The hashes and likely slots of a group of prefetched keys. They must be used in the order in
/// which the keys were passed to [`Hints::prefetch`].
#[derive(Default)]
pub struct Hints {
    hashes: SmallVec<u64, GROUP_LEN>,
    /// The likely slot of each key. Empty if the database is not allocated.
    slots: SmallVec<Option<Handle>, GROUP_LEN>,
    /// The seed with which [`Hints::hash`] has hashed the next group.
    hashed_with: Option<Seed>,
    db: u32,
    next: usize,
}

/// The hash and the likely slot of one prefetched key.
#[derive(Clone, Copy)]
pub struct Hint {
    hash: u64,
    slot: Option<Handle>,
}

impl Hint {
    /// Returns the hash and the position of `key`, which must be the key of this hint.
    #[inline]
    pub fn locate(self, keyspace: &Keyspace, db: u32, key: &[u8]) -> (u64, Option<Position>) {
        debug_assert_eq!(self.hash, keyspace.seed.hash(key));
        let position = match (keyspace.compact.table(db), self.slot) {
            (Some(table), Some(slot)) if table.holds(slot, key) => Some(slot),
            _ => keyspace.position(db, self.hash, key),
        };
        (self.hash, position)
    }
}

/// Prefetches keys that a command is about to look up one by one.
pub fn prefetch_all(keyspace: &Keyspace, db: u32, keys: &[&[u8]]) {
    let hashes = keys.iter().map(|key| keyspace.seed.hash(key));
    keyspace.fetch(db, &hashes.collect::<SmallVec<u64, GROUP_LEN>>());
}

impl Hints {
    /// Hashes the keys of the next call of [`Hints::prefetch`], which needs no lock. The hashes are
    /// used only if the keyspace turns out to have this `seed`.
    #[inline]
    pub fn hash<'k>(&mut self, seed: Seed, keys: impl Iterator<Item = &'k [u8]>) {
        self.hashes.clear();
        self.hashes.extend(keys.map(|key| seed.hash(key)));
        self.hashed_with = Some(seed);
    }

    /// Prefetches a group of keys, and stores their hashes and slots in place of the previous
    /// group's.
    #[inline]
    pub fn prefetch<'k>(
        &mut self,
        keyspace: &Keyspace,
        db: u32,
        keys: impl Iterator<Item = &'k [u8]>,
    ) {
        if self.hashed_with != Some(keyspace.seed) {
            self.hash(keyspace.seed, keys);
        }
        self.hashed_with = None;
        self.slots.clear();
        self.db = db;
        self.next = 0;

        if let Some(table) = keyspace.compact.table(db) {
            table.prefetch(&self.hashes, |slot| self.slots.push(slot));
        }
    }

    /// Returns the hint for the next key of the prefetched group.
    #[inline]
    pub fn take_next(&mut self) -> Hint {
        let hash = self.hashes[self.next];
        let slot = self.slots.get(self.next).copied().flatten();
        self.next += 1;
        Hint { hash, slot }
    }

    /// Caches the hash and slot of `key` in its table, to speed up the lookups that follow. `key`
    /// must be the next key of the prefetched group, because its hash is not recomputed.
    #[inline]
    pub fn use_next(&mut self, keyspace: &mut Keyspace, key: &[u8]) {
        let Hint { hash, slot } = self.take_next();
        debug_assert_eq!(hash, keyspace.seed.hash(key));

        if let Some(slot) = slot
            && let Some(table) = keyspace.compact.tables_mut().get_mut(self.db as usize)
            && table.holds(slot, key)
        {
            table.remember(hash, slot);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Effects;
    use crate::mutation::Mutation;

    const GROUP: [&[u8]; 4] = [b"a", b"absent", b"b", b"c"];

    fn prefetched() -> (Keyspace, Hints) {
        let mut keyspace = Keyspace::new(2, Seed::new(1, 2));
        for (db, key) in [(0, b"a"), (0, b"b"), (0, b"c"), (1, b"b"), (1, b"a")] {
            let set = Mutation::StrSet {
                db,
                key,
                value: key,
                expire_at: 0,
            };
            keyspace.mutate(&set, &mut Effects::default()).unwrap();
        }

        let mut hints = Hints::default();
        hints.prefetch(&keyspace, 0, GROUP.into_iter());
        (keyspace, hints)
    }

    #[test]
    fn a_hint_saves_the_search_for_an_existing_key() {
        let (mut keyspace, mut hints) = prefetched();
        for key in GROUP {
            hints.use_next(&mut keyspace, key);
            let recalled = keyspace.compact.tables()[0].find_recent(key);
            assert_eq!(recalled.is_some(), key != b"absent");
        }
    }

    #[test]
    fn outdated_hints_change_no_lookup() {
        let changes = [
            Mutation::Del { db: 0, key: b"a" },
            Mutation::FlushDb { db: 0 },
            Mutation::SwapDb { a: 0, b: 1 },
        ];
        for change in &changes {
            let (mut keyspace, mut hints) = prefetched();
            keyspace.mutate(change, &mut Effects::default()).unwrap();

            for key in GROUP {
                hints.use_next(&mut keyspace, key);
                for other in GROUP {
                    assert_eq!(keyspace.hash_of(0, other), keyspace.seed.hash(other));
                }

                let (hash, found) = keyspace.seek(0, key);
                let name = found.map(|position| keyspace.key_at(0, position).name());
                assert_eq!(name, keyspace.position(0, hash, key).map(|_| key));
            }
        }
    }
}
