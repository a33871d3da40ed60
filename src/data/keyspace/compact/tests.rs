//! Seeded property tests of the compact memory layout. They check that moving a key never changes
//! it, that the memory accounting matches jemalloc's, also at the peak of a transaction, and that
//! defragmentation frees pages.

mod peaks;

use std::collections::BTreeMap;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tikv_jemalloc_ctl::{raw, thread};

use crate::evict::{self, Policy};
use crate::mutation::{Mutation, version};
use crate::testing::Rows;
use crate::types::Seed;
use crate::{DefragPass, Effects, KeyRef, Keyspace, digest};

#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Shape {
    String,
    AppendedString,
    List,
    Set,
    IntegerSet,
    Hash,
    ExpiringHash,
    SortedSet,
    Stream,
    StreamWithGroup,
}

const SHAPES: [Shape; 10] = [
    Shape::String,
    Shape::AppendedString,
    Shape::List,
    Shape::Set,
    Shape::IntegerSet,
    Shape::Hash,
    Shape::ExpiringHash,
    Shape::SortedSet,
    Shape::Stream,
    Shape::StreamWithGroup,
];

/// A test element to add to or remove from `key`. Its content is derived from `number`, and padded
/// to `len` bytes.
#[derive(Clone, Copy)]
struct Element<'a> {
    shape: Shape,
    key: &'a [u8],
    number: usize,
    len: usize,
}

