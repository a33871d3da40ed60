//! The in-memory index of the log: each entry's term and location, and the bodies of recent
//! entries.
//!
//! The entries have consecutive indexes. `LogIndex::recent` caches the newest entries with their
//! bodies, including every entry that is not on disk yet. `LogIndex::extents` holds the disk
//! locations of all older entries.

use super::extents::{Extent, Extents};
use super::read::Collector;
use super::state::State;
use super::{Entry, Id};
use std::collections::VecDeque;
use std::ops::Range;

/// The location of an entry's record on disk.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Slot {
    pub segment: u32,
    pub offset: u32,
    /// The length of the body, in bytes.
    pub len: u32,
}

struct CachedEntry {
    /// A unique sequence number, which distinguishes this entry from one that reuses its index
    /// after a truncation.
    ticket: u64,
    entry: Entry,
    /// The entry's location on disk, or `None` until the entry has been written and synced.
    slot: Option<Slot>,
}

impl CachedEntry {
    /// The approximate memory used by the entry, in bytes.
    fn cost(&self) -> usize {
        self.entry.body.len() + ENTRY_COST
    }
}

/// The approximate memory used by an entry besides its body, in bytes.
pub(super) const ENTRY_COST: usize = 80;

/// Consecutive entries that have the same Raft term, starting at index `first`.
struct TermRun {
    first: u64,
    term: u64,
}

/// The consecutive entries selected for a read: first those that must be read from disk, then those
/// that are cached in memory.
pub(super) struct Selection {
    pub on_disk: Vec<(Extent, Range<u64>)>,
    pub in_memory: Vec<Entry>,
}

/// The in-memory index of all entries, together with the vote and the commit and purge positions.
#[derive(Default)]
pub(super) struct LogIndex {
    first: u64,
    len: u64,
    extents: Extents,
    recent: VecDeque<CachedEntry>,
    recent_cost: usize,
    runs: VecDeque<TermRun>,
    next_ticket: u64,
    /// Holds the last synced vote, and the last submitted commit and purge positions. `state.last`
    /// is unused: see [`LogIndex::last`].
    pub state: State,
}

impl LogIndex {
    /// Index of the first entry, if there is one.
    pub(crate) fn first(&self) -> Option<u64> {
        (self.len > 0).then_some(self.first)
    }

    /// The index after the last entry, or after the last purged entry if the log is empty.
    fn end(&self) -> u64 {
        match self.len {
            0 => self.state.purged.map_or(0, |p| p.index + 1),
            n => self.first + n,
        }
    }

    /// The id of the last entry, or of the last purged entry if the log is empty.
    pub(crate) fn last(&self) -> Option<Id> {
        match self.runs.back() {
            None => self.state.purged,
            Some(run) => Some(Id {
                term: run.term,
                index: self.end() - 1,
            }),
        }
    }

    /// The index that the next entry must have. A new log accepts any index, and returns `None`.
    pub(crate) fn next(&self) -> Option<u64> {
        if self.len == 0 && self.state.purged.is_none() {
            None
        } else {
            Some(self.end())
        }
    }

    /// The index of the first entry in `recent`.
    fn recent_first(&self) -> u64 {
        self.first + self.len - self.recent.len() as u64
    }

    fn push_id(&mut self, id: Id) {
        if self.len == 0 {
            self.first = id.index;
        }
        self.len += 1;
        if self.runs.back().is_none_or(|r| r.term != id.term) {
            self.runs.push_back(TermRun {
                first: id.index,
                term: id.term,
            });
        }
    }

    /// Adds an entry that is already on disk. Only recovery calls this, while `recent` is empty.
    pub(crate) fn push_stored(&mut self, id: Id, slot: Slot) {
        debug_assert!(self.recent.is_empty());
        self.push_id(id);
        self.extents.push(id.index, slot);
    }

    /// Adds an entry that is not written yet. Returns its ticket, a sequence number that identifies
    /// the entry even if a truncation lets another entry reuse its index.
    pub(crate) fn push(&mut self, entry: &Entry) -> u64 {
        self.push_id(entry.id);
        self.next_ticket += 1;
        let recent = CachedEntry {
            ticket: self.next_ticket,
            entry: entry.clone(),
            slot: None,
        };
        self.recent_cost += recent.cost();
        self.recent.push_back(recent);
        self.next_ticket
    }

