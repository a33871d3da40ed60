//! Cancels compactions before they use the disk space that is reserved so that clients can still
//! delete keys on a nearly full disk.
//!
//! RocksDB's bindings cannot cancel a single compaction. They cancel all background work, which
//! then stays off until the database is reopened. Reads, SST ingestion and checkpoints need no
//! background work, so they continue meanwhile.
//!
//! Invariant: a compaction writes at most about [`CHECK_BYTES`] of rows between two checks of the
//! free space.

use std::cell::Cell;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock, Weak};

use rocksdb::DB;

const CHECK_BYTES: usize = 256 * 1024;

/// The disk space that compactions must leave free.
#[derive(Clone)]
pub struct Reserve {
    /// Returns the number of free bytes on the disk. Compactions call it often, so it must be fast.
    pub free: Arc<dyn Fn() -> u64 + Send + Sync>,
    /// The number of bytes that RocksDB's automatic compactions must leave free.
    pub automatic: u64,
    /// The number of bytes that a manual compaction must leave free. It can be below `automatic`,
    /// because a manual compaction frees the space of deleted rows.
    pub requested: u64,
}

/// Enforces a [`Reserve`] on one open database.
#[derive(Default)]
pub(super) struct CompactionGuard {
    target: OnceLock<(Weak<DB>, Reserve)>,
    requested: AtomicUsize,
    cancelled: AtomicBool,
    cleaned_up: AtomicBool,
}

impl CompactionGuard {
    /// Starts enforcing `reserve` on `db`. The owner must wait for RocksDB's background work before
    /// dropping `db`. Otherwise a compaction could drop the last reference, and deadlock waiting
    /// for itself to finish.
    pub(crate) fn enforce(&self, db: &Arc<DB>, reserve: Reserve) {
        let _ = self.target.set((Arc::downgrade(db), reserve));
    }

    pub(crate) fn has_cancelled(&self) -> bool {
        self.cancelled.load(Relaxed)
    }

    /// Whether the disk has no space for an automatic compaction now.
    pub(crate) fn is_at_reserve(&self) -> bool {
        let reserve = self.target.get().map(|(_, reserve)| reserve);
        reserve.is_some_and(|reserve| (reserve.free)() < reserve.automatic + CHECK_BYTES as u64)
    }

    /// Runs the manual compaction `compact`, with [`Reserve::requested`] as the space to leave
    /// free.
    pub(crate) fn run_requested(&self, compact: impl FnOnce()) {
        self.requested.fetch_add(1, Relaxed);
        compact();
        self.requested.fetch_sub(1, Relaxed);
    }

    /// Counts the `bytes` of a row that a compaction is about to write, and checks the free disk
    /// space after every [`CHECK_BYTES`].
    pub(crate) fn before_row(&self, bytes: usize) {
        thread_local!(static UNCHECKED: Cell<usize> = const { Cell::new(0) });
        let unchecked = UNCHECKED.get() + bytes;
        if unchecked < CHECK_BYTES {
            UNCHECKED.set(unchecked);
        } else {
            UNCHECKED.set(0);
            self.check(unchecked as u64);
        }
    }

    /// Checks the free disk space if a compaction is running. This covers compactions that see only
    /// tombstones, which never call [`Self::before_row`]. Also deletes the output of cancelled
    /// compactions.
    pub(crate) fn poll(&self, db: &DB) {
        if db.property_int_value("rocksdb.num-running-compactions") != Ok(Some(0)) {
            self.check(0);
        } else if self.has_cancelled() && !self.cleaned_up.swap(true, Relaxed) {
            // Enabling deletions makes RocksDB search its directory for obsolete files.
            let searched = db
                .disable_file_deletions()
                .and_then(|()| db.enable_file_deletions());
            if let Err(error) = searched {
                tracing::warn!(%error, "cannot delete the output of a cancelled compaction");
            }
        }
    }

    fn check(&self, needed: u64) {
        let Some((db, reserve)) = self.target.get() else {
            return;
        };
        let reserved = match self.requested.load(Relaxed) {
            0 => reserve.automatic,
            _ => reserve.requested,
        };

        let free = (reserve.free)();
        if free < reserved + needed
            && !self.cancelled.swap(true, Relaxed)
            && let Some(db) = db.upgrade()
        {
            tracing::warn!(
                free,
                reserved,
                "compaction cancelled to leave room for deletes"
            );
            db.cancel_all_background_work(false);
        }
    }
}
