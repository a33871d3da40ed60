//! Tests of partial changes to lists and strings. They compare the results with simple models
//! across undo, reloading and the upgrade to cluster version 3, and check how many bytes a change
//! writes.

use std::collections::BTreeMap;

use rand::rngs::SmallRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use crate::mutation::{Mutation, version};
use crate::system::Table;
use crate::testing::{Rows, empty};
use crate::types::List;
use crate::{Effects, Keyspace};

const KEY: &[u8] = b"k";

/// A simulated service: a primary, its store's rows, and a standby. Tests often reload the standby
/// from the rows.
struct Service {
    primary: Keyspace,
    standby: Keyspace,
    rows: Rows,
}

impl Service {
    fn new(cluster_version: u32) -> Service {
        let mut service = Service {
            primary: empty(),
            standby: empty(),
            rows: Rows::default(),
        };
        service.standby.limits.list_max_listpack_size = 3;
        service.raise_version(cluster_version);
        service
    }

    fn raise_version(&mut self, to: u32) {
        self.commit(&[Mutation::SystemPut {
            table: Table::ClusterVersion as u8,
            name: version::NAME,
            value: version::entry(to).as_bytes(),
        }]);
    }

    /// Applies a batch to the primary, the standby and the store. Returns the size in bytes of its
    /// rows and undo steps.
    fn commit(&mut self, batch: &[Mutation<'_>]) -> usize {
        let mut effects = Effects::undoable();
        let mut standby = Effects::default();
        for mutation in batch {
            self.primary.mutate(mutation, &mut effects).unwrap();
            self.standby.mutate(mutation, &mut standby).unwrap();
        }
        assert_eq!(self.primary.digest(), self.standby.digest());
        assert!(effects.rows.iter().eq(standby.rows.iter()));

        let weight = effects.weight();
        self.rows.write(effects.rows);
        weight
    }

    /// Applies a batch on the primary, and undoes it one mutation at a time.
    fn roll_back(&mut self, batch: &[Mutation<'_>]) {
        let generation = self.primary.next_gen();
        let mut effects = Effects::undoable();
        let mut savepoints = Vec::new();
        for mutation in batch {
            savepoints.push((effects.undo.as_ref().unwrap().len(), self.primary.digest()));
            self.primary.mutate(mutation, &mut effects).unwrap();
        }

        for (steps, digest) in savepoints.into_iter().rev() {
            self.primary
                .undo_down_to(effects.undo.as_mut().unwrap(), steps);
            assert_eq!(self.primary.digest(), digest);
        }
        self.primary.set_next_gen(generation);
    }

    fn reload_standby(&mut self) {
        assert_eq!(self.primary.digest(), self.primary.digest_slow());
        assert!(self.rows.hold_only(&self.primary));
        self.standby = self.rows.load(&self.standby);
    }

    fn list(&self) -> &List {
        let entry = self.primary.entry_ref(0, KEY).unwrap();
        entry.value().as_list().expect("a list")
    }
}

fn push(front: bool, value: &[u8]) -> Mutation<'_> {
    Mutation::ListPush {
        db: 0,
        key: KEY,
        front,
        value,
    }
}

fn pop(front: bool, count: usize) -> Mutation<'static> {
    Mutation::ListPop {
        db: 0,
        key: KEY,
        front,
        count: count as u64,
    }
}

fn insert(index: usize, value: &[u8]) -> Mutation<'_> {
    Mutation::ListInsert {
        db: 0,
        key: KEY,
        index: index as u64,
        value,
    }
}

fn remove(index: usize) -> Mutation<'static> {
    Mutation::ListRemove {
        db: 0,
        key: KEY,
        index: index as u64,
    }
}

fn set<'a>(key: &'a [u8], value: &'a [u8]) -> Mutation<'a> {
    Mutation::StrSet {
        db: 0,
        key,
        value,
        expire_at: 0,
    }
}

fn write<'a>(key: &'a [u8], offset: usize, bytes: &'a [u8]) -> Mutation<'a> {
    Mutation::StrRange {
        db: 0,
        key,
        offset: offset as u64,
        bytes,
    }
}

