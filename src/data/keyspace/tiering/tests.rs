//! Tiering against a keyspace that keeps every value in memory, with a store that lags behind.

use std::collections::VecDeque;

use rand::SeedableRng;
use rand::rngs::SmallRng;

use pontoon_common::write_batch::WriteBatch;

use super::*;
use crate::load::Recorded;
use crate::mutation::{Mutation, version};
use crate::system::Table;
use crate::testing::{DurableRows, empty};
use crate::tests::{counts_generations, random_mutation};
use crate::value::ValueRef;
use crate::{Effects, rows};

const BECOME_TIERED: Mutation<'static> = Mutation::SystemPut {
    table: Table::Storage as u8,
    name: LAYOUT_ENTRY,
    value: b"",
};
const UPGRADE: Mutation<'static> = Mutation::SystemPut {
    table: Table::ClusterVersion as u8,
    name: version::NAME,
    value: b"4 test",
};

/// A keyspace with its store, and the committed rows that the store has not written yet.
struct Node {
    keyspace: Keyspace,
    store: Arc<DurableRows>,
    unwritten: VecDeque<WriteBatch>,
    index: u64,
}

impl Node {
    fn new() -> Node {
        let mut node = Node {
            keyspace: empty(),
            store: Arc::default(),
            unwritten: VecDeque::new(),
            index: 0,
        };
        attach(&mut node.keyspace, node.store.clone());
        node.run(&[UPGRADE]);
        node
    }

    fn tiered() -> Node {
        let mut node = Node::new();
        node.run(&[BECOME_TIERED]);
        node
    }

    fn run(&mut self, mutations: &[Mutation<'_>]) {
        let mut effects = Effects::default();
        for mutation in mutations {
            self.keyspace.mutate(mutation, &mut effects).unwrap();
        }
        self.commit(effects.rows);
    }

    fn commit(&mut self, mut rows: WriteBatch) {
        let tick = seal(&mut self.keyspace, &mut rows);
        self.index += 1;
        record_commit(&mut self.keyspace, tick, self.index);
        self.unwritten.push_back(rows);
    }

    /// Makes all but the last `lag` batches durable.
    fn flush(&mut self, lag: usize) {
        let count = self.unwritten.len().saturating_sub(lag);
        for rows in self.unwritten.drain(..count) {
            let (durable, index) = &mut *self.store.0.lock();
            durable.write(rows);
            *index += 1;
        }
        refresh(&mut self.keyspace);
    }

    fn sweep(&mut self) {
        let mut first = 0;
        while let Some((rows, next)) = sweep::step(&*self.store, first).unwrap() {
            self.commit(rows);
            first = next;
        }
    }

    fn cool_all(&mut self) {
        for (db, name) in names(&self.keyspace) {
            cool(&mut self.keyspace, db, &name);
        }
    }

    fn restart(&mut self) {
        self.flush(0);
        let recorded = Recorded {
            databases: self.keyspace.databases(),
            seed: self.keyspace.seed,
            next_gen: self.keyspace.next_gen(),
            digest: self.keyspace.digest(),
        };
        let rows = self.store.0.lock().0.clone();
        self.keyspace = rows.try_load(recorded, self.keyspace.limits).unwrap();
        attach(&mut self.keyspace, self.store.clone());
    }

    fn cold_key(&self, name: &[u8]) -> ColdKey {
        self.keyspace.key(0, name).unwrap().cold_key().unwrap()
    }
}

fn names(keyspace: &Keyspace) -> Vec<(u32, Vec<u8>)> {
    let of_db = |db| keyspace.keys(db).map(move |key| (db, key.name().to_vec()));
    let mut names: Vec<_> = (0..keyspace.databases()).flat_map(of_db).collect();
    names.sort();
    names
}

/// What a client can see of a key, besides the content that the digest covers.
fn appearance(keyspace: &Keyspace, db: u32, name: &[u8]) -> String {
    let key = keyspace.key(db, name).unwrap();
    let order = key.with_entry(|entry| match entry.value() {
        ValueRef::Hash(hash) if hash.is_packed() => hash.iter().map(|(f, _)| f.to_vec()).collect(),
        ValueRef::Set(set) if set.encoding() != "hashtable" => {
            set.iter().map(|member| member.to_vec()).collect()
        }
        _ => Vec::new(),
    });
    let encoding = key.with_entry(|entry| entry.value().encoding());
    let facts = (key.type_name(), key.string_len(), key.expire_at());
    format!("{facts:?} {encoding} {order:?}")
}

fn set<'a>(key: &'a [u8], value: &'a [u8]) -> Mutation<'a> {
    Mutation::StrSet {
        db: 0,
        key,
        value,
        expire_at: 0,
    }
}

fn hash_set<'a>(key: &'a [u8], field: &'a [u8], value: &'a [u8]) -> Mutation<'a> {
    Mutation::HashSet {
        db: 0,
        key,
        field,
        value,
    }
}

