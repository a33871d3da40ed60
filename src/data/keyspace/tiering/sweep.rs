//! Deletes the element rows of deleted values in the background.
//!
//! The row names of a cold value are unknown, and RocksDB would keep a range deletion in memory
//! until the next full compaction. So a tiered service deletes such a value by writing one row that
//! marks its generation as dead. The sweep later deletes the element rows, and then the mark.
//!
//! Invariant: a generation that a committed batch has marked is never used again, so the deletions
//! may be written with any later log entry.

use pontoon_common::fault_injection;
use pontoon_common::write_batch::WriteBatch;

use super::{ReadError, ValueStore};
use crate::rows;

/// The maximum number of generations in one step.
const GENERATIONS_MAX: usize = 4096;
/// A step ends after the generation with which its deletions exceed this many bytes.
const ROWS_LEN_MAX: usize = 1 << 20;

pub(crate) fn mark_dead(generations: impl IntoIterator<Item = u64>, rows: &mut WriteBatch) {
    for generation in generations {
        rows.put(&rows::dead_row(generation), &[]);
        if fault_injection::is("sweep-live-generation") {
            rows.put(&rows::dead_row(generation + 1), &[]);
        }
    }
}

/// Returns deletions for some dead generations from `first` on, and the generation at which to
/// continue. Returns `None` if there are no more. Blocks.
///
/// # Errors
/// Fails if the store cannot be read.
pub fn step(store: &dyn ValueStore, first: u64) -> Result<Option<(WriteBatch, u64)>, ReadError> {
    let mut dead = Vec::new();
    let [from, to] = [first, u64::MAX].map(rows::dead_row);
    store.scan(&from, &to, &mut |row, _| {
        dead.extend(row[1..].try_into().map(u64::from_be_bytes));
        dead.len() < GENERATIONS_MAX
    })?;

    let mut deletions = WriteBatch::new();
    let mut next = None;
    for generation in dead {
        let prefix = rows::element_row(generation, &[]);
        store.scan(&prefix, &prefix, &mut |row, _| {
            deletions.delete(row);
            true
        })?;
        deletions.delete(&rows::dead_row(generation));

        next = Some(generation + 1);
        if deletions.len() > ROWS_LEN_MAX {
            break;
        }
    }
    Ok(next.map(|next| (deletions, next)))
}
