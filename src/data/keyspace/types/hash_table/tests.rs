//! Tests of the hash table: random changes, scans during changes, random sampling, and memory use.

use std::collections::{HashMap, HashSet};

use rand::{Rng, RngExt, SeedableRng, rngs::StdRng};

use super::*;

#[derive(Clone, Debug, PartialEq)]
struct Item(Box<[u8]>, u32);

impl Keyed for Item {
    fn key(&self) -> &[u8] {
        &self.0
    }
}

const SEED: Seed = Seed::new(7, 11);

#[test]
fn a_bulk_built_table_behaves_like_an_incremental_one() {
    for n in [0u64, 1, 96, 97, 5000, 6144, 40_000] {
        let mut parts: Vec<_> = (0..PARTS).map(|_| Vec::new()).collect();
        for i in 0..n {
            let hash = SEED.hash(&key(i));
            parts[Table::<Item>::part(hash)].push((hash, Item(key(i), i as u32)));
        }

        let raw = RawTable::of_parts(parts);
        let mut table = Table { raw };
        table.raw.check(|item| SEED.hash(&item.0));
        assert_eq!(table.len(), n as usize);
        for i in 0..n {
            let found = table.find(SEED.hash(&key(i)), &key(i));
            assert_eq!(found.map(|item| item.1), Some(i as u32));
        }

        // A bulk-built table supports further inserts and removals.
        for i in n..n + 3000 {
            table.insert_new(SEED.hash(&key(i)), Item(key(i), i as u32), &SEED);
        }
        for i in 0..n {
            assert!(table.remove(SEED.hash(&key(i)), &key(i)).is_some());
        }
        table.raw.check(|item| SEED.hash(&item.0));
        assert_eq!(table.len(), 3000);
    }
}

#[test]
fn a_bulk_build_of_similar_hashes_bounds_the_directory() {
    let mut parts: Vec<_> = (0..PARTS).map(|_| Vec::new()).collect();
    parts[0] = (0..10_000).map(|i| (i, Item(key(i), 0))).collect();
    let raw = RawTable::of_parts(parts);
    assert!(raw.directory.len() <= 64 + 8 * (10_000 / BUCKET_MAX));
    assert_eq!(raw.bucket_max, 10_000);
}

fn key(n: u64) -> Box<[u8]> {
    format!("key:{n}").into_bytes().into()
}

#[test]
fn behaves_as_a_map() {
    let mut rng = StdRng::seed_from_u64(1);
    for range in [10u64, 300, 5000] {
        let mut table: Table<Item> = Table::new();
        let mut model: HashMap<Box<[u8]>, u32> = HashMap::new();
        for step in 0..30_000u32 {
            // Phases of growth and of shrinking.
            let grow = (step / 5000) % 2 == 0;
            let key = key(rng.random_range(0..range));
            let hash = SEED.hash(&key);
            assert_eq!(
                table.find(hash, &key).map(|item| item.1),
                model.get(&key).copied()
            );

            if rng.random_bool(if grow { 0.8 } else { 0.1 }) {
                let old = table.insert(hash, Item(key.clone(), step), &SEED);
                assert_eq!(old.map(|item| item.1), model.insert(key, step));
            } else if let Some(item) = table.find_mut(hash, &key)
                && rng.random_bool(0.2)
            {
                item.1 += 1;
                *model.get_mut(&key).expect("both have it") += 1;
            } else {
                assert_eq!(table.remove(hash, &key).map(|i| i.1), model.remove(&key));
            }

            assert_eq!(table.len(), model.len());
            if step % 1000 == 0 {
                table.raw.check(|item| SEED.hash(&item.0));
                // Continue with a clone, which must satisfy the same invariants.
                table = table.clone();
                table.raw.check(|item| SEED.hash(&item.0));
                let all: HashMap<_, _> = table.iter().map(|i| (i.0.clone(), i.1)).collect();
                assert_eq!(all, model);
            }
        }

        for key in model.keys() {
            assert!(table.remove(SEED.hash(key), key).is_some());
        }
        assert!(table.is_empty());
        assert_eq!(table.heap_bytes(), 0);
    }
}

#[test]
fn a_scan_returns_every_item_present_throughout() {
    let mut rng = StdRng::seed_from_u64(2);
    for round in 0..60u64 {
        let count = rng.random_range(1..50);
        let permanent: HashSet<Box<[u8]>> = (0..rng.random_range(1..2000)).map(key).collect();
        let mut table: Table<Item> = Table::new();
        for key in &permanent {
            table.insert(SEED.hash(key), Item(key.clone(), 0), &SEED);
        }

        let mut visited = HashSet::new();
        let mut extra = Vec::new();
        let mut next = 1_000_000 * round;
        let mut cursor = 0;
        loop {
            let mut seen = 0;
            cursor = table.scan(&SEED, cursor, count, |item| {
                seen += 1;
                visited.insert(item.0.clone());
            });
            assert!(seen <= count + 1, "{seen} of {count}");
            if cursor == 0 {
                break;
            }
            assert!(seen > 0);

            // Between two steps the table grows or shrinks a lot.
            for _ in 0..rng.random_range(0..300) {
                if rng.random_bool(0.5) || extra.is_empty() {
                    extra.push(key(1_000_000 + next));
                    next += 1;
                    let key = extra.last().expect("just pushed");
                    table.insert(SEED.hash(key), Item(key.clone(), 1), &SEED);
                } else {
                    let key = extra.swap_remove(rng.random_range(0..extra.len()));
                    assert!(table.remove(SEED.hash(&key), &key).is_some());
                }
            }
        }
        assert!(permanent.is_subset(&visited));
    }
}

