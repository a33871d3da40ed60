//! Tests of how each kind of segment corruption is detected and reported.

use super::*;
use std::os::unix::fs::FileExt;

/// A log of one segment whose records were synced one by one.
struct Fixture {
    dir: tempfile::TempDir,
    file: File,
    data: Vec<u8>,
    /// The start offset of each entry's record, followed by the end offset of the last one.
    records: Vec<u32>,
    entries: Vec<Entry>,
}

impl Fixture {
    /// Appends one entry for each body length, each in its own batch.
    fn new(lens: &[usize]) -> Fixture {
        Self::from_batches(
            lens.iter()
                .zip(0..)
                .map(|(len, i)| vec![entry(1, i, *len)])
                .collect(),
        )
    }

    /// Appends each batch with one sync.
    fn from_batches(batches: Vec<Vec<Entry>>) -> Fixture {
        let (dir, disk) = setup();
        let log = Log::open(dir.path(), options(&disk)).unwrap();
        for batch in &batches {
            append(&log, batch.clone());
        }
        let entries: Vec<_> = batches.into_iter().flatten().collect();
        drop(log);

        // Delete the spare segment, so that there is only one file to corrupt and restore.
        for seq in segments(dir.path()).into_iter().skip(1) {
            std::fs::remove_file(segment::path(dir.path(), seq)).unwrap();
        }
        let (file, header, data) = segment::load(dir.path(), 1).unwrap();

        let is_entry = |at: &u32| {
            let found = record::decode_head(&data[*at as usize..], header.salt, *at);
            matches!(found, record::Found::Head(head) if head.kind == record::Kind::Entry)
        };
        let offsets =
            (segment::FIRST_RECORD..header.len - record::HEAD).step_by(record::ALIGN as usize);
        let mut records: Vec<_> = offsets.filter(is_entry).collect();
        let last = entries.last().unwrap().body.len() as u32;
        records.push(records.last().unwrap() + record::stored_len(last));
        Fixture {
            dir,
            file,
            data,
            records,
            entries,
        }
    }

    /// Applies `change` to the segment, runs recovery, and restores the segment.
    fn recover_after(
        &self,
        change: impl FnOnce(&mut Vec<u8>),
    ) -> Result<recover::Recovered, Error> {
        let mut data = self.data.clone();
        change(&mut data);
        self.file.set_len(data.len() as u64).unwrap();
        self.file.write_all_at(&data, 0).unwrap();
        let disk = TestDisk::default();
        let found = recover::recover(&disk, self.dir.path(), None, segment::LEN_MIN);
        self.file.set_len(self.data.len() as u64).unwrap();
        self.file.write_all_at(&self.data, 0).unwrap();
        found.map(|found| found.expect("there is a segment"))
    }

    /// The number of entries that recovery finds after `change`.
    fn survivors(&self, change: impl FnOnce(&mut Vec<u8>)) -> Result<u64, Error> {
        let index = self.recover_after(change)?.index;
        match index.last() {
            None => Ok(0),
            Some(last) => {
                assert_eq!(last.term, 1);
                Ok(last.index + 1)
            }
        }
    }
}

fn is_corrupt<T>(result: Result<T, Error>) -> bool {
    match result {
        Ok(_) => false,
        Err(Error::Damage { .. }) => true,
        Err(e) => panic!("not damage: {e}"),
    }
}

#[test]
fn a_tail_torn_at_any_byte_is_truncated_or_reported() {
    for len in [10, 470, 512, 3000] {
        let fixture = Fixture::new(&[100, 300, len]);
        let from = fixture.records[2];
        let to = fixture.records[3];
        let mut cut = 0;
        let loses_a_sector = |at: u32| {
            let head = &fixture.data[at as usize..(from + record::HEAD).max(at) as usize];
            record::is_zero(head) && at.next_multiple_of(record::SECTOR) < to
        };

        for at in from..to {
            let tail = at as usize..to as usize;
            let result = fixture.survivors(|data| data[tail.clone()].fill(0));
            if record::is_zero(&fixture.data[tail]) {
                // Only padding was zeroed: nothing changed.
                assert_eq!(result.unwrap(), 3, "byte {at}");
            } else if record::is_zero(&fixture.data[from as usize..at as usize])
                || at % record::SECTOR == 0
                || loses_a_sector(at)
            {
                // A power failure explains these cases: the record is all zeros (its first bytes
                // may be zero by chance), it stops at a sector boundary, or its header is intact
                // and a whole sector is missing.
                assert_eq!(result.unwrap(), 2, "byte {at}");
                cut += 1;
            } else {
                // A write cannot stop in the middle of a sector, so this is corruption.
                assert!(is_corrupt(result), "byte {at} of {from}..{to}");
            }
        }

        assert!(
            cut > (to - from) / record::SECTOR,
            "{cut} cuts for a body of {len}"
        );
    }
}