/// Like [`random_mutation`], with more values that are worth cooling.
fn next_mutation<'a>(rng: &mut SmallRng, long: &'a [u8]) -> Mutation<'a> {
    let db = rng.random_range(0..2);
    let key: &[u8] = [b"a", b"b", b"d"][rng.random_range(0..3)];
    let len = [100, 300, 3000, 20_000][rng.random_range(0..4)];
    match rng.random_range(0..12) {
        0 => set(key, &long[..len]),
        // The first byte, 1, makes the value a JSON document.
        1 => Mutation::ModuleSet {
            db,
            key,
            value: &long[1..len],
        },
        2 => Mutation::StrRange {
            db,
            key,
            offset: rng.random_range(1..400),
            bytes: b"patch",
        },
        _ => random_mutation(rng, long),
    }
}

#[test]
fn cold_values_change_nothing_through_mutations_undo_and_restarts() {
    let long: Vec<u8> = (0..50_000u32).map(|i| (i % 251) as u8).collect();
    let mut cold_keys = 0;

    for seed in 0..150 {
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut node = Node::new();
        let mut model = Node::new().keyspace;
        let restarts = seed % 2 == 1;

        for batch in 0..60 {
            let generation = model.next_gen();
            let mut effects = Effects::undoable();
            let mut model_effects = Effects::undoable();
            for _ in 0..rng.random_range(1..8) {
                let is_due = batch >= seed % 30 && !has_tiered_rows(&model);
                let random = next_mutation(&mut rng, &long);
                let mutation = if is_due { BECOME_TIERED } else { random };
                let result = node.keyspace.mutate(&mutation, &mut effects);
                let expected = model.mutate(&mutation, &mut model_effects);
                assert_eq!(
                    result.is_ok(),
                    expected.is_ok(),
                    "seed {seed}: {mutation:?}"
                );

                node.flush(rng.random_range(0..3));
                if rng.random() {
                    node.cool_all();
                }
                assert_eq!(node.keyspace.digest_slow(), model.digest(), "seed {seed}");
            }

            if rng.random_ratio(1, 4) {
                node.keyspace.undo(effects.undo.take().unwrap());
                model.undo(model_effects.undo.take().unwrap());
                node.keyspace.set_next_gen(generation);
                model.set_next_gen(generation);
            } else {
                node.commit(effects.rows);
            }
            match rng.random_range(0..10) {
                0 if restarts => node.restart(),
                1 => node.sweep(),
                _ => {}
            }

            let keyspace = &node.keyspace;
            cold_keys += sizes(keyspace).cold_keys;
            assert_eq!(keyspace.digest(), model.digest(), "seed {seed}");
            assert_eq!(keyspace.digest_slow(), model.digest(), "seed {seed}");
            assert_eq!(keyspace.bytes(), keyspace.recount_bytes(), "seed {seed}");
            assert!(counts_generations(keyspace), "seed {seed}");
            for (db, name) in names(&model).iter().filter(|_| !restarts) {
                let expected = appearance(&model, *db, name);
                assert_eq!(appearance(keyspace, *db, name), expected, "seed {seed}");
            }
        }

        node.flush(0);
        node.sweep();
        node.flush(0);
        let rows = node.store.0.lock().0.clone();
        assert_eq!(rows.load(&model).digest_slow(), model.digest());
        assert!(rows.hold_only(&node.keyspace), "seed {seed}: orphaned rows");
        assert!(rows.0.keys().all(|row| row[0] != rows::DEAD), "seed {seed}");
    }
    assert!(cold_keys > 10_000, "only {cold_keys} keys were cold");
}

#[test]
fn a_value_stays_in_memory_until_its_last_change_is_durable() {
    let mut node = Node::tiered();
    node.run(&[set(b"k", &[1; 1000])]);
    node.flush(0);
    node.run(&[set(b"k", &[2; 1000])]);

    node.flush(1);
    assert_eq!(cool(&mut node.keyspace, 0, b"k"), Cooling::NotDurable);
    node.flush(0);
    assert_eq!(cool(&mut node.keyspace, 0, b"k"), Cooling::Done);
}

#[test]
fn a_read_is_discarded_if_its_key_has_changed_meanwhile() {
    let mut node = Node::tiered();
    node.run(&[set(b"k", &[1; 1000])]);
    node.flush(0);
    node.cool_all();
    let key = node.cold_key(b"k");
    let outdated = key.read(&*node.store).unwrap();

    node.run(&[set(b"k", &[2; 1000])]);
    assert!(!install(&mut node.keyspace, &key, outdated.clone()));
    node.flush(0);
    node.cool_all();
    assert!(!install(&mut node.keyspace, &key, outdated));
    assert!(matches!(key.read(&*node.store), Err(ReadError::Corrupt(_))));

    let key = node.cold_key(b"k");
    let current = key.read(&*node.store).unwrap();
    assert!(install(&mut node.keyspace, &key, current));
    assert_eq!(sizes(&node.keyspace).cold_keys, 0);
}

