//! Property tests with random mutations: the incremental digest equals the recomputed one, undo
//! restores everything, and a standby and a load from rows produce the same data.

use std::collections::BTreeMap;

use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use pontoon_common::write_batch::RowOp;

use super::load::streaming::{Load, OnRow, RowSource};
use super::load::{Part, Recorded, build};
use super::*;
use crate::mutation::Mutation;
use crate::mutation::codec::{Reader, Writer};

/// Mutations, some of which do not fit the data: those must be refused and change nothing.
fn random<'a>(rng: &mut SmallRng, long: &'a [u8]) -> Mutation<'a> {
    let names: [&[u8]; 4] = [
        b"a",
        b"b",
        b"a key that is longer than what fits in place",
        b"d",
    ];
    // Two of one length: the second is written over the first.
    let values: [&[u8]; 6] = [b"", b"1", b"value", &long[..300], &long[1..301], long];
    let db = rng.random_range(0..2);
    let key = names[rng.random_range(0..4)];
    let member = names[rng.random_range(0..4)];
    let value = values[rng.random_range(0..6)];
    let front: bool = rng.random();
    let index = rng.random_range(0..6);
    let to_db = rng.random_range(0..2);
    let to = names[rng.random_range(0..4)];
    let table = 1 + u8::from(front);
    let id = rng.random_range(0..9);
    let count = rng.random_range(0..4);
    match rng.random_range(0..38) {
        37 => Mutation::StreamNack {
            db,
            key,
            group: member,
            id: id.into(),
            count,
        },
        34..37 => Mutation::HashExpire {
            db,
            key,
            field: member,
            at: count,
        },
        22 | 23 => Mutation::StreamAdd {
            db,
            key,
            id: id.into(),
            fields: value,
        },
        24 => Mutation::StreamDel {
            db,
            key,
            id: id.into(),
        },
        25 => Mutation::StreamTrim { db, key, count },
        26 => Mutation::StreamSet {
            db,
            key,
            last: id.into(),
            max_deleted: count.into(),
            added: index,
        },
        27 => Mutation::StreamGroup {
            db,
            key,
            group: member,
            last: id.into(),
            read: front.then_some(count),
        },
        28 => Mutation::StreamGroupDel {
            db,
            key,
            group: member,
        },
        29 => Mutation::StreamConsumer {
            db,
            key,
            group: member,
            consumer: to,
            seen: id,
            active: front.then_some(count),
        },
        30 => Mutation::StreamConsumerDel {
            db,
            key,
            group: member,
            consumer: to,
        },
        31 | 32 => Mutation::StreamPending {
            db,
            key,
            group: member,
            consumer: to,
            id: id.into(),
            time: index,
            count,
        },
        33 => Mutation::StreamAck {
            db,
            key,
            group: member,
            id: id.into(),
        },
        19 => Mutation::SystemPut {
            table,
            name: member,
            value,
        },
        20 => Mutation::SystemDel {
            table,
            name: member,
        },
        0 => Mutation::StrSet {
            db,
            key,
            value,
            expire_at: rng.random_range(0..3),
        },
        1 => Mutation::StrRange {
            db,
            key,
            offset: rng.random_range(0..40_000),
            bytes: b"xyz",
        },
        2 => Mutation::Del { db, key },
        3 => Mutation::Expire {
            db,
            key,
            at: rng.random_range(0..3),
        },
        4 => Mutation::Rename { db, key, to_db, to },
        5 => Mutation::Copy { db, key, to_db, to },
        6 if rng.random_ratio(1, 20) => Mutation::FlushDb { db },
        7 => Mutation::SwapDb { a: 0, b: to_db },
        8 | 9 => Mutation::HashSet {
            db,
            key,
            field: member,
            value,
        },
        10 => Mutation::HashDel {
            db,
            key,
            field: member,
        },
        11 => Mutation::SetAdd { db, key, member },
        12 => Mutation::SetDel { db, key, member },
        13 => {
            let score = [0.0, -0.0, 1.5, f64::INFINITY][rng.random_range(0..4)];
            Mutation::ZSetAdd {
                db,
                key,
                member,
                score,
            }
        }
        14 => Mutation::ZSetDel { db, key, member },
        15 => Mutation::ListPop {
            db,
            key,
            front,
            count: rng.random_range(1..3),
        },
        16 => Mutation::ListSet {
            db,
            key,
            index,
            value,
        },
        17 => Mutation::ListInsert {
            db,
            key,
            index,
            value,
        },
        18 => Mutation::ListRemove { db, key, index },
        _ => Mutation::ListPush {
            db,
            key,
            front,
            value,
        },
    }
}