    /// Records the disk location of the entry at `index`. `ticket` is the sequence number that
    /// [`LogIndex::push`] returned for it. Does nothing if the entry has been truncated or purged.
    pub(crate) fn set_slot(&mut self, index: u64, ticket: u64, slot: Slot) {
        if let Some(position) = index.checked_sub(self.recent_first())
            && let Some(recent) = self.recent.get_mut(position as usize)
            && recent.ticket == ticket
        {
            recent.slot = Some(slot);
        }
    }

    /// Evicts the oldest cached bodies until they use at most `max` bytes. Unwritten entries stay.
    pub(crate) fn evict(&mut self, max: usize) {
        while self.recent_cost > max
            && let Some(slot) = self.recent[0].slot
        {
            self.extents.push(self.recent_first(), slot);
            self.pop_recent_front();
        }

        if self.recent.capacity() / 4 > self.recent.len() {
            self.recent.shrink_to(2 * self.recent.len());
        }
    }

    fn pop_recent_front(&mut self) {
        if let Some(r) = self.recent.pop_front() {
            self.recent_cost -= r.cost();
        }
    }

    /// Removes entries from `from` on.
    pub(crate) fn truncate(&mut self, from: u64) {
        let keep = from.saturating_sub(self.first).min(self.len);
        let keep_recent = self.recent.len().saturating_sub((self.len - keep) as usize);
        for recent in self.recent.drain(keep_recent..) {
            self.recent_cost -= recent.cost();
        }
        self.len = keep;
        self.extents.retain(self.first..self.recent_first());

        while self
            .runs
            .back()
            .is_some_and(|r| r.first >= from || keep == 0)
        {
            self.runs.pop_back();
        }
    }

    /// Removes the entries up to and including `id`, which may be beyond the last entry. Does
    /// nothing if the log is already purged that far.
    pub(crate) fn purge(&mut self, id: Id) {
        if self.state.purged.is_some_and(|p| p.index >= id.index) {
            return;
        }
        self.state.purged = Some(id);

        let count = id
            .index
            .saturating_add(1)
            .saturating_sub(self.first)
            .min(self.len);
        self.first += count;
        self.len -= count;
        while self.recent.len() as u64 > self.len {
            self.pop_recent_front();
        }
        self.extents.retain(self.first..self.recent_first());

        if self.len == 0 {
            self.runs.clear();
        }
        while self.runs.get(1).is_some_and(|r| r.first <= self.first) {
            self.runs.pop_front();
        }
    }

    /// Locates the existing entries of `range` for a read of at most `max` bytes. The first entry
    /// is selected whatever its size.
    pub(crate) fn select(&self, range: Range<u64>, max: usize) -> Selection {
        let start = range.start.max(self.first);
        let end = range.end.min(self.first + self.len);
        let recent_first = self.recent_first();
        let on_disk = self.extents.select(start..end.min(recent_first), max);

        let mut collector = Collector::new(max);
        let next = on_disk.last().map_or(start, |(_, indexes)| indexes.end);
        if (recent_first..end).contains(&next) {
            let positions = (next - recent_first) as usize..(end - recent_first) as usize;
            collector.extend(self.recent.range(positions).map(|r| r.entry.clone()));
        }
        Selection {
            on_disk,
            in_memory: collector.entries,
        }
    }

    /// The approximate size of the entries after `index`, in bytes.
    pub(crate) fn bytes_after(&self, index: u64) -> u64 {
        let start = index.saturating_add(1).max(self.first);
        let Some(position) = start.checked_sub(self.recent_first()) else {
            return self.extents.body_bytes_from(start) + self.recent_cost as u64;
        };
        let later = self.recent.iter().skip(position as usize);
        later.map(|recent| recent.cost() as u64).sum()
    }

