//! KNN and range queries, and the choice between the graph and an exact scan.
//!
//! A query falls back to the scan when the graph yields too few nodes or has cost as much as the
//! scan would. A KNN query therefore always returns `k` documents if that many match.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::RwLockReadGuard;

use crate::limits::{
    DEADLINE_CHECK_INTERVAL, EXACT_RANGE_ELEMENTS_MAX, EXACT_VECTORS_MAX, RANGE_EF_MIN,
};
use crate::ranking::{Candidate, Ranking};
use crate::store::{Node, Store};
use crate::walk::{DESCENT_EF, Walk};
use crate::{Neighbor, VectorIndex};

/// The documents that a query may return. It can include documents that have no vector.
pub trait Filter {
    fn count(&self) -> usize;
    fn contains(&self, document: u32) -> bool;
    fn documents(&self) -> Box<dyn Iterator<Item = u32> + '_>;
}

/// The arguments that KNN and range queries share.
#[derive(Clone, Copy)]
pub struct Query<'a> {
    /// The caller checks that this vector has the dimensions of the index.
    pub vector: &'a [f32],
    pub filter: Option<&'a dyn Filter>,
    pub deadline: Instant,
}

/// A query reached its deadline.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TimedOut;

/// One running query.
pub(crate) struct Search<'a> {
    index: &'a VectorIndex,
    store: RwLockReadGuard<'a, Store>,
    query: Query<'a>,
    target: Arc<[f32]>,
    /// The estimated number of vectors that pass the filter, which is the cost of an exact scan.
    matches: usize,
    /// The number of vectors and documents visited so far.
    cost: Cell<usize>,
}

impl<'a> Search<'a> {
    pub(crate) fn new(index: &'a VectorIndex, query: &Query<'a>) -> Self {
        let matches = query.filter.map_or(index.len(), |filter| {
            filter.count().saturating_mul(index.len()) / index.document_count.max(1)
        });
        Self {
            index,
            store: index.store.read(),
            query: *query,
            target: index.metric.prepare(query.vector),
            matches: matches.min(index.len()),
            cost: Cell::new(0),
        }
    }

    pub(crate) fn nearest(&self, k: usize, ef: usize) -> Result<Vec<Neighbor>, TimedOut> {
        if k == 0 {
            return Ok(Vec::new());
        }

        let mut ranking = Ranking::new(k, f32::INFINITY);
        let mut ef = ef.max(k);
        while let Some(candidates) = self.search_graph(ef)? {
            self.rank_candidates(&candidates, &mut ranking)?;
            if ranking.is_full() {
                return self.scan_outside_graph(ranking);
            }
            // Several of the nodes belonged to the same document.
            ef *= 2;
        }
        self.scan_all(ranking)
    }

    pub(crate) fn within(&self, radius: f32, epsilon: f32) -> Result<Vec<Neighbor>, TimedOut> {
        if self.matches * self.index.dimensions <= EXACT_RANGE_ELEMENTS_MAX {
            return self.scan_all(Ranking::new(usize::MAX, radius));
        }
        self.within_by_graph(radius, epsilon)
    }

    /// Widens the search until most of its results are outside the radius, because a search is
    /// reliable only for the nearest of its results.
    pub(crate) fn within_by_graph(
        &self,
        radius: f32,
        epsilon: f32,
    ) -> Result<Vec<Neighbor>, TimedOut> {
        let mut ranking = Ranking::new(usize::MAX, radius);
        let boundary = radius + radius.abs() * epsilon.max(0.0);

        let mut ef = RANGE_EF_MIN;
        while let Some(candidates) = self.search_graph(ef)? {
            if candidates[ef / 4].distance > boundary {
                self.rank_candidates(&candidates, &mut ranking)?;
                return self.scan_outside_graph(ranking);
            }
            ef *= 4;
        }
        self.scan_all(ranking)
    }

