//! A best-first search of the graph, one level at a time.
//!
//! A walk borrows the store for only one hop, so the linker can unlock it in between. Any node that
//! a walk remembers may therefore have been freed or replaced.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use pontoon_common::prefetch::prefetch;

use crate::quantized::Estimator;
use crate::ranking::Candidate;
use crate::rows::Location;
use crate::store::{Node, Store};

/// The width of the search on upper levels. With a width of one, it often ends in a wrong cluster.
pub(crate) const DESCENT_EF: usize = 4;

/// How many words are prefetched of every neighbor, and of one that is measured soon.
const PREFETCH_WORDS: usize = 16;
const PREFETCH_NEXT_WORDS: usize = 512;
/// How many 8-bit copies are on their way to the cache while one is measured.
const COPIES_AHEAD: usize = 3;
/// The number of nodes for which a walk has room from the start.
const INITIAL_CAPACITY: usize = 256;

pub(crate) struct Walk {
    level: usize,
    ef: usize,
    /// One bit for each node that existed when the walk started.
    visited: Vec<u64>,
    /// The nodes whose bits are set. Clearing only those is faster for a large graph.
    marked: Vec<u32>,
    /// The number of marked nodes that have been measured. The next hop measures the others.
    measured: usize,
    /// The rows of the nodes of one hop, and then their distances.
    located: Vec<(Location, u32)>,
    distances: Vec<Candidate>,
    frontier: BinaryHeap<Reverse<Candidate>>,
    nearest: BinaryHeap<Candidate>,
}

impl Walk {
    pub(crate) fn new(entry: u32, id_limit: u32) -> Self {
        let mut nearest = BinaryHeap::with_capacity(INITIAL_CAPACITY);
        nearest.push(Candidate::new(f32::INFINITY, entry));
        Self {
            level: 0,
            ef: 0,
            visited: vec![0; id_limit.div_ceil(u64::BITS) as usize],
            marked: Vec::with_capacity(4 * INITIAL_CAPACITY),
            measured: 0,
            located: Vec::with_capacity(INITIAL_CAPACITY),
            distances: Vec::with_capacity(INITIAL_CAPACITY),
            frontier: BinaryHeap::with_capacity(INITIAL_CAPACITY),
            nearest,
        }
    }

    pub(crate) fn level(&self) -> usize {
        self.level
    }

    pub(crate) fn bytes(&self) -> usize {
        let candidates =
            self.distances.capacity() + self.frontier.capacity() + self.nearest.capacity();
        size_of_val(&self.visited[..])
            + self.marked.capacity() * size_of::<u32>()
            + self.located.capacity() * size_of::<(Location, u32)>()
            + candidates * size_of::<Candidate>()
    }

    /// Starts to search a level for its `ef` nearest nodes, from the results of the level above.
    pub(crate) fn enter(&mut self, level: usize, ef: usize) {
        self.level = level;
        self.ef = ef;
        for id in self.marked.drain(..) {
            self.visited[(id / u64::BITS) as usize] = 0;
        }
        self.measured = 0;
        self.frontier.clear();

        for start in self.nearest().iter().take(DESCENT_EF) {
            self.discover(&[start.id()]);
        }
        self.nearest.clear();
    }

    /// Advances by one node and returns how many distances that took, or `None` at the level's end.
    /// The walk passes through nodes that `accept` rejects, but leaves them out of its results.
    pub(crate) fn hop(
        &mut self,
        store: &Store,
        measure: impl Fn(&Node) -> f32,
        accept: impl Fn(u32) -> bool,
    ) -> Option<usize> {
        self.expand(store)?;

        // Separate passes let the cache misses of all neighbors overlap.
        let ids = &self.marked[self.measured..];
        let nodes = || {
            ids.iter()
                .filter_map(|&id| Some((store.nodes.get(id)?, id)))
        };
        ids.iter().for_each(|&id| store.nodes.prefetch(id));
        for (node, _) in nodes() {
            prefetch_start(node.vector.elements(), PREFETCH_WORDS);
        }

        let mut nodes = nodes().peekable();
        while let Some((node, id)) = nodes.next() {
            if let Some((next, _)) = nodes.peek() {
                prefetch_start(next.vector.elements(), PREFETCH_NEXT_WORDS);
            }
            self.distances.push(Candidate::new(measure(node), id));
        }
        Some(self.keep_nearest(store, accept))
    }