/// Random bytes with long runs of zeros.
fn noise() -> Vec<u8> {
    let mut rng = SmallRng::seed_from_u64(0);
    let byte = |i: usize| {
        if (i / 700).is_multiple_of(3) {
            0
        } else {
            rng.random()
        }
    };
    (0..100_000).map(byte).collect()
}

fn slice<'a>(rng: &mut SmallRng, noise: &'a [u8], lens: &[usize]) -> &'a [u8] {
    &noise[rng.random_range(0..50_000)..][..*lens.choose(rng).unwrap()]
}

/// Makes a random change of the given `kind` to `model`, the expected list. Returns the equivalent
/// mutation.
fn change_list<'a>(
    rng: &mut SmallRng,
    kind: u32,
    model: &mut Vec<&'a [u8]>,
    value: &'a [u8],
) -> Mutation<'a> {
    let len = model.len();
    let index = rng.random_range(0..len.max(1));
    let front = rng.random();

    match if len == 0 { 0 } else { kind } {
        0 => {
            model.insert(if front { 0 } else { len }, value);
            push(front, value)
        }
        1..=4 => {
            let index = [index + usize::from(front), len / 2, len / 3, 1][kind as usize - 1];
            model.insert(index, value);
            insert(index, value)
        }
        5 => {
            model[index] = value;
            Mutation::ListSet {
                db: 0,
                key: KEY,
                index: index as u64,
                value,
            }
        }
        6 => {
            let count = if rng.random_ratio(1, 40) {
                index + 1
            } else {
                len.min(1 + index % 2)
            };
            model.drain(if front { 0..count } else { len - count..len });
            pop(front, count)
        }
        _ => {
            model.remove(index);
            remove(index)
        }
    }
}

#[test]
fn lists_match_a_model_through_undo_reload_and_upgrade() {
    let noise = noise();
    for seed in 0..18 {
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut service = Service::new(2);
        let mut model = Vec::new();
        let lens: &[usize] = [&[0, 3][..], &[5, 200], &[5, 5, 900, 9000]][seed as usize % 3];

        for round in 0..50 {
            if round == 3 {
                service.raise_version(3);
            }

            // Mostly repeat one kind of change within a batch, so that insertions exhaust the gaps
            // between the elements' labels.
            let usual = rng.random_range(0..9);
            let mut changed = model.clone();
            let mut batch = Vec::new();
            for _ in 0..rng.random_range(1..if seed < 6 { 12 } else { 200 }) {
                let kind = if rng.random_ratio(1, 50) {
                    rng.random_range(0..9)
                } else {
                    usual
                };
                let value = slice(&mut rng, &noise, lens);
                batch.push(change_list(&mut rng, kind, &mut changed, value));
            }

            service.roll_back(&batch);
            if rng.random_ratio(3, 4) {
                service.commit(&batch);
                model = changed;
            }
            if round % 4 == 1 {
                service.reload_standby();
            }

            if !model.is_empty() {
                let list = service.list();
                list.check();
                assert!(list.iter().eq(model.iter().copied()), "seed {seed}");
                assert!(
                    list.labels_from(0).is_sorted_by(|a, b| a < b),
                    "seed {seed}"
                );
                assert!(round >= 3 || list.is_contiguous(), "seed {seed}");
            }
        }
    }
}

type Strings = BTreeMap<&'static [u8], (Vec<u8>, u64)>;

/// Key names whose delta rows would sort in the wrong order if zero bytes were not escaped.
const NAMES: [&[u8]; 4] = [b"", b"\0", b"\0\0\x01", b"\0\xff"];

