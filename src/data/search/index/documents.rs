//! The keys of an index, with their ids and insertion order.
//!
//! Ids are reused, so a separate sequence number records the order.

use roaring::RoaringBitmap;

use super::RangeIndex;
use crate::collections::{Column, Slab, SortedList, allocation, fingerprint};

struct Record {
    key: Box<[u8]>,
    sequence: u64,
}

#[derive(Default)]
pub(crate) struct Documents {
    records: Slab<Record>,
    by_fingerprint: SortedList,
    scores: Column<f64>,
    key_bytes: usize,
    pub(crate) by_sequence: SortedList,
    pub(crate) last_sequence: u64,
    pub(crate) all: RoaringBitmap,
    pub(crate) expiry: RangeIndex,
}

impl Documents {
    pub(crate) fn len(&self) -> usize {
        self.records.len()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.records.bytes()
            + self.lookup_bytes()
            + self.by_sequence.bytes()
            + self.scores.bytes(self.len())
            + self.expiry.bytes(self.len())
    }

    /// The part of the size that serves to find a document by its key.
    pub(crate) fn lookup_bytes(&self) -> usize {
        self.key_bytes + self.by_fingerprint.bytes()
    }

    pub(crate) fn key(&self, id: u32) -> &[u8] {
        &self.records.get(id).key
    }

    pub(crate) fn sequence(&self, id: u32) -> u64 {
        self.records.get(id).sequence
    }

    /// The value of the document's SCORE_FIELD.
    pub(crate) fn score(&self, id: u32) -> Option<f64> {
        self.scores.get(id).copied()
    }

    pub(crate) fn find(&self, key: &[u8]) -> Option<u32> {
        let hash = fingerprint(&[key]);
        self.by_fingerprint
            .range(hash..=hash)
            .map(|(_, id)| id)
            .find(|&id| self.key(id) == key)
    }

    pub(super) fn insert(&mut self, key: &[u8]) -> u32 {
        self.last_sequence += 1;
        let id = self.records.insert(Record {
            key: key.into(),
            sequence: self.last_sequence,
        });

        self.by_fingerprint.insert(fingerprint(&[key]), id);
        self.by_sequence.insert(self.last_sequence, id);
        self.all.insert(id);
        self.key_bytes += allocation(key);
        id
    }

    pub(super) fn set_score(&mut self, id: u32, score: Option<f64>) {
        match score {
            Some(score) => self.scores.set(id, score),
            None => self.scores.take(id),
        };
    }

    pub(super) fn move_to_end(&mut self, id: u32) {
        let record = self.records.get_mut(id);
        if record.sequence != self.last_sequence {
            self.by_sequence.remove(record.sequence, id);
            self.last_sequence += 1;
            record.sequence = self.last_sequence;
            self.by_sequence.insert(record.sequence, id);
        }
    }

    pub(super) fn remove(&mut self, id: u32) {
        let record = self.records.remove(id);
        self.by_fingerprint.remove(fingerprint(&[&record.key]), id);
        self.by_sequence.remove(record.sequence, id);
        self.all.remove(id);
        self.scores.take(id);
        self.expiry.set(id, &[]);
        self.key_bytes -= allocation(&record.key);
    }
}
