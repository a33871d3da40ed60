//! Runs of mutations, finished values and new keys give what single mutations give.

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::testing::{Rows, empty, lists_expiring_hashes};
use crate::types::{Hash, Str};
use crate::{KeyRef, digest};

const KEY: &[u8] = b"key";

/// A keyspace with its store.
struct Node {
    keyspace: Keyspace,
    rows: Rows,
}

impl Node {
    fn new() -> Node {
        Node {
            keyspace: empty(),
            rows: Rows::default(),
        }
    }

    /// Makes a change, undoes it, and makes it again.
    fn change(&mut self, change: impl Fn(&mut Keyspace, &mut Effects)) {
        let before = (self.keyspace.digest(), self.keyspace.next_gen());
        let mut effects = Effects::undoable();
        change(&mut self.keyspace, &mut effects);
        self.keyspace.undo(effects.undo.unwrap());
        self.keyspace.set_next_gen(before.1);
        assert_eq!(self.keyspace.digest_slow(), before.0);
        assert_eq!(self.keyspace.digest(), before.0);

        let mut effects = Effects::default();
        change(&mut self.keyspace, &mut effects);
        self.rows.write(effects.rows);
    }

    fn assert_equals(&self, other: &Node) {
        assert_eq!(self.keyspace.digest(), other.keyspace.digest());
        assert_eq!(self.keyspace.digest(), self.keyspace.digest_slow());
        assert_eq!(self.keyspace.bytes(), self.keyspace.recount_bytes());
        assert_eq!(self.keyspace.next_gen(), other.keyspace.next_gen());
        assert!(self.rows.0 == other.rows.0, "the rows differ");
    }
}

/// A mutation that adds an element to a collection of one of the four types, or removes it.
fn element(kind: usize, adds: bool, name: &[u8]) -> Mutation<'_> {
    let (db, key) = (1, KEY);
    let (field, member, value) = (name, name, name);
    let score = (name.len() % 3) as f64;
    match (kind, adds) {
        (0, true) => Mutation::HashSet {
            db,
            key,
            field,
            value,
        },
        (0, false) => Mutation::HashDel { db, key, field },
        (1, true) => Mutation::SetAdd { db, key, member },
        (1, false) => Mutation::SetDel { db, key, member },
        (2, true) => Mutation::ZSetAdd {
            db,
            key,
            score,
            member,
        },
        (2, false) => Mutation::ZSetDel { db, key, member },
        _ => Mutation::ListPush {
            db,
            key,
            front: false,
            value,
        },
    }
}

fn names(rng: &mut SmallRng) -> Vec<Vec<u8>> {
    let count = [1, 3, 20, 300][rng.random_range(0..4)];
    let width = [0, 12, 200][rng.random_range(0..3)];
    Vec::from_iter((0..count).map(|number| format!("{number:width$}").into_bytes()))
}

fn one_by_one(mutations: &[Mutation<'_>]) -> impl Fn(&mut Keyspace, &mut Effects) {
    move |keyspace, effects| {
        for mutation in mutations {
            keyspace.mutate(mutation, effects).unwrap();
        }
    }
}

#[test]
fn a_run_equals_its_mutations() {
    let rng = &mut SmallRng::seed_from_u64(1);
    for kind in (0..4).cycle().take(100) {
        let (mut single, mut in_runs) = (Node::new(), Node::new());
        let names = names(rng);
        let (first, second) = names.split_at(rng.random_range(0..names.len()));

        for (adds, part) in [
            (true, first),
            (true, second),
            (false, first),
            (false, second),
        ] {
            let mutations = Vec::from_iter(part.iter().map(|name| element(kind, adds, name)));
            single.change(one_by_one(&mutations));
            in_runs.change(|keyspace, effects| {
                let mut rest = mutations.iter().copied();
                if let Some(first) = rest.next() {
                    let run = keyspace.mutate_run(&first, &mut |_| rest.next(), effects);
                    run.unwrap();
                }
            });
            in_runs.assert_equals(&single);
        }
        assert_eq!(in_runs.keyspace.is_empty(), kind != 3);
    }
}

#[test]
fn a_finished_value_equals_the_mutations_that_build_it() {
    let rng = &mut SmallRng::seed_from_u64(2);
    let long = vec![7; 200_000];
    for kind in (0..5).cycle().take(100) {
        let names = names(rng);
        let mutations = match kind {
            4 => vec![Mutation::StrSet {
                db: 1,
                key: KEY,
                expire_at: 0,
                value: &long[..rng.random_range(STR_ROW_MAX + 1..long.len())],
            }],
            _ => Vec::from_iter(names.iter().map(|name| element(kind, true, name))),
        };
        let (mut single, mut whole) = (Node::new(), Node::new());
        single.change(one_by_one(&mutations));

        let built = single.keyspace.entry_ref(1, KEY).unwrap().value();
        assert!(can_put(built));
        whole.change(|keyspace, effects| {
            let put = keyspace.put_value((1, KEY), built.to_value(), effects);
            put.unwrap();
        });
        whole.assert_equals(&single);
    }
}

#[test]
fn a_list_with_other_positions_is_not_put() {
    let mut keyspace = empty();
    let push = Mutation::ListPush {
        db: 0,
        key: KEY,
        front: true,
        value: b"a",
    };
    keyspace.mutate(&push, &mut Effects::default()).unwrap();
    assert!(!can_put(keyspace.entry_ref(0, KEY).unwrap().value()));
}

fn without_store() -> Keyspace {
    let mut keyspace = empty();
    digest::stop_maintaining(&mut keyspace);
    keyspace
}

#[test]
fn new_keys_are_found_counted_and_expired() {
    assert!(NewKeys::for_database(&empty(), 0).is_none());
    let mut keyspace = without_store();
    let mut keys = NewKeys::for_database(&keyspace, 5).unwrap();
    let name = |number: u64| number.to_string().into_bytes();
    for number in 0..10_000 {
        let string = rdb::Value::Str(Str::new(&name(number)));
        keys.add(&name(number), string, number % 3, 0);
    }
    let mut hash = Hash::new();
    hash.set(b"field", b"value", &keyspace.limits);
    hash.set_expiry(b"field", 2);
    keys.add(KEY, rdb::Value::Hash(hash), 0, 0);
    keys.install(&mut keyspace).unwrap();

    for number in 0..10_000 {
        let found = keyspace.key(5, &name(number));
        assert_eq!(
            *found.as_ref().and_then(KeyRef::string).unwrap(),
            *name(number)
        );
    }
    assert_eq!((keyspace.len(), keyspace.expired(1)), (10_001, 3333));
    assert_eq!(keyspace.bytes(), keyspace.recount_bytes());
    assert!(keyspace.expiring_hashes(5) == 1 && lists_expiring_hashes(&keyspace));
    assert!(NewKeys::for_database(&keyspace, 5).is_none());
}

#[test]
fn a_repeated_name_refuses_all_new_keys() {
    let mut keyspace = without_store();
    let mut keys = NewKeys::for_database(&keyspace, 0).unwrap();
    for name in ["a", "b", "a"] {
        keys.add(name.as_bytes(), rdb::Value::Str(Str::from_int(1)), 0, 0);
    }

    let error = keys.install(&mut keyspace).unwrap_err().to_string();
    assert_eq!(error, "the key \"a\" appears twice in database 0");
    assert!(keyspace.is_empty());
}
