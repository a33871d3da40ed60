//! Merges the sorted runs of a checkpoint into its rows.
//!
//! Invariant: of all SST entries for a key, the one with the highest sequence number gives the
//! key's value. The key is omitted if that entry is a tombstone or is covered by a newer range
//! tombstone.

use std::cmp::{Ordering, Reverse};
use std::collections::binary_heap::PeekMut;
use std::collections::{BTreeMap, BinaryHeap};
use std::{io, slice};

use super::Files;
use super::encoding::corrupt;
use super::manifest::TableFile;
use super::table::{DeletedRange, DeletedRanges, Entries, Table};

/// An iterator over the SST files of one sorted run, which opens them one at a time.
#[derive(Clone)]
struct Tables<'a> {
    files: &'a dyn Files,
    rest: slice::Iter<'a, TableFile>,
}

impl<'a> Tables<'a> {
    fn open_next(&mut self) -> io::Result<Option<Table<'a>>> {
        let file = self.rest.next();
        file.map(|file| Table::open(self.files, file)).transpose()
    }

    /// Returns a cursor at the first entry of the remaining files whose key is at least `from`.
    fn first_entry(&mut self, from: &[u8]) -> io::Result<Option<Box<Entries<'a>>>> {
        while let Some(table) = self.open_next()? {
            let mut entries = table.into_entries()?;
            if entries.advance(from)? {
                return Ok(Some(Box::new(entries)));
            }
        }
        Ok(None)
    }
}

/// A cursor in one run. The ordering puts the newest version of the lowest key on top of the heap.
struct Run<'a> {
    entry: Box<Entries<'a>>,
    tables: Tables<'a>,
}

impl Ord for Run<'_> {
    fn cmp(&self, other: &Self) -> Ordering {
        let by_key = other.entry.key().cmp(self.entry.key());
        by_key.then(self.entry.sequence.cmp(&other.entry.sequence))
    }
}

impl PartialOrd for Run<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Run<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Run<'_> {}

/// The range tombstones of all sorted runs, which are read incrementally as the cursor advances.
#[derive(Default)]
struct Deletions<'a> {
    runs: Vec<(Tables<'a>, Option<DeletedRanges<'a>>)>,
    /// A min-heap of the next range tombstone of each run, paired with the run's index in `runs`.
    upcoming: BinaryHeap<Reverse<(DeletedRange, usize)>>,
    /// The ends of the ranges that cover the current key, by sequence number.
    covering: BTreeMap<u64, Vec<u8>>,
}

impl<'a> Deletions<'a> {
    fn add_run(&mut self, tables: Tables<'a>) -> io::Result<()> {
        self.runs.push((tables, None));
        self.read_next(self.runs.len() - 1, &[])
    }

    fn read_next(&mut self, run: usize, previous: &[u8]) -> io::Result<()> {
        let (tables, ranges) = &mut self.runs[run];
        loop {
            if let Some(ranges) = ranges
                && let Some(range) = ranges.read()?
            {
                if &range.from[..] < previous {
                    return Err(corrupt("the deleted ranges are out of order"));
                }
                self.upcoming.push(Reverse((range, run)));
                return Ok(());
            }

            match tables.open_next()? {
                Some(table) => *ranges = Some(table.into_deleted_ranges()?),
                None => return Ok(()),
            }
        }
    }

    fn is_deleted(&mut self, key: &[u8], sequence: u64) -> io::Result<bool> {
        let has_started = |next: &Reverse<(DeletedRange, usize)>| &next.0.0.from[..] <= key;
        while self.upcoming.peek().is_some_and(has_started)
            && let Some(Reverse((range, run))) = self.upcoming.pop()
        {
            self.read_next(run, &range.from)?;
            if key < &range.to[..] {
                let end = self.covering.entry(range.sequence).or_default();
                *end = range.to.max(std::mem::take(end));
            }
        }

        self.covering.retain(|_, end| key < &end[..]);
        let newest = self.covering.keys().next_back();
        Ok(newest.is_some_and(|newest| *newest > sequence))
    }
}

/// A forward cursor over a range of rows.
pub struct Rows<'a> {
    runs: BinaryHeap<Run<'a>>,
    deletions: Deletions<'a>,
    to: Option<Vec<u8>>,
    /// The key whose entries are being skipped.
    skipped_key: Vec<u8>,
}

impl<'a> Rows<'a> {
    pub(super) fn open(
        files: &'a dyn Files,
        runs: &'a [Vec<TableFile>],
        from: &[u8],
        to: Option<&[u8]>,
    ) -> io::Result<Rows<'a>> {
        let mut rows = Rows {
            runs: BinaryHeap::new(),
            deletions: Deletions::default(),
            to: to.map(<[u8]>::to_vec),
            skipped_key: Vec::new(),
        };

        for run in runs {
            let run = &run[run.partition_point(|file| &file.to[..] <= from)..];
            let len = run.partition_point(|file| to.is_none_or(|to| &file.from[..] < to));
            let rest = run[..len].iter();
            let mut tables = Tables { files, rest };

            rows.deletions.add_run(tables.clone())?;
            if let Some(entry) = tables.first_entry(from)? {
                rows.runs.push(Run { entry, tables });
            }
        }

        rows.skip_deleted()?;
        Ok(rows)
    }

    /// The key and value of the current row; `None` after the last.
    pub fn row(&self) -> Option<(&[u8], &[u8])> {
        let entry = &self.runs.peek()?.entry;
        Some((entry.key(), entry.value()))
    }

    /// Moves to the next row.
    pub fn advance(&mut self) -> io::Result<()> {
        self.skip_key()?;
        self.skip_deleted()
    }

    fn skip_deleted(&mut self) -> io::Result<()> {
        while let Some(Run { entry, .. }) = self.runs.peek() {
            if self.to.as_deref().is_some_and(|to| entry.key() >= to) {
                self.runs.clear();
            } else if entry.is_put && !self.deletions.is_deleted(entry.key(), entry.sequence)? {
                break;
            } else {
                self.skip_key()?;
            }
        }
        Ok(())
    }

    /// Moves all runs past the current key.
    fn skip_key(&mut self) -> io::Result<()> {
        if let Some(run) = self.runs.peek() {
            run.entry.key().clone_into(&mut self.skipped_key);
        }

        loop {
            let Some(mut run) = self.runs.peek_mut() else {
                break;
            };
            match run.entry.key().cmp(&self.skipped_key) {
                Ordering::Greater => break,
                Ordering::Less => return Err(corrupt("the keys are out of order")),
                Ordering::Equal => {}
            }

            // A run without a current entry cannot be compared, so it must leave the heap.
            let advanced = run.entry.advance(&[]);
            if matches!(advanced, Ok(true)) {
                continue;
            }
            let mut tables = PeekMut::pop(run).tables;
            advanced?;
            if let Some(entry) = tables.first_entry(&[])? {
                self.runs.push(Run { entry, tables });
            }
        }
        Ok(())
    }
}