#[test]
fn any_sectors_of_the_last_batch_may_be_missing() {
    let batch: Vec<_> = (1..12).map(|i| entry(1, i, 200 * i as usize)).collect();
    let fixture = Fixture::from_batches(vec![vec![entry(1, 0, 700)], batch]);
    let from = fixture.records[1];
    let to = *fixture.records.last().unwrap();
    let sectors: Vec<_> = (from / record::SECTOR..=(to - 1) / record::SECTOR).collect();

    let mut seed = 1u64;
    for _ in 0..500 {
        seed = seed
            .wrapping_mul(6364136223846793005)
            .wrapping_add(1442695040888963407);
        let mut first_lost = to;
        let survivors = fixture.survivors(|data| {
            for (i, sector) in sectors.iter().enumerate() {
                if seed >> (i % 60) & 1 == 1 {
                    let lost_from = (sector * record::SECTOR).max(from);
                    let lost_to = ((sector + 1) * record::SECTOR).min(to);
                    data[lost_from as usize..lost_to as usize].fill(0);
                    first_lost = first_lost.min(lost_from);
                }
            }
        });

        let whole = fixture
            .records
            .windows(2)
            .filter(|r| r[0] < first_lost && r[1] <= first_lost)
            .count();
        assert_eq!(survivors.unwrap(), whole as u64, "seed {seed}");
    }
}

#[test]
fn a_torn_tail_is_zeroed() {
    let fixture = Fixture::from_batches(vec![
        vec![entry(1, 0, 100)],
        (1..6).map(|i| entry(1, i, 900)).collect(),
    ]);
    let at = fixture.records[2];
    let end = *fixture.records.last().unwrap();
    let mut data = fixture.data.clone();
    data[at as usize..at as usize + 40].fill(0);
    fixture.file.write_all_at(&data, 0).unwrap();

    let found = recover::recover(
        &TestDisk::default(),
        fixture.dir.path(),
        None,
        segment::LEN_MIN,
    );
    let found = found.unwrap().unwrap();
    assert_eq!((found.pos, found.index.last().unwrap().index), (at, 1));
    assert!(found.truncated_bytes > u64::from(end - at) - 16);

    let (_, _, after) = segment::load(fixture.dir.path(), 1).unwrap();
    assert_eq!(after[..at as usize], fixture.data[..at as usize]);
    assert!(record::is_zero(&after[at as usize..]));
}

#[test]
fn any_flipped_bit_of_a_record_is_detected() {
    let fixture = Fixture::new(&[20, 0, 600]);
    let end = *fixture.records.last().unwrap();
    // Cover every record, including the segment's initial state record.
    for at in segment::FIRST_RECORD..end {
        for bit in 0..8 {
            let result = fixture.recover_after(|data| data[at as usize] ^= 1 << bit);
            assert!(
                is_corrupt(result),
                "bit {bit} of byte {at}, records {:?}",
                fixture.records
            );
        }
    }
}

#[test]
fn a_lost_synced_sector_is_corruption() {
    let fixture = Fixture::new(&[700, 700, 700, 700]);
    let last = fixture.records[3];
    for sector in segment::FIRST_RECORD / record::SECTOR..last / record::SECTOR {
        let from = (sector * record::SECTOR) as usize;
        let result =
            fixture.recover_after(|data| data[from..from + record::SECTOR as usize].fill(0));
        assert!(is_corrupt(result), "sector {sector}");
    }
}

#[test]
fn a_wrong_file_length_is_corruption() {
    let fixture = Fixture::new(&[100]);
    for change in [
        -1i64,
        -4096,
        1,
        -(fixture.data.len() as i64 - 100),
        -(fixture.data.len() as i64),
    ] {
        let len = fixture.data.len() as i64 + change;
        assert!(
            is_corrupt(fixture.recover_after(|data| data.resize(len as usize, 0))),
            "{len} bytes"
        );
    }

    let Err(e) = fixture.recover_after(|data| data.truncate(5000)) else {
        panic!("opened")
    };
    assert!(
        e.to_string()
            .contains("has 5000 bytes but was created with 65536"),
        "{e}"
    );
}

