//! Tests of `Hash` against a model, and of its encodings and memory use.

mod expiry;

use std::collections::{BTreeMap, HashSet};

use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::*;
use crate::types::alloc_size;

type Model = BTreeMap<Vec<u8>, Vec<u8>>;

fn limits() -> Limits {
    Limits::new(Seed::new(1, 2))
}

fn assert_matches_model(hash: &Hash, model: &Model) {
    let all: Model = hash.iter().map(|(f, v)| (f.to_vec(), v.to_vec())).collect();
    assert_eq!(&all, model);
    assert_eq!(hash.iter().count(), model.len());
}

#[test]
fn behaves_as_a_map() {
    for (seed, fields, long) in [
        (1, 100u32, false),
        (2, 400, false),
        (3, 60, true),
        (4, 5, false),
    ] {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut hash = Hash::new();
        let mut model = Model::new();
        for step in 0..20_000 {
            let field = format!("f{}", rng.random_range(0..fields)).into_bytes();
            match rng.random_range(0..10) {
                0..5 => {
                    let max = if long && step > 10_000 { 200 } else { 65 };
                    let value = vec![step as u8; rng.random_range(0..max)];
                    let old = hash.set(&field, &value, &limits());
                    assert_eq!(old.map(Vec::from), model.insert(field, value));
                }
                5..9 => {
                    let old = hash.remove(&field);
                    assert_eq!(old.map(Vec::from), model.remove(&field));
                }
                _ => {
                    assert_eq!(hash.get(&field), model.get(&field).map(|v| &v[..]));
                    assert_eq!(hash.get(&field).is_some(), model.contains_key(&field));
                    match hash.random_with_expiry(&mut rng) {
                        Some((f, v, _)) => assert_eq!(model.get(f).map(|v| &v[..]), Some(v)),
                        None => assert!(model.is_empty()),
                    }
                }
            }

            assert_eq!(hash.len(), model.len());
            if step % 500 == 0 {
                assert_matches_model(&hash, &model);
            }
        }
    }
}

#[test]
fn grows_into_a_table_and_never_back() {
    let mut hash = Hash::new();
    for n in 0..128 {
        hash.set(format!("{n}").as_bytes(), &[b'x'; 64], &limits());
    }
    assert_eq!(hash.encoding(), "listpack");
    hash.set(b"one more", b"", &limits());
    assert_eq!((hash.encoding(), hash.len()), ("hashtable", 129));

    for n in 1..128 {
        assert!(hash.remove(format!("{n}").as_bytes()).is_some());
    }
    assert_eq!((hash.encoding(), hash.len()), ("hashtable", 2));

    let mut hash = Hash::new();
    for n in 0..5 {
        hash.set(format!("{n}").as_bytes(), b"1", &limits());
    }
    let fewer = Limits {
        hash_max_listpack_entries: 4,
        ..limits()
    };
    assert_eq!(hash.set(b"0", b"2", &fewer).as_deref(), Some(&b"1"[..]));
    assert_eq!((hash.encoding(), hash.len()), ("hashtable", 5));

    for (field, value) in [(65, 1), (1, 65)] {
        let mut hash = Hash::new();
        hash.set(b"first", b"1", &limits());
        hash.set(&vec![b'f'; field], &vec![b'v'; value], &limits());
        assert_eq!((hash.encoding(), hash.len()), ("hashtable", 2));
        assert_eq!(hash.get(b"first"), Some(&b"1"[..]));
    }
}

#[test]
fn a_scan_returns_every_field() {
    for len in [100, 1000] {
        let mut hash = Hash::new();
        for n in 0..len {
            hash.set(format!("{n}").as_bytes(), b"v", &limits());
        }

        let mut seen = HashSet::new();
        let mut cursor = 0;
        let mut steps = 0;
        loop {
            cursor = hash.scan_with_expiry(cursor, 10, |field, _, _| {
                assert!(seen.insert(field.to_vec()))
            });
            steps += 1;
            if cursor == 0 {
                break;
            }
        }
        assert_eq!((seen.len(), steps == 1), (len, len == 100));
    }
}

#[test]
fn memory_is_counted_and_no_more_than_in_redis() {
    let mut hash = Hash::new();
    for n in 0..100_000 {
        hash.set(format!("field:{n:010}").as_bytes(), &[b'v'; 100], &limits());
    }

    // Redis takes 169 bytes for such a pair.
    let bytes_per_pair = hash.heap_bytes() / 100_000;
    assert!(bytes_per_pair <= 169 * 12 / 10, "{bytes_per_pair}");

    for n in 0..100_000 {
        hash.remove(format!("field:{n:010}").as_bytes());
    }
    assert_eq!(hash.heap_bytes(), alloc_size(size_of::<large::Pairs>()));
}