fn change_string<'a>(rng: &mut SmallRng, model: &mut Strings, noise: &'a [u8]) -> Mutation<'a> {
    let db = 0;
    let key = *NAMES.choose(rng).unwrap();
    let to = *NAMES.choose(rng).unwrap();

    match (rng.random_range(0..40), model.get(key).cloned()) {
        (0..3, _) => {
            let value = slice(rng, noise, &[200, 300, 3000, 12_000, 16_384, 40_000]);
            model.insert(key, (value.into(), 0));
            set(key, value)
        }
        (3, Some(_)) => {
            model.remove(key);
            Mutation::Del { db, key }
        }
        (4, Some(value)) if key != to => {
            model.remove(key);
            model.insert(to, value);
            Mutation::Rename {
                db,
                key,
                to_db: db,
                to,
            }
        }
        (5, Some(value)) if key != to => {
            model.insert(to, value);
            Mutation::Copy {
                db,
                key,
                to_db: db,
                to,
            }
        }
        (6, _) if key == to => {
            model.clear();
            Mutation::FlushDb { db }
        }
        (7..13, Some((string, _))) => {
            let at = rng.random_range(0..3);
            model.insert(key, (string, at));
            Mutation::Expire { db, key, at }
        }
        (kind, _) => {
            let (string, _) = model.entry(key).or_default();
            let bytes = slice(
                rng,
                noise,
                if kind == 13 {
                    &[35_000]
                } else {
                    &[0, 1, 9, 128, 2000]
                },
            );
            let offset = match kind {
                14 => string.len() + 33_000,
                15..20 => string.len(),
                _ => rng.random_range(0..string.len() + 300),
            };

            string.resize(string.len().max(offset + bytes.len()), 0);
            string[offset..][..bytes.len()].copy_from_slice(bytes);
            write(key, offset, bytes)
        }
    }
}

#[test]
fn strings_match_a_model_through_undo_reload_and_upgrade() {
    let noise = noise();
    for seed in 0..30 {
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut service = Service::new(2);
        service.commit(&[Mutation::SwapDb {
            a: 0,
            b: rng.random_range(0..2),
        }]);
        let mut model = Strings::new();

        for round in 0..30 {
            if round == 8 {
                assert!(service.primary.delta_rows().is_empty());
                service.raise_version(3);
            }

            let mut changed = model.clone();
            let batch: Vec<_> = (0..10)
                .map(|_| change_string(&mut rng, &mut changed, &noise))
                .collect();
            service.roll_back(&batch);
            if rng.random_ratio(3, 4) {
                service.commit(&batch);
                model = changed;
            }
            service.reload_standby();

            for key in NAMES {
                let found = service.standby.key(0, key);
                let found = found.map(|e| (e.string().unwrap().to_vec(), e.expire_at()));
                assert!(found.as_ref() == model.get(key), "seed {seed}, {key:?}");
            }
        }
    }
}

#[test]
fn a_change_to_a_long_list_costs_few_bytes() {
    const CHANGES: usize = 3000;
    const VALUE: &[u8] = &[7; 20];
    type Pattern = fn(usize) -> Mutation<'static>;

    // Each case is a pattern of changes and the maximum average bytes per change. The last two keep
    // halving the same gap between labels, which forces elements to be relabelled.
    let patterns: [(Pattern, usize); 6] = [
        (|i| remove(1000 + i * 7 % 5000), 100),
        (|_| insert(5000, VALUE), 200),
        (|i| insert(5000 + i, VALUE), 200),
        (|i| insert(i * 7919 % 10_000, VALUE), 200),
        (|i| insert(5000 + i / 2, VALUE), 2000),
        (|i| insert(1 + i / 2, VALUE), 2000),
    ];
    for (n, (pattern, bytes_max)) in patterns.into_iter().enumerate() {
        let mut service = Service::new(3);
        service.commit(&vec![push(false, VALUE); 10_000]);

        let batch: Vec<_> = (0..CHANGES).map(pattern).collect();
        service.roll_back(&batch);
        let bytes = service.commit(&batch) / CHANGES;
        assert!(bytes <= bytes_max, "pattern {n}: {bytes} bytes per change");

        assert!(service.commit(&[pop(true, 2000), pop(false, 4000)]) < 400);
        service.reload_standby();
    }
}

#[test]
fn removing_many_elements_frees_memory() {
    let mut service = Service::new(3);
    service.commit(&vec![push(false, &[7; 20]); 100_000]);
    let before = service.primary.bytes();

    // Remove enough elements to exceed the range of `List::lag`, which is an `i16`.
    let mut rng = SmallRng::seed_from_u64(0);
    let places = (1..99_999).rev().filter(|_| rng.random_ratio(3, 5));
    service.commit(&places.map(remove).collect::<Vec<_>>());

    service.list().check();
    let after = service.primary.bytes();
    assert!(after < before * 3 / 4, "{before} bytes, then {after}");
}