impl Element<'_> {
    fn text(&self) -> Vec<u8> {
        let mut text = (self.number * self.len.pow(3)).to_string().into_bytes();
        if self.shape != Shape::IntegerSet {
            text.resize(self.len.max(text.len() + 1), b'.');
        }
        text
    }

    #[rustfmt::skip]
    fn add(&self, mut apply: impl FnMut(Mutation<'_>)) {
        use Mutation::*;
        let db = 0;
        let key = self.key;
        let value = &self.text()[..];
        let field = &self.number.to_le_bytes()[..];
        let id = self.number as u128 + 1;
        let offset = (self.number * self.len) as u64;

        apply(match self.shape {
            Shape::String => StrSet { db, key, value, expire_at: 0 },
            Shape::AppendedString => StrRange { db, key, offset, bytes: value },
            Shape::List => ListPush { db, key, front: id.is_multiple_of(3), value },
            Shape::Set | Shape::IntegerSet => SetAdd { db, key, member: value },
            Shape::Hash | Shape::ExpiringHash => HashSet { db, key, field, value },
            Shape::SortedSet => ZSetAdd { db, key, member: value, score: id as f64 / 2.0 },
            Shape::Stream | Shape::StreamWithGroup => StreamAdd { db, key, id, fields: value },
        });

        if self.shape == Shape::ExpiringHash {
            apply(HashExpire { db, key, field, at: 1 << 40 | offset });
        }
        if self.shape == Shape::StreamWithGroup {
            let group = b"group";
            let consumer = &field[..1];
            apply(StreamGroup { db, key, group, last: id, read: None });
            apply(StreamConsumer { db, key, group, consumer, seen: 1, active: None });
            apply(StreamPending { db, key, group, consumer, id, time: 1, count: 1 });
        }
    }

    #[rustfmt::skip]
    fn remove(&self, mut apply: impl FnMut(Mutation<'_>)) {
        use Mutation::*;
        let db = 0;
        let key = self.key;
        let member = &self.text()[..];
        let field = &self.number.to_le_bytes()[..];
        let id = self.number as u128 + 1;

        match self.shape {
            Shape::String | Shape::AppendedString => {}
            Shape::List => apply(ListRemove { db, key, index: self.number as u64 / 4 }),
            Shape::Set | Shape::IntegerSet => apply(SetDel { db, key, member }),
            Shape::Hash | Shape::ExpiringHash => apply(HashDel { db, key, field }),
            Shape::SortedSet => apply(ZSetDel { db, key, member }),
            Shape::Stream | Shape::StreamWithGroup => apply(StreamDel { db, key, id }),
        }
    }
}

fn empty() -> Keyspace {
    let mut keyspace = Keyspace::new(1, Seed::new(1, 2));
    keyspace.set_cluster_version(version::supported());
    keyspace
}

fn apply(keyspace: &mut Keyspace, mutation: Mutation<'_>) {
    keyspace
        .mutate(&mutation, &mut Effects::default())
        .expect("the mutation applies");
}

/// The bytes that this thread has allocated and not freed.
fn allocated() -> i64 {
    let (allocated, freed) = pontoon_common::memory::thread_totals().expect("statistics");
    allocated as i64 - freed as i64
}

fn defragment(keyspace: &mut Keyspace) {
    let mut pass = DefragPass::default();
    while pass.step(keyspace) {}
}

#[test]
fn counted_bytes_follow_allocated_bytes_for_every_type() {
    const FILL_BYTES: u64 = 2 << 20;
    let mut misses = Vec::new();

    for (seed, shape) in (0..).zip(SHAPES.repeat(4)) {
        let mut rng = SmallRng::seed_from_u64(seed);
        let (elements_max, len_max) =
            [(4, 40), (30, 60), (600, 100), (8, 6000)][seed as usize / 10];
        let key_len = rng.random_range(8..60);
        let name = |number: usize| format!("{number:key_len$}").into_bytes();
        let mut sizes = Vec::with_capacity(1 << 17);

        let mut keyspace = empty();
        let before = allocated();
        let mut check = |keyspace: &Keyspace, stage: &'static str| {
            let ratio = (allocated() - before) as f64 / keyspace.bytes() as f64;
            if !(0.85..1.15).contains(&ratio) {
                misses.push((seed, shape, stage, ratio));
            }
        };

        while keyspace.bytes() < FILL_BYTES {
            let key = &name(sizes.len())[..];
            let elements = rng.random_range(1..=elements_max);
            let len = rng.random_range(len_max / 2..=len_max);
            let first = if shape == Shape::String {
                elements - 1
            } else {
                0
            };
            for number in first..elements {
                Element {
                    shape,
                    key,
                    number,
                    len,
                }
                .add(|m| apply(&mut keyspace, m));
            }

            let at = rng.random_range(0..3);
            apply(&mut keyspace, Mutation::Expire { db: 0, key, at });
            sizes.push((elements, len));
        }
        check(&keyspace, "filled");

        for (index, &(elements, len)) in sizes.iter().enumerate() {
            let key = &name(index)[..];
            for number in (1..elements).step_by(2) {
                Element {
                    shape,
                    key,
                    number,
                    len,
                }
                .remove(|m| apply(&mut keyspace, m));
            }
            if rng.random_ratio(1, 3) {
                apply(&mut keyspace, Mutation::Del { db: 0, key });
            }
        }
        check(&keyspace, "thinned");

        let digest = keyspace.digest();
        defragment(&mut keyspace);
        check(&keyspace, "defragmented");
        assert_eq!(keyspace.digest_slow(), digest, "seed {seed}");
        assert_eq!(keyspace.bytes(), keyspace.recount_bytes(), "seed {seed}");
    }
    assert!(misses.is_empty(), "allocated / counted: {misses:.2?}");
}

#[test]
fn a_load_counts_no_more_than_the_data_did_before() {
    for shape in SHAPES {
        let mut keyspace = Keyspace::new(1, Seed::new(1, 2));
        let mut effects = Effects::default();
        for key in 0..40 {
            for number in 0..140 + 7 * usize::from(key) {
                let element = Element {
                    shape,
                    key: &[key],
                    number,
                    len: 9,
                };
                element.add(|m| {
                    keyspace
                        .mutate(&m, &mut effects)
                        .expect("the mutation applies")
                });
            }
        }

        let mut rows = Rows::default();
        rows.write(effects.rows);
        let ratio = rows.load(&keyspace).bytes() as f64 / keyspace.bytes() as f64;
        // Allow 2% more, because the spare capacity of hash buckets depends on the order of
        // insertion.
        assert!(ratio < 1.02, "{shape:?}: {ratio:.3}");
    }
}

