//! Reads all rows in parallel. A node does this at startup, before it replays its log.
//!
//! The key range is split into parts. Invariant: each row is passed to the caller's callback
//! exactly once, and the rows of one part are passed in ascending order by a single thread.

use std::fmt::Display;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use pontoon_common::background::{NICENESS, lower_priority};

use super::backend::{Directory, OnRow};
use super::rocks::FIRST_ROW;
use super::{Error, Store};

/// See [`Store::load`].
pub(crate) fn load<F, E: Display>(
    db: &dyn Directory,
    threads: usize,
    cuts: &[Vec<u8>],
    on_row: F,
) -> Result<u64, Error>
where
    F: Fn(usize, &[u8], &[u8]) -> Result<(), E> + Sync,
{
    assert!(
        cuts.windows(2).all(|pair| pair[0] < pair[1]),
        "the cuts of a load are ascending and differ"
    );

    let next_part = AtomicUsize::new(0);
    let stop = AtomicBool::new(false);
    let rows = AtomicU64::new(0);
    let work = || -> Result<(), Error> {
        loop {
            let part = next_part.fetch_add(1, Ordering::Relaxed);
            if part > cuts.len() {
                return Ok(());
            }
            let from = part.checked_sub(1).map_or(&FIRST_ROW[..], |cut| &cuts[cut]);
            let to = cuts.get(part).map(Vec::as_slice);
            let count = load_part(db, from, to, &stop, |key, value| on_row(part, key, value))
                .inspect_err(|_| stop.store(true, Ordering::Relaxed))?;
            rows.fetch_add(count, Ordering::Relaxed);
        }
    };

    std::thread::scope(|scope| {
        let work_at_low_priority = || {
            // A loading node may share its cores with a node that serves clients.
            lower_priority(NICENESS);
            work()
        };
        let workers: Vec<_> = (0..threads.max(1))
            .map(|_| scope.spawn(work_at_low_priority))
            .collect();

        let mut result = Ok(());
        for worker in workers {
            let worker_result = worker
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            result = result.and(worker_result);
        }
        result
    })?;
    Ok(rows.into_inner())
}

fn load_part<E: Display>(
    db: &dyn Directory,
    from: &[u8],
    to: Option<&[u8]>,
    stop: &AtomicBool,
    mut on_row: impl FnMut(&[u8], &[u8]) -> Result<(), E>,
) -> Result<u64, Error> {
    let mut count = 0;
    db.scan(from, to, &mut |key, value| {
        on_row(key, value).map_err(|error| error.to_string())?;
        count += 1;
        Ok(count % 1024 != 0 || !stop.load(Ordering::Relaxed))
    })?;
    Ok(count)
}

impl Store {
    /// Visits the rows on disk from `from` up to but excluding `to`, in ascending order. Blocks.
    ///
    /// # Errors
    /// Fails if the store has stopped, if its files are corrupt or unreadable, or if `on_row`
    /// fails.
    pub fn scan_range(
        &self,
        from: &[u8],
        to: Option<&[u8]>,
        on_row: &mut OnRow<'_>,
    ) -> Result<(), Error> {
        self.shared.db()?.scan(from, to, on_row)
    }
}
