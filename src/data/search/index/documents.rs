//! The keys of an index, with their ids and insertion order.
//!
//! Ids are reused, so a separate sequence number records the order. It follows the wall clock,
//! so that it also orders the documents of different shards.

use std::time::{SystemTime, UNIX_EPOCH};

use roaring::RoaringBitmap;

use super::RangeIndex;
use super::hidden::HiddenCache;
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
    last_sequence: u64,
    /// How often a document has become the last in the order.
    pub(crate) insertions: usize,
    pub(super) hidden: HiddenCache,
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

    /// Advances to the current time in microseconds, and by at least one.
    fn advance_sequence(&mut self) {
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        let now_us = now.map_or(0, |now| now.as_micros() as u64);
        self.last_sequence = now_us.max(self.last_sequence + 1);
    }

    pub(super) fn insert(&mut self, key: &[u8]) -> u32 {
        self.advance_sequence();
        self.insertions += 1;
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
        // Even the last document needs a new number, because another shard may have a later one.
        let previous = self.sequence(id);
        self.insertions += usize::from(previous != self.last_sequence);
        self.advance_sequence();

        self.by_sequence.remove(previous, id);
        self.by_sequence.insert(self.last_sequence, id);
        self.records.get_mut(id).sequence = self.last_sequence;
    }

    pub(super) fn remove(&mut self, id: u32) {
        let record = self.records.remove(id);
        self.by_fingerprint.remove(fingerprint(&[&record.key]), id);
        self.by_sequence.remove(record.sequence, id);
        self.all.remove(id);
        self.hidden.remove(id);
        self.scores.take(id);
        self.expiry.set(id, &[]);
        self.key_bytes -= allocation(&record.key);
    }
}