/// A store that keeps the rows in a map.
#[derive(Default)]
pub(crate) struct Rows(BTreeMap<Box<[u8]>, Box<[u8]>>);

impl RowSource for Rows {
    fn scan(&self, from: &[u8], to: Option<&[u8]>, on_row: &mut OnRow<'_>) -> anyhow::Result<()> {
        let rows = self.0.range(Box::<[u8]>::from(from)..);
        for (key, value) in rows.take_while(|(key, _)| to.is_none_or(|to| ***key < *to)) {
            on_row(key, value)?;
        }
        Ok(())
    }
}

impl deltas::RowCursor for std::collections::btree_map::Iter<'_, Box<[u8]>, Box<[u8]>> {
    fn row(&self) -> Option<(&[u8], &[u8])> {
        self.clone().next().map(|(key, value)| (&**key, &**value))
    }

    fn advance(&mut self) -> std::io::Result<()> {
        self.next();
        Ok(())
    }
}

impl Rows {
    pub(crate) fn write(&mut self, rows: pontoon_common::write_batch::WriteBatch) {
        for row in rows.iter() {
            match row {
                RowOp::Put { key, value } => drop(self.0.insert(key.into(), value.into())),
                RowOp::Delete { key } => drop(self.0.remove(key)),
                RowOp::DeleteRange { from, to } => {
                    self.0.retain(|k, _| **k < *from || **k >= *to);
                }
            }
        }
    }

    pub(crate) fn load(&self, like: &Keyspace) -> Keyspace {
        let verified = row_digest::of_rows(&self.0);
        assert_eq!(verified, Some((like.digest(), like.len() as u64)));

        // Cut anywhere, as files are: within a key's elements, too.
        let mut parts = Vec::new();
        for (i, (key, value)) in self.0.iter().enumerate() {
            if i % 3 == 0 {
                parts.push(Part::new(like.seed));
            }
            let part: &mut Part = parts.last_mut().expect("there is one");
            part.row(key, value, 0).expect("a sound row");
        }
        let recorded = Recorded {
            databases: like.databases(),
            seed: like.seed,
            next_gen: like.next_gen(),
            digest: like.digest(),
        };
        let classic = build(parts, &recorded, like.limits).expect("the recorded digest");
        let compact = self
            .load_compact(recorded, like.limits)
            .expect("the recorded digest");
        match like.layout() {
            Layout::Classic => classic,
            Layout::Compact => compact,
        }
    }

    fn load_compact(&self, recorded: Recorded, limits: Limits) -> anyhow::Result<Keyspace> {
        let cuts: Vec<_> = self.0.keys().step_by(3).map(|key| key.to_vec()).collect();
        let load = Load {
            source: self,
            cuts: &cuts,
            threads: 2,
            recorded,
            limits,
            access: 0,
        };
        load.run()
    }

    /// Whether every row belongs to this data. A load would ignore rows that have no key.
    pub(crate) fn hold_only(&self, ks: &Keyspace) -> bool {
        let mut batch = WriteBatch::default();
        let mut expected = Rows::default();
        for (number, db) in (0..).zip(&ks.dbs) {
            for key in ks.keys(number) {
                super::rows::put_all(db.slot, &key.to_entry(), &mut batch);
            }
        }
        expected.write(batch);
        let of_data = |row: &&[u8]| [super::rows::KEY, super::rows::ELEMENT].contains(&row[0]);
        let mut found = self.0.keys().map(|row| &**row).filter(of_data);
        // A piece of a long string follows the row of its chunk.
        let is_piece = |row: &[u8]| {
            matches!(row, [super::rows::ELEMENT, .., 0..128] if row.len() == 14)
                && expected.0.contains_key(&row[..13])
        };
        let deltas = self.0.keys().filter(|row| row[0] == super::deltas::DELTA);

        found.all(|row| expected.0.contains_key(row) || is_piece(row))
            && deltas.eq(&ks.delta_rows())
    }
}

