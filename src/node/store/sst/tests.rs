//! Compares this reader with RocksDB, on checkpoints that the store has written.

use std::collections::BTreeMap;
use std::path::Path;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::backend::{Backend, Directory};
use crate::point_reads::Tuning;
use crate::rocks::Db;
use crate::{Reader, Rocks, WriteBatch, WriteBuffer};

type Listing = Vec<(Vec<u8>, Vec<u8>)>;

struct InMemory(BTreeMap<String, Vec<u8>>);

impl InMemory {
    fn of(dir: &Path) -> InMemory {
        let files = dir.read_dir().unwrap().flatten().map(|file| {
            let name = file.file_name().into_string().unwrap();
            (name, std::fs::read(file.path()).unwrap())
        });
        InMemory(files.collect())
    }

    fn list(&self, from: &[u8], to: Option<&[u8]>) -> io::Result<Listing> {
        let checkpoint = Checkpoint::open(self)?;
        checkpoint.position()?;

        let mut rows = checkpoint.rows(from, to)?;
        let mut listing = Listing::new();
        while let Some((key, value)) = rows.row() {
            listing.push((key.to_vec(), value.to_vec()));
            rows.advance()?;
        }
        Ok(listing)
    }
}

impl Files for InMemory {
    fn size(&self, name: &str) -> Option<u64> {
        Some(self.0.get(name)?.len() as u64)
    }

    fn read(&self, name: &str, range: Range<u64>) -> Box<dyn Read + '_> {
        Box::new(&self.0[name][range.start as usize..range.end as usize])
    }
}

fn key(number: u32) -> Vec<u8> {
    format!("key:{number:05}").into_bytes()
}

fn create(dir: &Path) -> Db {
    let dir = dir.join("store");
    Db::create(&dir).unwrap();
    Db::open(&dir).unwrap().0
}

fn write_run(db: &dyn Directory, rng: &mut SmallRng, changes: usize) {
    let mut rows = WriteBatch::new();
    rows.delete_range(&key(10), &key(20));
    for _ in 0..changes {
        let number = rng.random_range(0..9000);
        let value = rng.random::<[u8; 16]>().repeat(rng.random_range(0..20));
        match rng.random_range(0..40) {
            0 => rows.delete_range(&key(number), &key(number + rng.random_range(1..90))),
            1..6 => rows.delete(&key(number)),
            _ => rows.put(&key(number), &value),
        }
    }

    let mut buffer = WriteBuffer::default();
    buffer.push(rows);
    db.write(&buffer, &Position::default(), &|| ()).unwrap();
}

fn compare_with_rocksdb(dir: &Path, rng: &mut SmallRng) {
    let reader = Reader::open(dir).unwrap();
    let mut cursor = reader.cursor();
    let mut expected = Listing::new();
    cursor.seek(&FIRST_ROW).unwrap();
    while let Some((key, value)) = cursor.row() {
        expected.push((key.to_vec(), value.to_vec()));
        cursor.advance().unwrap();
    }

    let files = InMemory::of(dir);
    assert!(is_intact(&files));
    assert!(!expected.is_empty());
    assert!(files.list(&[], None).unwrap() == expected, "{dir:?}");

    let start = rng.random_range(0..8000);
    let range = key(start)..key(start + 1000);
    expected.retain(|(key, _)| range.contains(key));
    assert!(files.list(&range.start, Some(&range.end)).unwrap() == expected);
}

#[test]
fn rows_equal_those_of_rocksdb_through_compactions() {
    let temp = tempfile::tempdir().unwrap();
    let db = create(temp.path());
    let mut rng = SmallRng::seed_from_u64(1);

    // Start with one large run. Later compactions then merge only the small runs, and must keep
    // their range tombstones.
    write_run(&db, &mut rng, 30_000);
    db.merge_all();
    for run in 0..40 {
        write_run(&db, &mut rng, 100);
        if run % 5 == 4 {
            let dir = temp.path().join(run.to_string());
            db.checkpoint(&dir).unwrap();
            compare_with_rocksdb(&dir, &mut rng);
        }
    }
}

#[test]
fn files_with_filters_are_read_too() {
    let temp = tempfile::tempdir().unwrap();
    let dir = temp.path().join("store");
    let tuning = Tuning {
        memory_bytes: 64 << 20,
        prefix: |key| &key[..key.len().min(8)],
    };
    Rocks.create(&dir).unwrap();
    let (db, _) = Rocks.open_for_point_reads(&dir, tuning).unwrap();
    assert!(db.is_tuned_for_point_reads());

    let mut rng = SmallRng::seed_from_u64(3);
    write_run(&*db, &mut rng, 10_000);
    db.merge_all();
    write_run(&*db, &mut rng, 1000);
    db.checkpoint(&temp.path().join("copy")).unwrap();
    compare_with_rocksdb(&temp.path().join("copy"), &mut rng);
}

#[test]
fn runs_of_many_files_split_their_deleted_ranges() {
    let temp = tempfile::tempdir().unwrap();
    let db = create(temp.path());
    let mut rng = SmallRng::seed_from_u64(2);
    db.hold_merges(true);
    (0..4).for_each(|_| write_run(&db, &mut rng, 3000));
    let dir = temp.path().join("copy");
    db.checkpoint(&dir).unwrap();

    let mut options = rocksdb::Options::default();
    options.set_compression_type(rocksdb::DBCompressionType::Lz4);
    options.set_target_file_size_base(8 * 1024);
    options.set_disable_auto_compactions(true);
    let copy = rocksdb::DB::open(&options, &dir).unwrap();
    // The snapshot makes the compaction keep both the range and the rows that it hides.
    let snapshot = copy.snapshot();
    let mut batch = rocksdb::WriteBatch::default();
    batch.delete_range(key(2000), key(7000));
    batch.put(key(4000), "after the range");
    copy.write(batch).unwrap();
    copy.compact_range::<&[u8], &[u8]>(None, None);
    assert!(copy.live_files().unwrap().len() > 4);
    drop(snapshot);
    drop(copy);

    compare_with_rocksdb(&dir, &mut rng);
}

#[test]
fn every_changed_byte_and_missing_file_is_an_error() {
    let temp = tempfile::tempdir().unwrap();
    let db = create(temp.path());
    write_run(&db, &mut SmallRng::seed_from_u64(3), 10);
    let dir = temp.path().join("copy");
    db.checkpoint(&dir).unwrap();

    let mut files = InMemory::of(&dir);
    let mut names: Vec<String> = files.0.keys().cloned().collect();
    names.retain(|name| name.ends_with(".sst") || name.starts_with("MANIFEST"));
    for name in names {
        let intact = files.0.remove(&name).unwrap();
        assert!(files.list(&[], None).is_err(), "without {name}");
        assert!(!is_intact(&files), "without {name}");

        for at in 0..intact.len() {
            let mut changed = intact.clone();
            changed[at] ^= 1;
            files.0.insert(name.clone(), changed);
            assert!(files.list(&[], None).is_err(), "byte {at} of {name}");
            assert!(!is_intact(&files), "byte {at} of {name}");
        }
        files.0.insert(name, intact);
    }
    assert!(files.list(&[], None).is_ok());
}