#[test]
fn a_change_to_a_string_costs_few_bytes() {
    for len in [12_000, 1_000_000] {
        let mut service = Service::new(3);
        service.commit(&[set(KEY, &vec![7; len])]);

        let expire = |at| Mutation::Expire {
            db: 0,
            key: KEY,
            at,
        };
        for mutation in [
            expire(5),
            expire(0),
            write(KEY, 5000, b"x"),
            write(KEY, len, b"x"),
        ] {
            let bytes = service.commit(&[mutation]);
            assert!(bytes < 400, "{len}: {mutation:?} costs {bytes} bytes");
        }
    }
}

#[test]
fn changes_that_share_a_step_are_undone_one_by_one() {
    let members: Vec<_> = (0..200).map(|n| vec![b'm'; n]).collect();
    let add = |member| Mutation::ZSetAdd {
        db: 0,
        key: KEY,
        member,
        score: 1.5,
    };
    let delete = |member| Mutation::ZSetDel {
        db: 0,
        key: KEY,
        member,
    };

    let members = members.iter().map(Vec::as_slice);
    let batch: Vec<_> = members
        .clone()
        .map(add)
        .chain(members.map(delete))
        .collect();
    Service::new(3).roll_back(&batch);
}

#[test]
fn a_stream_is_trimmed_by_any_count() {
    for count in [0, 1, 33, 80, 100] {
        let mut service = Service::new(3);
        let add = |id| Mutation::StreamAdd {
            db: 0,
            key: KEY,
            id,
            fields: b"fields",
        };
        service.commit(&(1..=100).map(add).collect::<Vec<_>>());

        let trim = [Mutation::StreamTrim {
            db: 0,
            key: KEY,
            count,
        }];
        service.roll_back(&trim);
        assert!(service.commit(&trim) < 300);
        service.reload_standby();
    }
}

#[test]
fn long_elements_keep_the_digest_of_earlier_releases() {
    let noise = noise();
    for len in [0, 247, 248, 2039, 2040, 16_384, 100_000] {
        let value = &noise[..len];
        let input = [&[1, 0, 0, 0, b'f'][..], &(len as u32).to_le_bytes(), value].concat();
        let expected = xxhash_rust::xxh3::xxh3_64(&input);
        assert_eq!(crate::digest::element(&[b"f", value]), expected);
    }
}

#[test]
fn a_module_value_keeps_its_bytes_and_type_through_edits_undo_and_reloads() {
    let noise = noise();
    for seed in 0..20 {
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut service = Service::new(version::MODULES);
        let mut model = Vec::new();

        for step in 0..40 {
            let bytes = slice(&mut rng, &noise, &[1, 9, 9, 300, 3000, 17_000]);
            let whole = [&[1], bytes].concat();
            let offset = rng.random_range(1..model.len() + 200);
            let expire = Mutation::Expire {
                db: 0,
                key: KEY,
                at: rng.random_range(0..3),
            };

            let mutation = if step % 8 == 0 {
                model.clone_from(&whole);
                Mutation::ModuleSet {
                    db: 0,
                    key: KEY,
                    value: &whole,
                }
            } else {
                model.resize(model.len().max(offset + bytes.len()), 0);
                model[offset..][..bytes.len()].copy_from_slice(bytes);
                write(KEY, offset, bytes)
            };
            service.roll_back(&[mutation, write(KEY, offset + 500, b"x"), set(KEY, &model)]);
            service.commit(&[mutation, expire][..rng.random_range(1..=2)]);
            service.reload_standby();

            for keyspace in [&service.primary, &service.standby] {
                let value = keyspace.entry_ref(0, KEY).unwrap().value();
                assert!(value.module_value().unwrap().1 == model, "seed {seed}");
                assert!(value.as_str().is_none());
            }
        }
    }
}