/// Whether each database knows how many of its values have elements in the store.
fn counts_generations(ks: &Keyspace) -> bool {
    (0..).zip(&ks.dbs).all(|(number, db)| {
        let stored = ks
            .keys(number)
            .filter(|k| k.to_entry().value.generation().is_some());
        stored.count() == db.generations
    })
}

/// Whether the index lists exactly the hashes with expiring fields, each under its earliest time.
pub(crate) fn lists_expiring_hashes(ks: &Keyspace) -> bool {
    let mut expected = Vec::new();
    for db in 0..ks.databases() {
        for entry in ks.keys(db).map(KeyRef::to_entry) {
            let earliest = entry.value.earliest_field_expiry();
            expected.extend(earliest.map(|at| (db, at, entry.key.to_vec())));
        }
    }
    expected.sort();
    (0..4).all(|now| {
        let due = expected.iter().filter(|(_, at, _)| *at <= now);
        let due = due.map(|(db, _, key)| (*db, key.clone()));
        due.eq(ks.due_hashes(now, usize::MAX))
    })
}

pub(crate) fn empty() -> Keyspace {
    empty_in(Layout::Compact)
}

pub(crate) fn empty_in(layout: Layout) -> Keyspace {
    let mut ks = layout.keyspace(2, Seed::new(1, 2));
    ks.limits.stream_node_max_entries = 2;
    ks
}

#[test]
fn digests_undos_followers_and_loads_agree() {
    let long: Vec<u8> = (0..50_000u32).map(|i| (i % 251) as u8).collect();
    for seed in 0..120 {
        let mut rng = SmallRng::seed_from_u64(seed);
        // Each layout is the model of the other.
        let layouts = [Layout::Compact, Layout::Classic];
        let mut leader = empty_in(layouts[seed as usize % 2]);
        let mut follower = empty_in(layouts[1 - seed as usize % 2]);
        let mut rows = Rows::default();
        for batch in 0..60 {
            let digest = leader.digest();
            let generation = leader.next_gen();
            let bytes = leader.bytes();
            let mut fx = Effects::undoable();
            let mut log = Writer::default();
            for i in 0..rng.random_range(1..12) {
                let m = if i == 0 && batch == seed / 2 {
                    Mutation::SystemPut {
                        table: system::Table::Vocabulary as u8,
                        name: mutation::version::NAME,
                        value: b"3 test",
                    }
                } else {
                    random(&mut rng, &long)
                };
                let before = leader.digest();
                match leader.apply(&m, &mut fx) {
                    Ok(()) => log.push(&m),
                    Err(_) => assert_eq!(leader.digest(), before, "seed {seed}: refused {m:?}"),
                }
                assert_eq!(
                    leader.digest(),
                    leader.digest_slow(),
                    "seed {seed}: after {m:?}"
                );
                assert_eq!(
                    leader.bytes(),
                    leader.recount_bytes(),
                    "seed {seed}: after {m:?}"
                );
                assert!(counts_generations(&leader), "seed {seed}: after {m:?}");
                assert!(lists_expiring_hashes(&leader), "seed {seed}: after {m:?}");
            }
            if rng.random_ratio(1, 3) {
                leader.undo(fx.undo.take().expect("undoable"));
                leader.set_next_gen(generation);
                assert_eq!(leader.digest(), digest, "seed {seed}: undone");
                assert_eq!(leader.digest_slow(), digest, "seed {seed}: undone");
                assert!(counts_generations(&leader), "seed {seed}: undone");
                assert!(lists_expiring_hashes(&leader), "seed {seed}: undone");
                assert_eq!(
                    leader.is_empty(),
                    bytes == 0,
                    "seed {seed}: bytes of nothing"
                );
                continue;
            }
            rows.write(fx.rows);
            assert_eq!(
                crate::row_digest::of_rows(&rows.0),
                Some((leader.digest(), leader.len() as u64)),
                "seed {seed}: the digest of the rows"
            );
            let mut fx = Effects::default();
            for m in Reader::new(log.bytes()) {
                follower
                    .apply(&m.expect("as written"), &mut fx)
                    .expect("what the leader applied");
            }
            assert_eq!(
                follower.digest(),
                leader.digest(),
                "seed {seed}: the follower"
            );
        }
        let loaded = rows.load(&leader);
        assert_eq!(
            loaded.digest_slow(),
            leader.digest(),
            "seed {seed}: the load"
        );
        assert!(counts_generations(&loaded), "seed {seed}: the load");
        assert!(lists_expiring_hashes(&loaded), "seed {seed}: the load");
        assert!(rows.hold_only(&leader), "seed {seed}: the rows");
    }
}