/// What a client or a standby can observe of a key.
#[derive(Debug, PartialEq)]
struct Facts {
    expire_at: u64,
    access: u32,
    type_name: &'static str,
    encoding: &'static str,
    digest: u128,
}

impl Facts {
    fn of(key: KeyRef<'_>) -> Facts {
        key.with_entry(|entry| Facts {
            expire_at: key.expire_at(),
            access: key.access(),
            type_name: key.type_name(),
            encoding: entry.value().encoding(),
            digest: digest::key(entry),
        })
    }
}

type Model = BTreeMap<Vec<u8>, Facts>;

/// Returns the keys that SCAN finds.
fn scan_all(keyspace: &Keyspace) -> Model {
    let mut keys = Model::new();
    let mut cursor = 0;

    loop {
        cursor = keyspace.scan(0, cursor, 100, |key| {
            assert_eq!(keys.insert(key.name().to_vec(), Facts::of(key)), None);
        });
        if cursor == 0 {
            return keys;
        }
    }
}

/// Returns the keys that have expired at `now_ms`, in the order of [`Keyspace::due`].
fn due_in(model: &Model, now_ms: u64) -> Vec<(u32, Vec<u8>)> {
    let times = model.iter().map(|(name, facts)| (facts.expire_at, name));
    let mut due: Vec<_> = times.filter(|(at, _)| (1..=now_ms).contains(at)).collect();
    due.sort();
    due.into_iter().map(|(_, name)| (0, name.clone())).collect()
}

/// The model records each key as its last mutation left it. The keys then move between and within
/// slabs, because of other keys and of defragmentation.
#[test]
fn thousands_of_changing_keys_match_a_map() {
    let mut rng = SmallRng::seed_from_u64(1);
    let mut keyspace = Keyspace::new(1, Seed::new(1, 2));
    let mut model = Model::new();
    let mut rows = Rows::default();
    let mut pass = DefragPass::default();

    for step in 0..40_000 {
        let mut apply = |mutation: Mutation<'_>| {
            let mut effects = Effects {
                access: step,
                ..Effects::default()
            };
            if keyspace.mutate(&mutation, &mut effects).is_ok() {
                rows.write(effects.rows);
            }
        };

        let index = rng.random_range(0..3000);
        let key = &format!("{index:width$}", width = index % 150).into_bytes()[..];
        let element = Element {
            shape: SHAPES[(index + usize::from(rng.random_ratio(1, 10))) % SHAPES.len()],
            key,
            number: rng.random_range(0..8),
            len: [1, 1, 1, 9, 9, 9, 60, 60, 200, 4096][rng.random_range(0..10)],
        };
        match rng.random_range(0..16) {
            0 => apply(Mutation::Del { db: 0, key }),
            1 => apply(Mutation::Expire { db: 0, key, at: 0 }),
            2..5 => apply(Mutation::Expire {
                db: 0,
                key,
                at: rng.random_range(1..1000),
            }),
            5..8 => element.remove(apply),
            _ => element.add(apply),
        }
        match keyspace.key(0, key) {
            Some(stored) => model.insert(key.to_vec(), Facts::of(stored)),
            None => model.remove(key),
        };
        if !pass.step(&mut keyspace) {
            pass = DefragPass::default();
        }

        if step % 2000 == 0 {
            assert_eq!(scan_all(&keyspace), model, "step {step}");
            assert_eq!(keyspace.digest(), keyspace.digest_slow(), "step {step}");
            assert_eq!(keyspace.due(500, usize::MAX), due_in(&model, 500));
            assert_eq!(keyspace.expired(300), due_in(&model, 300).len() as u64);
            assert_eq!(keyspace.db_size(0).expiring, due_in(&model, u64::MAX).len());
            assert_eq!(keyspace.bytes(), keyspace.recount_bytes(), "step {step}");

            // A copy of an entry would lack the spare capacity that the original is charged for.
            let entries = keyspace.keys(0).map(|key| match key {
                KeyRef::Entry(entry) => entry.bytes(),
                other => other.to_entry().bytes(),
            });
            assert!(keyspace.classic_bytes() <= entries.sum(), "step {step}");
        }
    }

    let loaded = rows.load(&keyspace);
    assert!(rows.hold_only(&keyspace));
    assert_eq!(loaded.digest_slow(), keyspace.digest());
    assert_eq!(loaded.due(500, usize::MAX), due_in(&model, 500));
    assert!(scan_all(&loaded).keys().eq(model.keys()));
}

