//! Keeps the indexes of a catalog in step with the keys: after a write, by a scan for new indexes,
//! and by working off the backlogs.
//!
//! One pass over the keys fills all the indexes that were unfinished when it started. An index that
//! is created during a pass waits for the next one.

use std::time::Instant;

use super::{Catalog, Entry, Loan};
use crate::host::{Scan, Source};
use crate::limits::{BUILD_KEYS_MAX, SCAN_BACKLOG_MAX};

#[derive(Default)]
pub(super) struct Pass {
    cursor: u64,
    visited: usize,
}

/// Whether a scan must wait for an index. Searches of the older fields wait for its backlog.
fn holds_back_scan(entry: &Entry) -> bool {
    entry.scanned_fields.is_some()
        && (entry.backlog.len() >= SCAN_BACKLOG_MAX || entry.backlog.has_large_documents())
}

impl Catalog {
    /// Updates the indexes after a key was written or deleted, or its expiry time changed.
    pub(crate) fn refresh(&mut self, key: &[u8], source: &dyn Source) {
        self.refresh_while(key, source, &mut |_| true);
    }

    /// Like [`Catalog::refresh`], but passes each index's growth in bytes to `may_continue`. If
    /// that returns false, so does this function, and the caller must refresh the key again later.
    pub fn refresh_while(
        &mut self,
        key: &[u8],
        source: &dyn Source,
        may_continue: &mut dyn FnMut(usize) -> bool,
    ) -> bool {
        // Memory for a large document is not allocated yet, so the caller cannot measure it.
        let mut promised = 0;
        self.by_prefix.indexes_of(key).all(|position| {
            let entry = &mut self.indexes[position];
            let before = entry.bytes();
            entry.mark_used();
            promised += entry.refresh(key, source, true);
            may_continue(entry.bytes().saturating_sub(before).max(promised))
        })
    }

    pub fn is_building(&self) -> bool {
        self.indexes.iter().any(Entry::is_building)
    }

    /// Continues the scan until about `deadline`. Returns whether it made progress.
    pub fn build(&mut self, source: &dyn Scan, deadline: Instant) -> bool {
        let mut is_held_back = self.indexes.iter().any(holds_back_scan);
        if is_held_back || !self.is_building() {
            return false;
        }

        let mut pass = self.pass.take().unwrap_or_else(|| self.start_pass());
        let visited_max = pass.visited + BUILD_KEYS_MAX;
        pass.cursor = source.scan_while(pass.cursor, &mut |key| {
            pass.visited += 1;
            for position in self.by_prefix.indexes_of(key) {
                let entry = &mut self.indexes[position];
                if entry.scanned_fields.is_some() {
                    entry.refresh(key, source, false);
                    is_held_back |= holds_back_scan(entry);
                }
            }
            !is_held_back && pass.visited < visited_max && Instant::now() < deadline
        });

        if pass.cursor == 0 {
            self.finish_pass();
        } else {
            self.pass = Some(pass);
        }
        true
    }

    fn start_pass(&mut self) -> Pass {
        for entry in self.indexes.iter_mut().filter(|entry| entry.is_building()) {
            entry.scanned_fields = Some(entry.schema.fields.len());
        }
        Pass::default()
    }

    fn finish_pass(&mut self) {
        for entry in &mut self.indexes {
            if let Some(fields) = entry.scanned_fields.take() {
                entry.complete_fields = fields;
                entry.mark_used();
            }
        }
    }

    /// Ends the pass if all of its indexes were dropped.
    pub(super) fn abandon_idle_pass(&mut self) {
        if self
            .indexes
            .iter()
            .all(|entry| entry.scanned_fields.is_none())
        {
            self.pass = None;
        }
    }

    /// The completed share of an index's scan, which is 1 only after its end.
    pub(crate) fn progress_of(&self, entry: &Entry, source: &dyn Scan) -> f64 {
        match &self.pass {
            _ if !entry.is_building() => 1.0,
            Some(pass) if entry.scanned_fields == Some(entry.schema.fields.len()) => {
                (pass.visited as f64 / source.key_count().max(1) as f64).min(0.99)
            }
            _ => 0.0,
        }
    }

    /// Indexes the keys that changed while their indexes were in use, until about `deadline`.
    /// Returns whether it made progress.
    pub fn catch_up(&mut self, source: &dyn Source, deadline: Instant) -> bool {
        let mut keys = 0;
        for entry in &mut self.indexes {
            while entry.catch_up_one(source) {
                keys += 1;
                if keys >= BUILD_KEYS_MAX || Instant::now() >= deadline {
                    return true;
                }
            }
        }
        keys > 0
    }

    /// The number of large documents in the backlogs, and the bytes that indexing them must read.
    pub fn large_backlog(&self) -> (usize, usize) {
        let queues = || self.indexes.iter().map(|entry| &entry.backlog.large);
        let documents = queues().map(|queue| queue.len()).sum();
        (documents, queues().map(|queue| queue.work).sum())
    }

    /// Lends an index that has a large document to update, for which the memory `fits`. The caller
    /// must pass the loan to [`Catalog::take_back`].
    pub fn lend(&mut self, fits: &mut dyn FnMut(usize) -> bool) -> Option<Loan> {
        self.indexes.iter_mut().find_map(|entry| entry.lend(fits))
    }

    /// Ends a loan. Returns it if its index was dropped meanwhile, because it can take long to
    /// free.
    pub fn take_back(&mut self, loan: Loan) -> Option<Loan> {
        match self.indexes.iter_mut().find(|entry| entry.id == loan.id) {
            Some(entry) => entry.take_back(loan),
            None => return Some(loan),
        }
        None
    }

    /// Does one step of any pending work, including a large document. This is for a caller that
    /// cannot wait for another thread. Returns whether it made progress.
    pub fn work_in_place(&mut self, source: &dyn Scan, deadline: Instant) -> bool {
        if self.catch_up(source, deadline) {
            return true;
        }
        let Some(mut loan) = self.lend(&mut |_| true) else {
            return self.build(source, deadline);
        };

        loan.run(source);
        self.take_back(loan);
        true
    }
}