    /// The id of the last entry of each term in `range`, ascending.
    pub(crate) fn last_of_terms(&self, range: Range<u64>) -> Vec<Id> {
        let end = (self.first + self.len).min(range.end);
        let start = range.start.max(self.first);
        let mut out = Vec::new();

        for (i, run) in self.runs.iter().enumerate() {
            let run_end = self.runs.get(i + 1).map_or(end, |next| next.first.min(end));
            if run_end > start.max(run.first) {
                out.push(Id {
                    term: run.term,
                    index: run_end - 1,
                });
            }
        }
        out
    }

    /// The approximate memory used by the cached entries, in bytes.
    pub(crate) fn recent_cost(&self) -> usize {
        self.recent_cost
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(term: u64, index: u64) -> Entry {
        Entry {
            id: Id { term, index },
            kind: 1,
            body: vec![1; 20].into(),
        }
    }

    fn index_with_terms(terms: &[u64]) -> LogIndex {
        let mut index = LogIndex::default();
        for (i, t) in terms.iter().enumerate() {
            let ticket = index.push(&entry(*t, i as u64));
            index.set_slot(
                i as u64,
                ticket,
                Slot {
                    segment: 1,
                    offset: i as u32,
                    len: 20,
                },
            );
        }
        index
    }

    fn ids(index: &LogIndex, range: Range<u64>) -> Vec<(u64, u64)> {
        let entries = index.select(range, usize::MAX).in_memory;
        entries.iter().map(|e| (e.id.term, e.id.index)).collect()
    }

    #[test]
    fn terms_follow_truncation_and_purge() {
        let mut index = index_with_terms(&[0, 1, 1, 2, 2, 3]);
        let last = |index: &LogIndex, r| {
            index
                .last_of_terms(r)
                .iter()
                .map(|i| (i.term, i.index))
                .collect::<Vec<_>>()
        };
        assert_eq!(last(&index, 0..6), [(0, 0), (1, 2), (2, 4), (3, 5)]);
        assert_eq!(last(&index, 2..5), [(1, 2), (2, 4)]);

        index.truncate(4);
        assert_eq!(index.last(), Some(Id { term: 2, index: 3 }));

        index.purge(Id { term: 1, index: 1 });
        assert_eq!(ids(&index, 0..9), [(1, 2), (2, 3)]);
        assert_eq!(last(&index, 0..9), [(1, 2), (2, 3)]);

        index.truncate(0);
        assert_eq!(index.last(), Some(Id { term: 1, index: 1 }));
        assert_eq!(index.next(), Some(2));

        index.purge(Id { term: 5, index: 9 });
        assert_eq!(
            (index.last(), index.next()),
            (Some(Id { term: 5, index: 9 }), Some(10))
        );
    }

    #[test]
    fn purging_releases_memory() {
        let mut index = index_with_terms(&[1; 1000]);
        index.purge(Id {
            term: 1,
            index: 989,
        });
        assert_eq!(ids(&index, 0..2000).len(), 10);
        index.evict(usize::MAX);
        assert!(index.recent.capacity() < 100, "{}", index.recent.capacity());
    }

    #[test]
    fn only_written_entries_are_evicted() {
        let mut index = index_with_terms(&[1, 1, 1]);
        index.push(&entry(1, 3));
        index.evict(0);
        assert_eq!(index.select(0..9, usize::MAX).on_disk[0].1, 0..3);
        assert_eq!(index.recent_cost(), 20 + ENTRY_COST);
    }

    #[test]
    fn the_slot_of_a_truncated_entry_is_ignored() {
        let mut index = index_with_terms(&[1]);
        let old = index.push(&entry(1, 1));
        index.truncate(1);
        index.push(&entry(2, 1));

        index.set_slot(
            1,
            old,
            Slot {
                segment: 9,
                offset: 9,
                len: 20,
            },
        );

        index.evict(0);
        assert_eq!(index.select(1..2, 1).in_memory, [entry(2, 1)]);
    }

    #[test]
    fn a_selection_respects_the_size_limit_after_the_first_entry() {
        let index = index_with_terms(&[1; 10]);
        assert_eq!(index.select(0..10, 0).in_memory.len(), 1);
        assert_eq!(index.select(0..10, 59).in_memory.len(), 2);
        assert_eq!(index.select(4..10, 60).in_memory.len(), 3);
        assert_eq!(index.select(10..12, 60).in_memory.len(), 0);
    }
}
