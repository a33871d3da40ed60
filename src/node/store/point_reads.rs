//! Reads of single rows and short ranges, with which a tiered service fetches its cold values.
//!
//! The store is otherwise tuned for scans.
//!
//! Invariant: the tuning changes only how fast rows are found. Files that were written with or
//! without it can be read in either mode.

use std::path::Path;
use std::time::Duration;

use crate::backend::OnRow;
use crate::writer::Request;
use crate::{Error, Store};

/// How to tune a store for point reads.
#[derive(Debug, Clone, Copy)]
pub struct Tuning {
    /// The node's memory in bytes, from which the sizes of the cache and of files follow.
    pub memory_bytes: u64,
    /// Returns the prefix by which a row is looked up. Its results are stored in the files'
    /// filters, so they must never change.
    pub prefix: fn(&[u8]) -> &[u8],
}

/// Returns the lowest key above all that start with `prefix`, or `None` if there is none.
pub(crate) fn end_of_prefix(prefix: &[u8]) -> Option<Vec<u8>> {
    let last = prefix.iter().rposition(|byte| *byte != u8::MAX)?;
    Some([&prefix[..last], &[prefix[last] + 1]].concat())
}

impl Store {
    /// Tunes the store for point reads for as long as it is open, which reopens its directory.
    /// Blocks. Returns false if the directory is in use, in which case the call must be repeated.
    ///
    /// # Errors
    /// Fails if the store has stopped, or cannot be opened again.
    pub fn tune(&self, tuning: Tuning) -> Result<bool, Error> {
        let shared = &self.shared;
        let _ = shared.point_reads.set(tuning);
        if !shared.db()?.is_tuned_for_point_reads() {
            shared.reopen()?;
        }
        Ok(shared.db()?.is_tuned_for_point_reads())
    }

    /// Shrinks the cache to `bytes`, or lets it grow back up to the size that [`Store::tune`] gave
    /// it.
    pub fn limit_cache(&self, bytes: u64) {
        if let Ok(db) = self.shared.db() {
            db.limit_cache(bytes as usize);
        }
    }

    /// Visits, in order, the rows on disk that start with a prefix from `first` to `last`. If the
    /// two are equal, they must be a [`Tuning::prefix`].
    ///
    /// # Errors
    /// Fails if the store has stopped, or if its files are corrupt or unreadable.
    pub fn scan_prefixes(
        &self,
        first: &[u8],
        last: &[u8],
        on_row: &mut OnRow<'_>,
    ) -> Result<(), Error> {
        self.shared.db()?.scan_prefixes(first, last, on_row)
    }

    /// Returns split keys that divide the rows on disk that start with `prefix` into parts of
    /// similar size. A split key may fall between any two rows, so the caller must move any that
    /// separates rows that have to be loaded together.
    ///
    /// # Errors
    /// Fails if the store has stopped.
    pub fn cuts_of_prefix(&self, prefix: &[u8]) -> Result<Vec<Vec<u8>>, Error> {
        self.shared.db()?.cuts_of_prefix(prefix)
    }

    /// The log index up to which changes are on disk.
    pub fn durable_index(&self) -> u64 {
        self.shared
            .durable
            .borrow()
            .as_ref()
            .map_or(0, |at| at.index)
    }

    /// Starts [`Store::flush`] without waiting for it.
    pub fn request_flush(&self) {
        self.shared.request(Request::Flush(Box::new(drop)));
    }

    /// The duration of the next disk operation, if the store runs in the simulation.
    pub fn simulated_latency(&self) -> Option<Duration> {
        self.shared.latency.as_ref().map(|latency| latency())
    }

    /// The store's root directory.
    pub fn root(&self) -> &Path {
        &self.shared.root
    }
}
