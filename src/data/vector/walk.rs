//! A best-first search of the graph, one level at a time.
//!
//! A walk borrows the store for only one hop, so the linker can unlock it in between. Any node that
//! a walk remembers may therefore have been freed or replaced.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use pontoon_common::prefetch::prefetch;

use crate::distance::Ruler;
use crate::ranking::Candidate;
use crate::store::{Node, Store};

/// The width of the search on upper levels. With a width of one, it often ends in a wrong cluster.
pub(crate) const DESCENT_EF: usize = 4;

/// How many words are prefetched of every neighbor, and of the one that is measured next.
const PREFETCH_WORDS: usize = 16;
const PREFETCH_NEXT_WORDS: usize = 512;

pub(crate) struct Walk<'a> {
    ruler: Ruler<'a>,
    level: usize,
    ef: usize,
    /// One bit for each node that existed when the walk started.
    visited: Vec<u64>,
    /// The nodes whose bits are set. Clearing only those is faster for a large graph.
    marked: Vec<u32>,
    /// The nodes that the next hop measures.
    discovered: Vec<u32>,
    frontier: BinaryHeap<Reverse<Candidate>>,
    nearest: BinaryHeap<Candidate>,
}

impl<'a> Walk<'a> {
    pub(crate) fn new(ruler: Ruler<'a>, entry: u32, id_limit: u32) -> Self {
        Self {
            ruler,
            level: 0,
            ef: 0,
            visited: vec![0; id_limit.div_ceil(u64::BITS) as usize],
            marked: Vec::new(),
            discovered: Vec::new(),
            frontier: BinaryHeap::new(),
            nearest: BinaryHeap::from([Candidate {
                distance: f32::INFINITY,
                id: entry,
            }]),
        }
    }

    /// Starts to search a level for its `ef` nearest nodes, from the results of the level above.
    pub(crate) fn enter(&mut self, level: usize, ef: usize) {
        self.level = level;
        self.ef = ef;
        for id in self.marked.drain(..) {
            self.visited[(id / u64::BITS) as usize] = 0;
        }
        self.frontier.clear();

        for start in self.nearest().iter().take(DESCENT_EF) {
            self.discover(start.id);
        }
        self.nearest.clear();
    }

    /// Advances by one node and returns how many distances that took, or `None` at the level's end.
    /// The walk passes through nodes that `accept` rejects, but leaves them out of its results.
    pub(crate) fn hop(&mut self, store: &Store, accept: impl Fn(u32) -> bool) -> Option<usize> {
        if self.discovered.is_empty() {
            let Reverse(next) = self.frontier.pop()?;
            if self.is_too_far(next) {
                return None;
            }
            if let Some(node) = store.nodes.get(next.id) {
                for &id in node.links.neighbors(self.level) {
                    self.discover(id);
                }
            }
        }

        let precision = self.ruler.precision();
        let prefetch_start = |node: &Node, len: usize| {
            let words = node.vector.words(precision);
            prefetch(&words[..words.len().min(len)]);
        };

        // Separate passes let the cache misses of all neighbors overlap.
        let ids = self.discovered.iter();
        ids.clone()
            .filter_map(|&id| store.nodes.slot(id))
            .for_each(prefetch);
        for node in ids.filter_map(|&id| store.nodes.get(id)) {
            prefetch_start(node, PREFETCH_WORDS);
        }

        let measured = self.discovered.len();
        while let Some(id) = self.discovered.pop() {
            let Some(node) = store.nodes.get(id) else {
                continue;
            };
            if let Some(next) = self.discovered.last().and_then(|&id| store.nodes.get(id)) {
                prefetch_start(next, PREFETCH_NEXT_WORDS);
            }

            let distance = self.ruler.measure(node);
            let candidate = Candidate { distance, id };
            if self.is_too_far(candidate) {
                continue;
            }

            node.links.prefetch(self.level);
            self.frontier.push(Reverse(candidate));
            if accept(id) {
                self.nearest.push(candidate);
                if self.nearest.len() > self.ef {
                    self.nearest.pop();
                }
            }
        }
        Some(measured)
    }

    /// The results on the current level, nearest first.
    pub(crate) fn nearest(&self) -> Vec<Candidate> {
        self.nearest.clone().into_sorted_vec()
    }

    fn discover(&mut self, id: u32) {
        let bit = 1 << (id % u64::BITS);
        if let Some(word) = self.visited.get_mut((id / u64::BITS) as usize)
            && *word & bit == 0
        {
            *word |= bit;
            self.marked.push(id);
            self.discovered.push(id);
        }
    }

    fn is_too_far(&self, candidate: Candidate) -> bool {
        self.nearest.len() >= self.ef && self.nearest.peek().is_some_and(|last| candidate > *last)
    }
}
