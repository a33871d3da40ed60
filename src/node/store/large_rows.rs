//! Bounds the memory that RocksDB needs for large rows.
//!
//! Each element of a collection is stored as one row, however large it is. A compaction or a load
//! holds one block of every sorted run in memory at once, so twelve runs that each have a 20 MiB
//! row would exceed the memory of a small node.
//!
//! Invariant: the sizes of the largest row of each uncompacted run add up to at most twice
//! `memory::pending_bytes_max`, plus one row. A larger sum triggers a full compaction, provided
//! that the disk has room for it.

use pontoon_common::memory::{self, StoreReservation};

use super::backend::Directory;
use super::{RowOp, WriteBatch};

/// The number of copies of a row in memory while RocksDB writes it: the input, the uncompressed
/// block and the compressed block.
const WRITE_COPIES: usize = 3;

/// The minimum size in bytes of a large row. No memory is reserved for writing smaller rows.
const LARGE_ROW: usize = memory::STEP;

/// Reserves memory for the large rows that are queued for writing, so that client requests cannot
/// take the memory that RocksDB is about to need.
#[derive(Debug, Default)]
pub(super) struct QueuedLargeRows {
    largest_row: usize,
    reservation: StoreReservation,
}

impl QueuedLargeRows {
    pub(super) fn add(&mut self, rows: &WriteBatch) {
        if rows.len() < LARGE_ROW {
            return;
        }
        let sizes = rows.iter().map(|op| match op {
            RowOp::Put { key, value } => key.len() + value.len(),
            RowOp::Delete { key } => key.len(),
            RowOp::DeleteRange { .. } => 0,
        });
        let large = sizes.filter(|size| *size >= LARGE_ROW);
        self.largest_row = large.fold(self.largest_row, usize::max);
        self.reservation.resize(WRITE_COPIES * self.largest_row);
    }
}

/// Tracks the size of the large rows that were written since the last compaction.
#[derive(Default)]
pub(super) struct LargeRows {
    /// The sum of the sizes of the largest row in each sorted run, in bytes.
    bytes: usize,
    /// The number of uncompacted runs after the last write.
    runs: u64,
}

impl LargeRows {
    /// Records a newly written sorted run. If the largest rows of all runs now total more than
    /// twice `memory::pending_bytes_max`, and `can_compact` allows it, compacts all runs into one.
    pub(super) fn record_run(
        &mut self,
        db: &dyn Directory,
        mut written: QueuedLargeRows,
        can_compact: impl FnOnce() -> bool,
    ) {
        let largest_row = written.largest_row;
        if memory::quarter_of_plan().is_none() || largest_row == 0 && self.bytes == 0 {
            return;
        }

        let runs = db.runs();
        if runs < self.runs {
            self.bytes = 0;
        }
        self.bytes += largest_row;
        self.runs = runs;

        if self.bytes > 2 * memory::pending_bytes_max() && can_compact() {
            written
                .reservation
                .resize(self.bytes + WRITE_COPIES * largest_row);
            let _ = memory::purge();
            db.merge_all();
            *self = LargeRows::default();
        }
    }
}
