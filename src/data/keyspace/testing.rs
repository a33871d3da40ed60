//! Test fixtures: empty keyspaces, and an in-memory store from which they can be reloaded.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use pontoon_common::write_batch::{RowOp, WriteBatch};

use crate::load::Recorded;
use crate::load::streaming::{Load, OnRow, RowSource};
use crate::row_digest::{Added, KeyDigest, RowDigest};
use crate::tiering::{self, ReadError, Resolver, ValueStore};
use crate::types::{Limits, Seed};
use crate::{KeyRef, Keyspace, deltas, rows};

/// A store that keeps the rows in a map.
#[derive(Default, Clone)]
pub(crate) struct Rows(pub(crate) BTreeMap<Box<[u8]>, Box<[u8]>>);

impl RowSource for Rows {
    fn scan(&self, from: &[u8], to: Option<&[u8]>, on_row: &mut OnRow<'_>) -> anyhow::Result<()> {
        let rows = self.0.range(Box::<[u8]>::from(from)..);
        for (key, value) in rows.take_while(|(key, _)| to.is_none_or(|to| ***key < *to)) {
            on_row(key, value)?;
        }
        Ok(())
    }
}

/// The durable rows of a store, and the index of the last log entry that they include.
#[derive(Default)]
pub(crate) struct DurableRows(pub(crate) Mutex<(Rows, u64)>);

impl ValueStore for DurableRows {
    fn get(&self, row: &[u8]) -> Result<Option<Vec<u8>>, ReadError> {
        Ok(self.0.lock().0.0.get(row).map(|value| value.to_vec()))
    }

    fn scan(
        &self,
        first: &[u8],
        last: &[u8],
        on_row: &mut tiering::OnRow<'_>,
    ) -> Result<(), ReadError> {
        for (row, value) in self.0.lock().0.0.range(Box::<[u8]>::from(first)..) {
            if row[..row.len().min(last.len())] > *last || !on_row(row, value) {
                break;
            }
        }
        Ok(())
    }

    fn durable_index(&self) -> u64 {
        self.0.lock().1
    }

    fn request_flush(&self) {}

    fn fail(&self, error: &ReadError) -> ! {
        panic!("{error}")
    }
}

impl deltas::RowCursor for std::collections::btree_map::Range<'_, Box<[u8]>, Box<[u8]>> {
    fn row(&self) -> Option<(&[u8], &[u8])> {
        self.clone().next().map(|(key, value)| (&**key, &**value))
    }

    fn advance(&mut self) -> std::io::Result<()> {
        self.next();
        Ok(())
    }
}

impl Rows {
    pub(crate) fn write(&mut self, rows: WriteBatch) {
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

    /// Loads the rows and checks them against the digest of `original`.
    pub(crate) fn load(&self, original: &Keyspace) -> Keyspace {
        let verified = digest_rows(&self.0);
        assert_eq!(verified, Some((original.digest(), original.len() as u64)));

        let recorded = Recorded {
            databases: original.databases(),
            seed: original.seed,
            next_gen: original.next_gen(),
            digest: original.digest(),
        };
        self.try_load(recorded, original.limits)
            .expect("the recorded digest")
    }

    pub(crate) fn try_load(&self, recorded: Recorded, limits: Limits) -> anyhow::Result<Keyspace> {
        let cuts: Vec<_> = self.0.keys().step_by(3).map(|key| key.to_vec()).collect();
        let load = Load {
            source: self,
            values: Arc::new(DurableRows(Mutex::new((self.clone(), 0)))),
            cuts: &cuts,
            threads: 2,
            recorded,
            limits,
            access: 0,
        };
        load.run()
    }

    /// Whether every key, value, element and delta row belongs to a key of `keyspace`. Loading
    /// cannot check this, because it ignores orphaned element rows.
    pub(crate) fn hold_only(&self, keyspace: &Keyspace) -> bool {
        let mut batch = WriteBatch::default();
        let mut expected = Rows::default();
        for db in 0..keyspace.databases() {
            for key in keyspace.keys(db) {
                key.with_entry(|entry| rows::put_all(keyspace.row_slot(db), entry, &mut batch));
            }
        }
        expected.write(batch);

        let of_data = |row: &&[u8]| [rows::KEY, rows::VALUE, rows::ELEMENT].contains(&row[0]);
        let mut found = self.0.keys().map(|row| &**row).filter(of_data);
        // Also accept the piece rows of a long string, whose row key is a chunk's plus one byte.
        let is_piece = |row: &[u8]| {
            matches!(row, [rows::ELEMENT, .., 0..128] if row.len() == 14)
                && expected.0.contains_key(&row[..13])
        };
        let deltas = self.0.keys().filter(|row| row[0] == deltas::DELTA);

        found.all(|row| expected.0.contains_key(row) || is_piece(row))
            && deltas.eq(&keyspace.delta_rows())
    }
}

/// Whether the index lists exactly the hashes with expiring fields, each under its earliest time.
pub(crate) fn lists_expiring_hashes(keyspace: &Keyspace) -> bool {
    let mut expected = Vec::new();
    for db in 0..keyspace.databases() {
        for entry in keyspace.keys(db).map(KeyRef::to_entry) {
            let earliest = entry.value.view().earliest_field_expiry();
            expected.extend(earliest.map(|at| (db, at, entry.key.to_vec())));
        }
    }
    expected.sort();
    (0..4).all(|now| {
        let due = expected.iter().filter(|(_, at, _)| *at <= now);
        let due = due.map(|(db, _, key)| (*db, key.clone()));
        due.eq(keyspace.due_hashes(now, usize::MAX))
    })
}

pub(crate) fn empty() -> Keyspace {
    let mut keyspace = Keyspace::new(2, Seed::new(1, 2));
    keyspace.limits.stream_node_max_entries = 2;
    keyspace
}

/// Computes the data set's digest and number of keys directly from its rows, with [`RowDigest`].
pub(crate) fn digest_rows(all: &BTreeMap<Box<[u8]>, Box<[u8]>>) -> Option<(u128, u64)> {
    let elements = |generation| {
        let [from, to] = [generation, generation + 1].map(|g| rows::element_row(g, &[]));
        all.range(from..to).map(|(row, value)| (&row[9..], value))
    };

    let mut digest = RowDigest::default();
    let from = |first: u8| all.range(Box::<[u8]>::from([first])..);
    let mut resolver = Resolver::new(from(deltas::DELTA), from(rows::VALUE)).ok()?;
    for (row, value) in from(rows::KEY).filter(|(row, _)| row[0] != rows::VALUE) {
        let value = &resolver.resolve(row, value).ok()?;
        if let Added::NeedsElements(generation) = digest.add_row(row, value)? {
            let mut key = KeyDigest::new(row, value)?;
            for (name, value) in elements(generation) {
                key.add_element(name, value)?;
            }
            for (field, value) in elements(rows::expiry_generation(generation)) {
                key.add_field_expiry(field, value)?;
            }
            digest.add_key(key)?;
        }
    }

    resolver.finish().ok()?;
    digest.finish()
}
