//! Copies the keys' access words (their recency or frequency of use) from the primary to a standby,
//! so that the standby knows which keys are hot when it is promoted. A *hint* is one key's word.
//! The primary keeps a short journal of changed words. A standby that is new, or has missed part of
//! the journal, also receives the words of all keys, spread over many batches.
//!
//! Invariants: a hint affects only the choice of keys to evict, so losing or repeating hints is
//! harmless. The primary keeps no state for a particular standby.

use std::collections::VecDeque;

use smallvec::SmallVec;

use super::s3fifo::S3Fifo;
use crate::{Keyspace, Position};

pub use super::s3fifo::Tuning;

/// Maximum number of hints in the journal (256 KiB). When it is full, the oldest hint is dropped.
const JOURNAL_LEN_MAX: usize = 16_384;
/// Maximum number of journal hints in one batch for a standby.
const BATCH_JOURNAL_MAX: usize = 4096;
/// Approximate number of keys scanned per batch during a full scan, which sends a standby the hints
/// of all keys.
const BATCH_SCAN_MAX: usize = 2048;
/// Replaces `BATCH_SCAN_MAX` for a batch that already has `BATCH_JOURNAL_MAX` hints from the
/// journal.
const BUSY_BATCH_SCAN_MAX: usize = 256;
/// Number of keys that a standby prefetches together when it applies hints.
const PREFETCH_LEN: usize = 16;

#[derive(Clone, Copy, Debug)]
pub struct Hint {
    pub hash: u64,
    pub db: u32,
    pub word: u32,
}

/// A standby's position in the stream of hints. It is reset for each new primary.
#[derive(Clone, Copy, Debug, Default)]
pub struct Cursor {
    /// The sequence number of the next journal hint to send. No hint has the number 0, so a default
    /// cursor triggers a scan of all keys.
    pub journal: u64,
    /// Number of scans of all keys that remain, including the current one, whose position is in
    /// `db` and `scan`.
    pub passes: u32,
    pub db: u32,
    pub scan: u64,
}

pub struct Batch {
    pub hints: Vec<Hint>,
    pub tuning: Option<Tuning>,
}

#[derive(Default)]
pub(super) struct Journal {
    /// Whether hints are being recorded. Recording starts when a standby first requests hints.
    recording: bool,
    hints: VecDeque<Hint>,
    /// The sequence number of the oldest hint in `hints`.
    first: u64,
}

impl Journal {
    #[inline]
    pub(super) fn record(&mut self, db: u32, hash: u64, word: u32) {
        if !self.recording {
            return;
        }
        if self.hints.len() == JOURNAL_LEN_MAX {
            self.hints.pop_front();
            self.first += 1;
        }
        self.hints.push_back(Hint { hash, db, word });
    }

    pub(super) fn stop(&mut self) {
        self.recording = false;
        self.first += std::mem::take(&mut self.hints).len() as u64;
    }

    fn read(&mut self, cursor: &mut Cursor) -> Vec<Hint> {
        if !self.recording {
            // Skip a sequence number, so that existing cursors become invalid: their standbys have
            // missed the accesses that were not recorded.
            self.recording = true;
            self.first += 1;
        }

        let end = self.first + self.hints.len() as u64;
        if !(self.first..=end).contains(&cursor.journal) {
            // The standby has missed hints, so scan all keys. A scan that is already running may
            // have passed the affected keys, so another must follow it.
            let under_way = cursor.db != 0 || cursor.scan != 0;
            cursor.passes = 1 + u32::from(under_way);
            cursor.journal = self.first;
        }

        let unread = self.hints.range((cursor.journal - self.first) as usize..);
        let hints: Vec<Hint> = unread.take(BATCH_JOURNAL_MAX).copied().collect();
        cursor.journal += hints.len() as u64;
        hints
    }
}

/// On the primary, returns the next batch of hints for a standby, and advances its cursor.
pub fn collect(keyspace: &mut Keyspace, cursor: &mut Cursor) -> Batch {
    let mut hints = keyspace.usage.journal.read(cursor);
    let limit = match hints.len() {
        BATCH_JOURNAL_MAX => BATCH_JOURNAL_MAX + BUSY_BATCH_SCAN_MAX,
        len => len + BATCH_SCAN_MAX,
    };

    while cursor.passes > 0 && hints.len() < limit {
        let db = cursor.db;
        if db >= keyspace.databases() {
            cursor.db = 0;
            cursor.passes -= 1;
            break;
        }

        cursor.scan = keyspace.scan(db, cursor.scan, limit - hints.len(), |key| {
            hints.push(Hint {
                hash: keyspace.seed.hash(key.name()),
                db,
                word: key.access(),
            });
        });
        if cursor.scan == 0 {
            cursor.db += 1;
        }
    }

    let tuning = keyspace.usage.s3fifo.as_ref().map(S3Fifo::tuning);
    Batch { hints, tuning }
}

/// Applies hints on a standby. Those for absent keys are ignored.
pub fn apply(keyspace: &mut Keyspace, batch: &Batch) {
    match (&mut keyspace.usage.s3fifo, batch.tuning) {
        (Some(s3fifo), Some(tuning)) => s3fifo.adopt(tuning),
        (None, None) => {}
        // Only one of the two nodes uses S3-FIFO, because the policy is being changed. Their access
        // words have different formats, so ignore the batch.
        _ => return,
    }

    let by_database = batch.hints.chunk_by(|a, b| a.db == b.db);
    for hints in by_database.flat_map(|hints| hints.chunks(PREFETCH_LEN)) {
        let hashes: SmallVec<u64, PREFETCH_LEN> = hints.iter().map(|hint| hint.hash).collect();
        keyspace.fetch(hints[0].db, &hashes);

        for hint in hints {
            if let Some(position) = find(keyspace, hint) {
                keyspace.set_access(hint.db, position, hint.word);
            }
        }
    }
}

fn find(keyspace: &Keyspace, hint: &Hint) -> Option<Position> {
    let table = keyspace.compact.table(hint.db)?;
    table.find_hash(&keyspace.seed, hint.hash)
}
