//! Tests of hash field expiry against a simple model, and of its memory usage.

use std::collections::{BTreeMap, BTreeSet};

use rand::{RngExt, SeedableRng, rngs::StdRng};

use crate::types::hash::*;

type Model = BTreeMap<Vec<u8>, (Vec<u8>, u64)>;

const LIMITS: Limits = Limits::new(Seed::new(1, 2));
const NOW: u64 = 1_800_000_000_000;

fn assert_matches_model(hash: &Hash, model: &Model, now: u64) {
    let all = hash.iter_with_expiry();
    let all: Model = all.map(|(f, v, at)| (f.into(), (v.into(), at))).collect();
    assert_eq!(&all, model);

    let times = || model.values().map(|(_, at)| *at).filter(|at| *at != 0);
    assert_eq!(hash.expiring(), times().count());
    assert_eq!(hash.earliest(), times().min());

    let mut due: Vec<&[u8]> = hash.due(now).collect();
    due.sort_unstable();
    let expected = model.iter().filter(|(_, (_, at))| (1..=now).contains(at));
    assert!(
        expected
            .map(|(field, _)| &field[..])
            .eq(due.iter().copied())
    );
    assert_eq!(hash.count_due(now), due.len());
    assert_eq!(hash.count_due_bounded(now), due.len());
    assert_eq!(
        hash.all_due(now),
        !due.is_empty() && due.len() == hash.len()
    );
}

#[test]
fn times_agree_with_a_model_while_the_hash_grows_and_shrinks() {
    // Each case is a number of fields and a minimum name length. Names of 128 bytes or more need a
    // two-byte length prefix.
    for (fields, width) in [(3, 0), (100, 1), (200, 1), (3000, 1), (300, 130)] {
        let mut rng = StdRng::seed_from_u64(fields);
        let mut hash = Hash::new();
        let mut model = Model::new();
        for step in 0..fields * 30 + 2000 {
            let field = match rng.random_range(0..fields) {
                0 => Vec::new(),
                n => format!("{n:0width$}").into_bytes(),
            };
            let growing = step / (fields * 8) % 2 == 0;
            match rng.random_range(0..3) {
                0 => {
                    let times = [0, 1, NOW, NOW + rng.random_range(0..500), u64::MAX];
                    let at = times[[0, 1, 2, 3, 3, 3, 3, 4][rng.random_range(0..8)]];
                    let known = model.get_mut(&field);
                    let was = known.map(|(_, was)| std::mem::replace(was, at));
                    assert_eq!(hash.set_expiry(&field, at), was);
                }
                _ if growing => {
                    let value = vec![step as u8; rng.random_range(0..3)];
                    let old = hash.set(&field, &value, &LIMITS).map(Vec::from);
                    assert_eq!(old, model.insert(field, (value, 0)).map(|(v, _)| v));
                }
                _ => {
                    let old = hash.remove(&field).map(Vec::from);
                    assert_eq!(old, model.remove(&field).map(|(v, _)| v));
                }
            }

            if step % (1 + fields / 10) == 0 {
                assert_matches_model(&hash, &model, NOW + rng.random_range(0..600));
            }
        }
        assert_matches_model(&hash.clone(), &model, u64::MAX);
    }
}

fn name(n: u64) -> Vec<u8> {
    format!("field:{n:07}").into_bytes()
}

fn filled(len: u64) -> Hash {
    let mut hash = Hash::new();
    for n in 0..len {
        hash.set(&name(n), b"0123456789", &LIMITS);
    }
    hash
}

#[test]
fn fields_become_due_in_the_order_of_their_times() {
    let mut hash = filled(5000);
    let mut order = BTreeSet::new();
    for n in 0..5000 {
        let at = NOW + n * 7919 % 5000;
        hash.set_expiry(&name(n), at);
        order.insert((at, name(n)));
    }

    for (at, field) in order {
        assert_eq!(hash.earliest(), Some(at));
        assert_eq!(hash.due(at - 1).count(), 0);
        assert_eq!(hash.due(at).collect::<Vec<_>>(), [&field[..]]);
        hash.remove(&field);
    }
    assert_eq!((hash.len(), hash.earliest()), (0, None));
}

#[test]
fn a_hash_without_expiring_fields_pays_nothing_for_expiry() {
    // These are the sizes in release 0.1.0, which had no field expiry.
    assert_eq!((size_of::<Hash>(), size_of::<large::Pairs>()), (32, 112));
    assert_eq!(Pair::new(&[0; 100], &[0; 27], 0).heap_bytes(), 128);
    // Each of the five entries is a 13-byte field and a 10-byte value, plus two length bytes.
    assert_eq!(filled(5).heap_bytes(), 128);

    for len in [5, 1000] {
        let mut hash = filled(len);
        let bytes = hash.heap_bytes();
        let encoding = hash.encoding();
        for at in [NOW, 0] {
            for n in 0..len {
                hash.set_expiry(&name(n), at);
            }
        }
        assert_eq!((hash.heap_bytes(), hash.encoding()), (bytes, encoding));
    }
}

#[test]
fn the_index_is_small_and_a_bounded_count_stops_short() {
    let mut hash = filled(50_000);
    let bytes = hash.heap_bytes();
    // Each field still fits in its 32-byte allocation with an expiry time, so only the index adds
    // memory.
    for n in 0..50_000 {
        hash.set_expiry(&name(n), NOW + n);
    }
    assert!(hash.heap_bytes() - bytes < 2 * 50_000);
    assert_eq!(hash.count_due(NOW + 24_999), 25_000);
    assert!((DUE_COUNT_BUCKETS_MAX..25_000).contains(&hash.count_due_bounded(NOW + 24_999)));
    assert_eq!(hash.count_due_bounded(NOW + 50_000), 50_000);
}

#[test]
fn a_few_long_values_need_no_table() {
    let mut hash = Hash::new();
    for n in 0..40 {
        hash.set(&name(n), &[n as u8; 100], &LIMITS);
        hash.set_expiry(&name(n), NOW + n);
        assert_eq!(matches!(hash.0, Repr::Pack(_)), n < 16);
        assert_eq!(hash.encoding(), "hashtable");
    }

    for n in 0..40 {
        let expected = (&[n as u8; 100][..], NOW + n);
        assert_eq!(hash.get_with_expiry(&name(n)), Some(expected));
    }

    let mut hash = Hash::new();
    hash.set(b"f", &[0; 5000], &LIMITS);
    assert!(matches!(hash.0, Repr::Table(_)));
}