#[test]
fn evicting_in_rounds_spares_recent_keys_and_those_without_a_ttl() {
    const KEYS: u32 = 40_000;
    let mut keyspace = empty();
    for age in 0..KEYS {
        let key = &age.to_le_bytes();
        let value = &[b'v'; 300][..age as usize % 300];
        apply(
            &mut keyspace,
            Mutation::StrSet {
                db: 0,
                key,
                value,
                expire_at: u64::from(age % 2),
            },
        );
        keyspace.update_access(0, key, |access| *access = KEYS - age);
    }

    let settings = evict::Settings {
        policy: Policy::VolatileLru,
        ..evict::Settings::default()
    };
    let mut rng = SmallRng::seed_from_u64(1);
    let mut ages = Vec::new();
    while let Some((db, key)) = keyspace.victim(&settings, u64::from(KEYS) * 1000, &mut rng) {
        apply(&mut keyspace, Mutation::Del { db, key: &key });
        ages.push(u32::from_le_bytes(key.try_into().expect("four bytes")));
    }

    assert_eq!(ages.len(), 20_000);
    assert!(ages.iter().all(|age| age % 2 == 1));
    let recent = ages[..6000].iter().filter(|age| **age < KEYS / 2).count();
    assert!(
        recent <= 60,
        "{recent} of the first 6,000 were recently used"
    );
}

/// Returns the total size in bytes of the pages that a jemalloc arena has in use.
#[allow(unsafe_code)]
fn active_bytes(arena: u32) -> usize {
    tikv_jemalloc_ctl::epoch::advance().expect("statistics");
    let setting = format!("stats.arenas.{arena}.pactive\0");
    // SAFETY: both controls are of the type `size_t`.
    let read = |name: &[u8]| unsafe { raw::read::<usize>(name) }.expect("statistics");
    read(setting.as_bytes()) * read(b"arenas.page\0")
}

/// Gives this thread a jemalloc arena of its own and no cache, and returns the arena.
#[allow(unsafe_code)]
fn use_own_arena() -> u32 {
    // SAFETY: both controls are of the type `unsigned`, and the thread is not exiting.
    unsafe {
        let arena: u32 = raw::read(b"arenas.create\0").expect("an arena");
        raw::write(b"thread.arena\0", arena).expect("it exists");
        thread::tcache_enabled::write(false).expect("a setting");
        arena
    }
}

#[test]
fn defragmentation_returns_the_pages_of_removed_elements() {
    // Use a separate jemalloc arena, so that other tests do not affect the measurement.
    let arena = use_own_arena();

    for shape in [Shape::Hash, Shape::Set, Shape::SortedSet] {
        for keys in [1, 4000] {
            let mut keyspace = empty();

            for remove in [false, true] {
                for number in (0..4000).filter(|number| !remove || number % 5 != 0) {
                    let key = &usize::to_le_bytes(number % keys);
                    let element = Element {
                        shape,
                        key,
                        number,
                        len: 2500,
                    };
                    if remove {
                        element.remove(|m| apply(&mut keyspace, m));
                    } else {
                        element.add(|m| apply(&mut keyspace, m));
                    }
                }
            }

            let counted = keyspace.bytes() as usize;
            assert!(
                active_bytes(arena) > 3 * counted,
                "{shape:?} is not fragmented"
            );

            defragment(&mut keyspace);
            let active = active_bytes(arena);
            assert!(
                active < counted * 3 / 2,
                "{shape:?} in {keys} keys: {active} for {counted}"
            );
        }
    }
}