#[test]
fn a_scan_survives_sudden_shrinking_and_growth() {
    let permanent = 0..200u64;
    for grow_first in [true, false] {
        let mut table: Table<Item> = Table::new();
        let all = 0..30_000;
        let initially = if grow_first {
            all.clone()
        } else {
            permanent.clone()
        };
        for n in initially {
            table.insert(SEED.hash(&key(n)), Item(key(n), 0), &SEED);
        }

        let mut visited = HashSet::new();
        let mut cursor = 0;
        let mut steps = 0;
        loop {
            cursor = table.scan(&SEED, cursor, 7, |item| {
                visited.insert(item.0.clone());
            });
            if cursor == 0 {
                break;
            }

            steps += 1;
            let half = (steps == 5).then_some(200..30_000).into_iter().flatten();
            for n in half {
                let (key, hash) = (key(n), SEED.hash(&key(n)));
                if grow_first {
                    assert!(table.remove(hash, &key).is_some());
                } else {
                    table.insert_new(hash, Item(key, 0), &SEED);
                }
            }
        }

        assert!(permanent.clone().all(|n| visited.contains(&key(n))));
        table.raw.check(|item| SEED.hash(&item.0));
    }
}

#[test]
fn a_scan_continues_on_a_replica() {
    let (mut primary, mut replica): (Table<Item>, Table<Item>) = Default::default();
    for n in 0..1000 {
        primary.insert(SEED.hash(&key(n)), Item(key(n), 0), &SEED);
        replica.insert(SEED.hash(&key(999 - n)), Item(key(999 - n), 0), &SEED);
    }

    let mut a = Vec::new();
    let mut b = Vec::new();
    let cursor = primary.scan(&SEED, 0, 500, |item| a.push(item.0.clone()));
    assert_eq!(
        replica.scan(&SEED, 0, 500, |item| b.push(item.0.clone())),
        cursor
    );
    assert_eq!(a, b);

    assert_eq!(
        replica.scan(&SEED, cursor, 500, |item| a.push(item.0.clone())),
        0
    );
    assert_eq!(a.into_iter().collect::<HashSet<_>>().len(), 1000);
    assert_eq!(
        primary.scan(&SEED, u64::MAX, 10, |_| panic!("nothing is there")),
        0
    );
}

#[test]
fn a_scan_continues_from_a_48_bit_cursor() {
    let mut table: Table<Item> = Table::new();
    for n in 0..1000 {
        table.insert(SEED.hash(&key(n)), Item(key(n), 0), &SEED);
    }
    let mut hashes: Vec<u64> = (0..1000).map(|n| SEED.hash(&key(n))).collect();
    hashes.sort_unstable();
    let mut rest = Vec::new();
    let next = table.scan(&SEED, hashes[400] >> 16, 1000, |item| {
        rest.push(SEED.hash(&item.0));
    });
    assert_eq!((next, &rest[..]), (0, &hashes[400..]));
}

#[test]
fn colliding_hashes_are_handled_correctly() {
    let mut raw: RawTable<u64> = RawTable::default();
    let hash = |n: &u64| if *n < 1000 { 0xdead_beef } else { n << 53 };
    for n in 0..1500 {
        raw.insert(hash(&n), n, hash);
    }
    raw.check(hash);

    let mut seen = Vec::new();
    let mut cursor = raw.scan(0, 3, hash, |n| seen.push(*n));
    assert_eq!(seen.len(), 1000, "equal positions are returned together");
    while cursor != 0 {
        cursor = raw.scan(cursor, 3, hash, |n| seen.push(*n));
    }
    seen.sort_unstable();
    assert!(seen.into_iter().eq(0..1500));

    let mut rng = StdRng::seed_from_u64(3);
    assert!(raw.random(&mut rng).is_some());
    for n in 0..1500 {
        assert_eq!(raw.remove(hash(&n), |other| *other == n), Some(n));
        if n % 100 == 0 {
            raw.check(hash);
        }
    }
    assert_eq!(raw.len(), 0);
}

#[test]
fn random_selection_is_uniform() {
    let mut rng = StdRng::seed_from_u64(4);
    let mut table: Table<Item> = Table::new();
    assert!(table.random(&mut rng).is_none());
    for n in 0..500 {
        table.insert(SEED.hash(&key(n)), Item(key(n), 0), &SEED);
    }

    let mut times: HashMap<Box<[u8]>, u32> = HashMap::new();
    for _ in 0..100_000 {
        let item = table.random(&mut rng).expect("it is not empty");
        *times.entry(item.0.clone()).or_default() += 1;
    }
    assert_eq!(times.len(), 500);
    assert!(times.values().all(|t| (120..=290).contains(t)), "{times:?}");
}

#[test]
fn an_entry_costs_at_most_14_bytes() {
    for len in [1000u64, 10_000, 50_000, 75_000, 100_000, 150_000, 200_000] {
        let mut raw: RawTable<u64> = RawTable::default();
        let mut rng = StdRng::seed_from_u64(len);
        for _ in 0..len {
            let hash = rng.next_u64();
            raw.insert(hash, hash, |hash| *hash);
        }
        let bytes_per_item = raw.heap_bytes() as f64 / len as f64;
        assert!(bytes_per_item <= 14.0, "{bytes_per_item} bytes of {len}");
        raw.check(|hash| *hash);
    }
}