    /// Like [`Self::hop`], but reads the 8-bit copies instead of the vectors.
    pub(crate) fn hop_by_estimates(
        &mut self,
        store: &Store,
        estimator: &Estimator,
        accept: impl Fn(u32) -> bool,
    ) -> Option<usize> {
        self.expand(store)?;

        let ids = &self.marked[self.measured..];
        let copy = |location| &store.rows.at(location)[..store.copy_words];
        ids.iter().for_each(|&id| store.rows.prefetch_location(id));
        self.located.clear();
        for &id in ids {
            if let Some(location) = store.rows.locate(id) {
                prefetch(&copy(location)[0]);
                self.located.push((location, id));
            }
        }

        let fetch = |&(location, _): &_| prefetch_start(copy(location), PREFETCH_NEXT_WORDS);
        let mut ahead = self.located.iter();
        ahead.by_ref().take(COPIES_AHEAD).for_each(fetch);
        for &(location, id) in &self.located {
            if let Some(next) = ahead.next() {
                fetch(next);
            }
            let estimate = estimator.estimate(copy(location));
            self.distances.push(Candidate::new(estimate, id));
        }
        Some(self.keep_nearest(store, accept))
    }

    /// The results on the current level, nearest first.
    pub(crate) fn nearest(&self) -> Vec<Candidate> {
        let mut nearest = self.nearest.as_slice().to_vec();
        nearest.sort_unstable();
        nearest
    }

    /// Marks the nodes to measure next. Returns `None` at the level's end.
    fn expand(&mut self, store: &Store) -> Option<()> {
        if self.measured == self.marked.len() {
            let Reverse(next) = self.frontier.pop()?;
            if self.is_too_far(next) {
                return None;
            }
            self.discover(store.slots(next.id(), self.level).unwrap_or_default());

            if let Some(Reverse(likely)) = self.frontier.peek() {
                self.prefetch_links(store, likely.id());
            }
        }
        Some(())
    }

    /// Marks those of `ids` that are new. Vacant slots are beyond the end of `visited`.
    fn discover(&mut self, ids: &[u32]) {
        let mut len = self.marked.len();
        self.marked.extend_from_slice(ids);

        // Whether a node is new is unpredictable, so the loop does not branch on that.
        for &id in ids {
            if let Some(word) = self.visited.get_mut((id / u64::BITS) as usize) {
                let bit = 1 << (id % u64::BITS);
                self.marked[len] = id;
                len += usize::from(*word & bit == 0);
                *word |= bit;
            }
        }
        self.marked.truncate(len);
    }

    /// Ends a hop, and returns the number of its nodes.
    fn keep_nearest(&mut self, store: &Store, accept: impl Fn(u32) -> bool) -> usize {
        while let Some(candidate) = self.distances.pop() {
            if self.is_too_far(candidate) {
                continue;
            }

            self.frontier.push(Reverse(candidate));
            if self.frontier.peek() == Some(&Reverse(candidate)) {
                self.prefetch_links(store, candidate.id());
            }
            if !accept(candidate.id()) {
                continue;
            }

            if self.nearest.len() < self.ef {
                self.nearest.push(candidate);
            } else if let Some(mut farthest) = self.nearest.peek_mut() {
                *farthest = candidate;
            }
        }

        let count = self.marked.len() - self.measured;
        self.measured = self.marked.len();
        count
    }

    fn prefetch_links(&self, store: &Store, id: u32) {
        prefetch(store.slots(id, self.level).unwrap_or_default());
    }

    fn is_too_far(&self, candidate: Candidate) -> bool {
        self.nearest.len() >= self.ef && self.nearest.peek().is_some_and(|last| candidate > *last)
    }
}

fn prefetch_start<T>(words: &[T], len: usize) {
    prefetch(&words[..words.len().min(len)]);
}