#[test]
fn a_missing_segment_is_corruption() {
    let (dir, disk) = setup();
    let log = Log::open(dir.path(), options(&disk)).unwrap();
    append(&log, (0..300).map(|i| entry(1, i, 1000)).collect());
    drop(log);

    let all = segments(dir.path());
    for seq in &all[..all.len() - 2] {
        let path = segment::path(dir.path(), *seq);
        let kept = std::fs::read(&path).unwrap();
        std::fs::remove_file(&path).unwrap();
        assert!(
            is_corrupt(Log::open(dir.path(), options(&disk))),
            "without segment {seq}"
        );
        std::fs::write(&path, kept).unwrap();
    }
    Log::open(dir.path(), options(&disk)).unwrap();
}

#[test]
fn a_torn_tail_in_a_completed_segment_is_corruption() {
    let (dir, disk) = setup();
    let log = Log::open(dir.path(), options(&disk)).unwrap();
    for i in 0..100 {
        append(&log, vec![entry(1, i, 1000)]);
    }
    drop(log);

    let path = segment::path(dir.path(), 1);
    let data = std::fs::read(&path).unwrap();
    let end = data.iter().rposition(|b| *b != 0).unwrap() + 1;
    // Erase about one record as a torn write would. Only the next segment proves that it was
    // synced.
    let mut lost = data.clone();
    lost[(end - 1040).next_multiple_of(512)..].fill(0);
    std::fs::write(&path, lost).unwrap();
    assert!(is_corrupt(Log::open(dir.path(), options(&disk))));

    std::fs::write(&path, data).unwrap();
    assert_eq!(
        all(&Log::open(dir.path(), options(&disk)).unwrap()).len(),
        100
    );
}

#[test]
fn reading_a_corrupt_entry_fails() {
    let (dir, disk) = setup();
    let log = Log::open(
        dir.path(),
        Options {
            cache_len: 0,
            ..options(&disk)
        },
    )
    .unwrap();
    append(&log, vec![entry(1, 0, 1000), entry(1, 1, 1000)]);

    let file = std::fs::OpenOptions::new()
        .write(true)
        .open(segment::path(dir.path(), 1))
        .unwrap();
    file.write_all_at(b"?", u64::from(segment::FIRST_RECORD) + 400)
        .unwrap();

    assert!(is_corrupt(log.read(0..1, 0)));
    assert_eq!(log.read(1..2, 0).unwrap(), [entry(1, 1, 1000)]);
}

#[test]
fn client_data_cannot_forge_a_record() {
    // The last entry contains a copy of a log segment. When the entry's own header is lost,
    // recovery must not accept the headers in the copy.
    let inner = Fixture::new(&[100, 300, 600]);
    let body = Bytes::copy_from_slice(&inner.data[..20_000]);
    let id = Id { term: 1, index: 1 };
    let fixture = Fixture::from_batches(vec![
        vec![entry(1, 0, 10)],
        vec![Entry { id, kind: 0, body }],
    ]);
    let at = fixture.records[1] as usize;
    assert_eq!(
        fixture.survivors(|data| data[at..at + 40].fill(0)).unwrap(),
        1
    );
    assert_eq!(fixture.entries[1].body.len(), 20_000);
}

#[test]
fn a_corrupt_segment_is_not_mistaken_for_a_spare() {
    let (dir, disk) = setup();
    let log = Log::open(dir.path(), options(&disk)).unwrap();
    let second = segment::path(dir.path(), 2);
    let first_sector =
        segment::FIRST_RECORD as usize..(segment::FIRST_RECORD + record::SECTOR) as usize;
    let has_records = || {
        let data = std::fs::read(&second).unwrap_or_default();
        data.get(first_sector.clone())
            .is_some_and(|sector| !record::is_zero(sector))
    };

    let mut index = 0;
    while !has_records() {
        append(&log, vec![entry(1, index, 3000)]);
        index += 1;
    }
    drop(log);

    let mut data = std::fs::read(&second).unwrap();
    data[first_sector].fill(0xa5);
    std::fs::write(&second, data).unwrap();
    assert!(is_corrupt(Log::open(dir.path(), options(&disk))));
}