#[test]
fn a_step_to_take_back_is_small() {
    // Each write makes one, whatever it writes.
    assert!(
        size_of::<undo::Step>() <= 96,
        "{} bytes",
        size_of::<undo::Step>()
    );
}

#[test]
fn a_flush_deletes_elements_one_by_one_only_beside_those_of_others() {
    let mut ks = empty();
    let mut rows = Rows::default();
    let mut flushed = |keys_beside: u32| {
        for (db, keys) in [(0, 100), (1, keys_beside)] {
            for n in 0..keys {
                let mut fx = Effects::default();
                let key = n.to_be_bytes();
                let add = Mutation::SetAdd {
                    db,
                    key: &key,
                    member: b"m",
                };
                ks.apply(&add, &mut fx).expect("fits");
                rows.write(fx.rows);
            }
        }
        let mut fx = Effects::default();
        let flush = Mutation::FlushDb { db: 0 };
        ks.apply(&flush, &mut fx).expect("fits");
        let steps = fx.rows.iter().count();
        rows.write(fx.rows);
        assert_eq!(rows.load(&ks).digest(), ks.digest());
        let elements = rows.0.keys().filter(|row| row[0] == super::rows::ELEMENT);
        assert_eq!(elements.count(), keys_beside as usize);
        steps
    };
    assert_eq!((flushed(0), flushed(1)), (2, 101));
}

#[test]
fn a_load_notices_a_lost_row() {
    let mut ks = empty();
    let mut rows = Rows::default();
    let mut fx = Effects::default();
    for field in [&b"f"[..], b"g"] {
        ks.apply(
            &Mutation::HashSet {
                db: 0,
                key: b"h",
                field,
                value: b"v",
            },
            &mut fx,
        )
        .expect("fits");
    }
    rows.write(fx.rows);
    rows.0.pop_first();
    let mut part = Part::new(ks.seed);
    for (key, value) in &rows.0 {
        part.row(key, value, 0).expect("a sound row");
    }
    let recorded = Recorded {
        databases: 2,
        seed: ks.seed,
        next_gen: ks.next_gen(),
        digest: ks.digest(),
    };
    assert!(matches!(
        build(vec![part], &recorded, ks.limits),
        Err(load::Error::Digest { .. })
    ));

    let error = rows
        .load_compact(recorded, ks.limits)
        .err()
        .expect("a row is lost");
    assert!(matches!(error.downcast(), Ok(load::Error::Digest { .. })));
}

#[test]
fn expiry_is_shifted_by_slices() {
    let mut ks = empty();
    let mut fx = Effects::default();
    let mut rows = Rows::default();
    for n in 0..200u32 {
        let key = format!("key:{n}").into_bytes();
        let expire_at = if n % 4 == 0 { 0 } else { 1000 + u64::from(n) };
        let db = n % 2;
        let key = &key[..];
        let value = &b"v"[..];
        let set = Mutation::StrSet {
            db,
            key,
            value,
            expire_at,
        };
        ks.apply(&set, &mut fx).expect("fits");
    }
    for slice in 0..3 {
        ks.shift_expiry(5000, (slice, 3), &mut fx).expect("fits");
    }
    rows.write(fx.rows);
    for n in 0..200u32 {
        let key = format!("key:{n}").into_bytes();
        let expected = if n % 4 == 0 { 0 } else { 6000 + u64::from(n) };
        assert_eq!(ks.entry(n % 2, &key).map(|e| e.expire_at), Some(expected));
    }
    assert_eq!((ks.expired(6000), ks.expired(6099)), (0, 75));
    assert_eq!(rows.load(&ks).digest(), ks.digest());
}
