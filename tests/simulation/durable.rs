//! Tracks which log entries are durable on a node's disk. It parses the written bytes itself, so
//! that a bug in the write-ahead log cannot hide from the checks.
//!
//! An entry becomes durable when its whole record has been synced. It stays durable until a
//! truncation record that removes it has been synced. `src/node/wal/record.rs` describes the format.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};

use pontoon_wal::record::apply_mask;

use crate::invariants::marks;

/// The offset of the first record in a segment.
const FIRST_RECORD_OFFSET: u64 = 4096;
const SECTOR: u64 = 512;
const HEADER_LEN: u64 = 40;
const ALIGN: u64 = 8;
/// The record kinds that add and remove entries.
const ENTRY: u8 = 1;
const TRUNCATE: u8 = 4;

/// The marks in entries, by index and term.
pub(crate) type EntryMarks = BTreeMap<(u64, u64), Vec<u64>>;

/// The durable and the unsynced entries of one disk.
#[derive(Default)]
pub(crate) struct Durable {
    /// The unsynced records of each file, with their byte ranges.
    unsynced: BTreeMap<PathBuf, Vec<(Range<u64>, Record)>>,
    /// The term of each durable entry, by its index.
    terms: BTreeMap<u64, u64>,
    /// The entries that were written since the invariants last took them.
    pub written: EntryMarks,
}

struct Record {
    kind: u8,
    term: u64,
    index: u64,
}

impl Durable {
    /// Whether this entry is durable.
    pub(crate) fn holds(&self, index: u64, term: u64) -> bool {
        self.terms.get(&index) == Some(&term)
    }

    /// Parses the records in a write to a log file, and remembers them as unsynced.
    pub(crate) fn write(&mut self, path: &Path, bytes: &[u8], offset: u64) {
        let read_u64 = |at: u64| {
            let at = at as usize;
            u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
        };

        let mut at = offset;
        while at >= FIRST_RECORD_OFFSET {
            // A record header never crosses a sector boundary.
            let left = SECTOR - at % SECTOR;
            at += if left < HEADER_LEN { left } else { 0 };
            let start = at - offset;
            if start + HEADER_LEN > bytes.len() as u64 || bytes[start as usize + 12] == 0 {
                return;
            }

            let end = at + HEADER_LEN + (read_u64(start) >> 32).next_multiple_of(ALIGN);
            let record = Record {
                kind: bytes[start as usize + 12],
                term: read_u64(start + 16),
                index: read_u64(start + 24),
            };
            let body = bytes.get((start + HEADER_LEN) as usize..(end - offset) as usize);
            if let Some(body) = body.filter(|_| record.kind == ENTRY) {
                let mut body = body.to_vec();
                apply_mask(&mut body, (read_u64(start + 32) >> 32) as u32);
                let id = (record.index, record.term);
                self.written.insert(id, marks(&body).collect());
            }

            let unsynced = self.unsynced.entry(path.into()).or_default();
            unsynced.push((at..end, record));
            at = end;
        }
    }

    /// Makes all records that were written to a file durable.
    pub(crate) fn sync(&mut self, path: &Path) {
        for (_, record) in self.unsynced.remove(path).unwrap_or_default() {
            self.make_durable(&record);
        }
    }

    /// Handles a power cut that lost these sectors of a file. The unsynced records that precede the
    /// first record in a lost sector have survived, so they become durable.
    pub(crate) fn lose_sectors(&mut self, path: &Path, sectors: &[u64]) {
        let lost = |range: &Range<u64>| {
            let occupied = range.start / SECTOR..range.end.div_ceil(SECTOR);
            sectors.iter().any(|s| occupied.contains(s))
        };
        let unsynced = self.unsynced.remove(path).unwrap_or_default();
        for (_, record) in unsynced.iter().take_while(|(range, _)| !lost(range)) {
            self.make_durable(record);
        }
    }

    fn make_durable(&mut self, record: &Record) {
        match record.kind {
            ENTRY => {
                self.terms.insert(record.index, record.term);
            }
            TRUNCATE => drop(self.terms.split_off(&record.index)),
            _ => {}
        }
    }
}