    fn is_graph_cheaper(&self, ef: usize) -> bool {
        let Some(graph) = self.index.graph else {
            return false;
        };
        if self.matches <= EXACT_VECTORS_MAX {
            return false;
        }

        // A walk measures about `m` nodes for each result, including those that the filter rejects.
        let walk_cost = ef.saturating_mul(graph.m * self.index.len()) / self.matches;
        walk_cost < self.matches.saturating_sub(self.store.unlinked.len())
    }

    /// Returns exactly `ef` matching nodes, nearest first, or `None` if the query should scan.
    fn search_graph(&self, ef: usize) -> Result<Option<Vec<Candidate>>, TimedOut> {
        let entry = self
            .store
            .linked
            .last()
            .filter(|_| self.is_graph_cheaper(ef));
        let Some(&(top_level, entry)) = entry else {
            return Ok(None);
        };

        let mut walk = Walk::new(&self.target, self.index.metric, entry, self.store.next_id);
        for level in (0..=usize::from(top_level)).rev() {
            walk.enter(
                level,
                if level == 0 {
                    ef
                } else {
                    DESCENT_EF.max(ef / 8)
                },
            );
            while let Some(cost) = walk.hop(&self.store, |node| level > 0 || self.accepts(node)) {
                self.charge(cost)?;
                if self.cost.get() > self.matches {
                    return Ok(None);
                }
            }
        }
        Ok(Some(walk.nearest()).filter(|candidates| candidates.len() == ef))
    }

    fn scan_all(&self, mut ranking: Ranking) -> Result<Vec<Neighbor>, TimedOut> {
        let selective = self
            .query
            .filter
            .filter(|_| self.matches < self.index.len());
        let Some(filter) = selective else {
            return self.scan(self.store.nodes.values(), ranking);
        };

        for document in filter.documents() {
            self.charge(1)?;
            for &id in self.index.documents.get(document).into_iter().flatten() {
                self.charge(1)?;
                ranking.offer(document, self.distance(self.store.node(id)));
            }
        }
        Ok(ranking.finish())
    }

    fn scan_outside_graph(&self, ranking: Ranking) -> Result<Vec<Neighbor>, TimedOut> {
        let ids = self.store.unlinked.iter().chain(&self.store.non_finite);
        self.scan(ids.map(|&id| self.store.node(id)), ranking)
    }

    fn scan<'n>(
        &self,
        nodes: impl Iterator<Item = &'n Node>,
        mut ranking: Ranking,
    ) -> Result<Vec<Neighbor>, TimedOut> {
        for node in nodes {
            self.charge(1)?;
            if self.accepts(node) {
                self.rank(node, self.distance(node), &mut ranking)?;
            }
        }
        Ok(ranking.finish())
    }

    fn rank_candidates(
        &self,
        candidates: &[Candidate],
        ranking: &mut Ranking,
    ) -> Result<(), TimedOut> {
        for candidate in candidates {
            self.rank(self.store.node(candidate.id), candidate.distance, ranking)?;
        }
        Ok(())
    }

    fn rank(&self, node: &Node, distance: f32, ranking: &mut Ranking) -> Result<(), TimedOut> {
        if !ranking.admits(distance) {
            return Ok(());
        }

        for document in node.documents() {
            self.charge(1)?;
            if self
                .query
                .filter
                .is_none_or(|filter| filter.contains(document))
            {
                ranking.offer(document, distance);
            }
        }
        Ok(())
    }

    fn accepts(&self, node: &Node) -> bool {
        self.query
            .filter
            .is_none_or(|filter| node.documents().any(|document| filter.contains(document)))
    }

    fn distance(&self, node: &Node) -> f32 {
        self.index.metric.distance(&self.target, &node.vector)
    }

    /// Counts work, and checks the deadline at intervals.
    fn charge(&self, cost: usize) -> Result<(), TimedOut> {
        let before = self.cost.replace(self.cost.get() + cost);
        let is_check_due = before % DEADLINE_CHECK_INTERVAL + cost >= DEADLINE_CHECK_INTERVAL;
        if is_check_due && Instant::now() >= self.query.deadline {
            return Err(TimedOut);
        }
        Ok(())
    }
}
