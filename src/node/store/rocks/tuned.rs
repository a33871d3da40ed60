//! The operations that only the database of a tiered service has.
//!
//! The released [`Directory`] trait can get no further method, so such a database is found by its
//! address instead.
//!
//! Invariant: the list keeps no database open.

use std::sync::{Arc, Weak};

use parking_lot::Mutex;

use super::Db;
use crate::backend::Directory;
use crate::limits;

static OPEN: Mutex<Vec<Weak<Db>>> = Mutex::new(Vec::new());

pub(super) fn register(db: Db) -> Arc<dyn Directory> {
    let db = Arc::new(db);
    let mut open = OPEN.lock();
    open.retain(|other| other.strong_count() > 0);
    open.push(Arc::downgrade(&db));
    db
}

/// Returns the database behind `directory`, if it is a RocksDB that was opened for point reads.
pub(crate) fn find(directory: &dyn Directory) -> Option<Arc<Db>> {
    let is_same = |db: &&Weak<Db>| std::ptr::addr_eq(db.as_ptr(), directory);
    OPEN.lock().iter().find(is_same)?.upgrade()
}

impl Db {
    /// The bytes that the running compactions have written, or `None` if none is running.
    pub(crate) fn compaction_progress(&self) -> Option<u64> {
        if self.int_property("rocksdb.num-running-compactions") == 0 {
            return None;
        }

        let files = std::fs::read_dir(&self.dir).into_iter().flatten().flatten();
        let tables = files.filter(|file| file.path().extension().is_some_and(|e| e == "sst"));
        let bytes: u64 = tables
            .filter_map(|file| Some(file.metadata().ok()?.len()))
            .sum();
        Some(bytes.saturating_sub(self.int_property("rocksdb.total-sst-files-size")))
    }

    /// The size of the run that the last compaction of all data has written, in bytes.
    pub(crate) fn oldest_run_bytes(&self) -> u64 {
        let files = self.db.live_files().unwrap_or_default();
        let last_level = files.iter().map(|file| file.level).max();
        let oldest = files.iter().filter(|file| Some(file.level) == last_level);
        oldest.map(|file| file.size as u64).sum()
    }

    /// See [`crate::point_reads::limit_cache`].
    pub(crate) fn limit_cache(&self, bytes: usize) {
        let capacity = bytes.clamp(limits::STORE_CACHE_BYTES, self.context.cache_bytes);
        self.context.cache.clone().set_capacity(capacity);
    }
}
