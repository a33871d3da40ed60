//! Tracks which keys have changes that the store does not hold durably yet.
//!
//! Batches are numbered by *ticks*. A table of fixed size, indexed by the hash of a key's name,
//! holds the tick of the last change. A tick is *clean* once its batch, and so every earlier one,
//! is either durable or undone.
//!
//! Invariant: a key with such a change is always reported. Another key may be reported too, if it
//! shares a place in the table, which only delays its cooling.

use std::collections::VecDeque;

/// The number of places in the table, which takes 1 MiB. The store's backlog holds fewer values
/// that can be cooled.
const PLACES: usize = 1 << 18;
/// The maximum number of commits that wait to become durable. At the limit, every second one is
/// forgotten, so that its tick becomes clean with the next.
const COMMITS_MAX: usize = 4096;

/// The number of a batch on this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Tick(u64);

#[derive(Default)]
pub(crate) struct DirtyKeys {
    /// The low 32 bits of each place's last tick. It is allocated at the first change.
    places: Vec<u32>,
    /// The last tick that was sealed. The current batch has the next.
    sealed: u64,
    /// The last clean tick.
    clean: u64,
    /// Every key counts as dirty until this tick is clean.
    all_until: u64,
    /// The tick and log index of the committed batches that are not known to be durable.
    commits: VecDeque<(u64, u64)>,
}

impl DirtyKeys {
    #[inline]
    pub(super) fn insert(&mut self, hash: u64) {
        if self.places.is_empty() {
            self.places = vec![0; PLACES];
        }
        self.places[hash as usize % PLACES] = (self.sealed + 1) as u32;
    }

    /// Marks every key, because changes were not tracked so far.
    pub(crate) fn insert_all(&mut self) {
        self.all_until = self.sealed + 1;
    }

    pub(super) fn contains(&self, hash: u64) -> bool {
        let is_recent = |tick: &u32| {
            let after_clean = tick.wrapping_sub((self.clean + 1) as u32);
            u64::from(after_clean) <= self.sealed - self.clean
        };
        self.clean < self.all_until
            || self
                .places
                .get(hash as usize % PLACES)
                .is_some_and(is_recent)
    }

    /// Ends the current batch, and returns its tick.
    #[inline]
    pub(super) fn seal(&mut self) -> Tick {
        self.sealed += 1;
        Tick(self.sealed)
    }

    pub(super) fn record_commit(&mut self, tick: Tick, index: u64) {
        if self.commits.len() == COMMITS_MAX {
            self.commits = self.commits.iter().copied().skip(1).step_by(2).collect();
        }
        self.commits.push_back((tick.0, index));
    }

    /// Learns that the log entries up to `durable_index` are durable.
    pub(super) fn advance(&mut self, durable_index: u64) {
        let is_durable = |(_, index): &(u64, u64)| *index <= durable_index;
        let count = self.commits.partition_point(is_durable);
        if let Some((tick, _)) = self.commits.drain(..count).next_back() {
            self.clean = tick;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_dirty_until_its_batch_is_durable() {
        // The second start makes the low bits of the ticks wrap around.
        for start in [0, u64::from(u32::MAX) - 2] {
            let mut dirty = DirtyKeys {
                sealed: start,
                clean: start,
                ..DirtyKeys::default()
            };
            for key in 1..=5 {
                dirty.insert(key);
                let tick = dirty.seal();
                dirty.record_commit(tick, 10 * key);
            }
            dirty.insert(6);

            dirty.advance(39);
            let reported = [1, 2, 3, 4, 5, 6].map(|key| dirty.contains(key));
            assert_eq!(reported, [false, false, false, true, true, true]);
            dirty.advance(u64::MAX);
            assert_eq!((dirty.contains(5), dirty.contains(6)), (false, true));
        }
    }

    #[test]
    fn forgetting_commits_never_cleans_a_key_early() {
        let mut dirty = DirtyKeys::default();
        let batches = 5 * COMMITS_MAX as u64;
        for key in 1..=batches {
            dirty.insert(key);
            let tick = dirty.seal();
            dirty.record_commit(tick, key);
        }
        assert!(dirty.commits.len() <= COMMITS_MAX);

        for durable in (0..batches).step_by(97) {
            dirty.advance(durable);
            assert!(dirty.contains(durable + 1));
        }
        dirty.advance(batches);
        assert!(!dirty.contains(batches));
    }
}