#[test]
fn a_changed_or_missing_row_fails_the_read() {
    let mut node = Node::tiered();
    let value = [7; 300];
    node.run(&[
        set(b"string", &value),
        hash_set(b"hash", b"a", &value),
        hash_set(b"hash", b"b", &value),
    ]);
    node.flush(0);
    node.cool_all();

    let intact = node.store.0.lock().0.clone();
    let rows = intact.0.keys();
    for row in rows.filter(|row| [rows::VALUE, rows::ELEMENT].contains(&row[0])) {
        let name: &[u8] = if row[0] == rows::VALUE {
            b"string"
        } else {
            b"hash"
        };
        for replacement in [None, Some([8; 300])] {
            let mut damaged = intact.clone();
            damaged.0.remove(row);
            damaged
                .0
                .extend(replacement.map(|bytes| (row.clone(), bytes.into())));
            node.store.0.lock().0 = damaged;

            let result = node.cold_key(name).read(&*node.store);
            assert!(matches!(result, Err(ReadError::Corrupt(_))), "{row:?}");
        }
    }
}

#[test]
fn restarts_overwrites_and_deletions_read_no_value() {
    let mut node = Node::tiered();
    let value = [7; 1024];
    let name = [b'n'; 36];
    node.run(&[
        set(&name, &value),
        set(b"long", &[7; 100_000]),
        hash_set(b"hash", b"field", &value),
    ]);
    node.flush(0);

    // Remove the values, so that any read of one fails.
    let is_value = |row: &[u8]| [rows::VALUE, rows::ELEMENT].contains(&row[0]);
    node.store.0.lock().0.0.retain(|row, _| !is_value(row));
    node.restart();
    assert_eq!(sizes(&node.keyspace).cold_keys, 3);

    let key = node.keyspace.key(0, &name).unwrap();
    assert_eq!((key.type_name(), key.string_len()), ("string", Some(1024)));
    assert_eq!(key.compact_bytes(), 64);
    node.run(&[
        set(&name, b"new"),
        set(b"hash", b"new"),
        Mutation::Del {
            db: 0,
            key: b"long",
        },
    ]);
    assert_eq!(sizes(&node.keyspace), Sizes::default());
}

#[test]
fn idle_values_are_cooled_first_and_hot_ones_are_found() {
    const KEYS: u32 = 4000;
    let mut node = Node::tiered();
    let mut rng = SmallRng::seed_from_u64(1);
    let usage = (&evict::Settings::default(), u64::from(KEYS) * 1000);
    for n in 0..KEYS {
        node.run(&[set(&n.to_be_bytes(), &[7; 300])]);
        node.keyspace
            .update_access(0, &n.to_be_bytes(), |at| *at = n);
    }
    node.flush(0);

    for _ in 0..KEYS / 2 {
        let garbage = &mut Garbage::default();
        assert!(cool_idlest(&mut node.keyspace, usage, &mut rng, garbage));
    }
    let is_cold = |n: &u32| {
        matches!(
            node.keyspace.key(0, &n.to_be_bytes()),
            Some(KeyRef::Cold(_))
        )
    };
    let recent = (KEYS * 3 / 4..KEYS).filter(is_cold).count();
    assert_eq!(recent, 0);

    let used = (0..KEYS).find(is_cold).unwrap().to_be_bytes();
    node.keyspace.update_access(0, &used, |at| *at = KEYS);
    let mut found = Vec::new();
    let cursor = &mut ColdCursor::default();
    find_hot(&node.keyspace, cursor, usage, false, &mut rng, |key| {
        found.push(key.id().1.to_vec());
        true
    });
    assert!(found.contains(&used.to_vec()));
    assert!(found.len() < 50, "{} keys would be warmed", found.len());
}

#[test]
fn the_stored_summary_has_a_fixed_encoding() {
    let mut node = Node::tiered();
    node.run(&[set(b"k", &[7; 300])]);
    node.flush(0);

    let digest = crate::digest::string(b"k", &[7; 300], 0).to_le_bytes();
    let expected = [&[9, 0, 0][..], &digest, &[0xc0, 2, 0xac, 2]].concat();
    let stored = node.store.get(b"K\0\0\0\0k").unwrap();
    assert_eq!(stored, Some(expected));
    assert_eq!(node.store.get(b"V\0\0\0\0k").unwrap(), Some(vec![7; 300]));
}
