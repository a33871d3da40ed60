//! KNN and range queries, and the choice between the graph and an exact scan.
//!
//! A query falls back to the scan when the graph yields too few nodes or has cost as much as the
//! scan would. A KNN query therefore always returns `k` documents if that many match.
//!
//! Invariant: a query locks the graph for only one hop at a time, and scans without the lock, so
//! the linker keeps its pace beside queries.

use std::cell::Cell;

use pontoon_common::prefetch::prefetch;
use roaring::RoaringBitmap;

use crate::distance::Ruler;
use crate::limits::{
    COARSE_DIMENSIONS_MIN, COARSE_EF_MIN, COARSE_ERROR_MAX, EXACT_RANGE_ELEMENTS_MAX,
    EXACT_VECTORS_MAX, RANGE_EF_MIN, STOP_CHECK_ELEMENTS,
};
use crate::owners::Owned;
use crate::ranking::{Candidate, Ranking};
use crate::vector::Precision;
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
    /// Asked at intervals. The query fails once it returns true.
    pub must_stop: &'a dyn Fn() -> bool,
}

/// A query ended early because of [`Query::must_stop`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stopped;

/// One running query.
pub(crate) struct Search<'a> {
    index: &'a VectorIndex,
    /// The vectors that the graph did not lead to when the query started.
    outside_graph: RoaringBitmap,
    /// The top level and id of the node at which a walk starts.
    entry: Option<(u8, u32)>,
    id_limit: u32,
    query: Query<'a>,
    target: Vec<f32>,
    /// The estimated number of vectors that pass the filter, which is the cost of an exact scan.
    matches: usize,
    /// The number of vectors and documents visited so far.
    cost: Cell<usize>,
    /// The cost at which the query next asks whether to stop.
    next_check: Cell<usize>,
}

impl<'a> Search<'a> {
    pub(crate) fn new(index: &'a VectorIndex, query: &Query<'a>) -> Self {
        let matches = query.filter.map_or(index.len(), |filter| {
            filter.count().saturating_mul(index.len()) / index.document_count.max(1)
        });

        let store = index.store.read();
        Self {
            index,
            outside_graph: &store.unlinked | &store.isolated,
            entry: store.linked.last().copied(),
            id_limit: store.next_id,
            query: *query,
            target: index.metric.prepare(query.vector),
            matches: matches.min(index.len()),
            cost: Cell::new(0),
            next_check: Cell::new(0),
        }
    }

    pub(crate) fn nearest(&self, k: usize, ef: usize) -> Result<Vec<Neighbor>, Stopped> {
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

    pub(crate) fn within(&self, radius: f32, epsilon: f32) -> Result<Vec<Neighbor>, Stopped> {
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
    ) -> Result<Vec<Neighbor>, Stopped> {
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
        walk_cost
            < self
                .matches
                .saturating_sub(self.outside_graph.len() as usize)
    }

    /// Returns exactly `ef` matching nodes, nearest first, or `None` if the query should scan.
    fn search_graph(&self, ef: usize) -> Result<Option<Vec<Candidate>>, Stopped> {
        if self.index.dimensions >= COARSE_DIMENSIONS_MIN && ef >= COARSE_EF_MIN {
            let Some(mut candidates) = self.walk(ef, Precision::Coarse)? else {
                return Ok(None);
            };
            if self.refine(&mut candidates)? {
                return Ok(Some(candidates));
            }
        }
        self.walk(ef, Precision::Exact)
    }

    /// Replaces coarse distances with exact ones. Returns false if the errors were so large,
    /// compared with the differences between the candidates, that they may have misled the walk.
    /// That happens if the vectors are much closer to each other than to the origin.
    fn refine(&self, candidates: &mut [Candidate]) -> Result<bool, Stopped> {
        let owned = |candidate: &Candidate| self.index.owners.get(candidate.id);
        let mut lowest_error = f32::INFINITY;
        let mut highest_error = f32::NEG_INFINITY;
        for at in 0..candidates.len() {
            self.charge(1)?;
            if let Some(next) = candidates.get(at + 1) {
                prefetch(owned(next).vector.words(Precision::Exact));
            }

            let exact = self.distance(owned(&candidates[at]));
            let error = std::mem::replace(&mut candidates[at].distance, exact) - exact;
            lowest_error = lowest_error.min(error);
            highest_error = highest_error.max(error);
        }

        candidates.sort_unstable();
        let spread = candidates[candidates.len() - 1].distance - candidates[0].distance;
        Ok(highest_error - lowest_error <= spread * COARSE_ERROR_MAX)
    }

    fn walk(&self, ef: usize, precision: Precision) -> Result<Option<Vec<Candidate>>, Stopped> {
        let Some((top_level, entry)) = self.entry.filter(|_| self.is_graph_cheaper(ef)) else {
            return Ok(None);
        };

        let ruler = Ruler::Query {
            metric: self.index.metric,
            target: &self.target,
            precision,
        };
        let mut walk = Walk::new(ruler, entry, self.id_limit);
        for level in (0..=usize::from(top_level)).rev() {
            walk.enter(
                level,
                if level == 0 {
                    ef
                } else {
                    DESCENT_EF.max(ef / 8)
                },
            );

            let is_unfiltered = level > 0 || self.query.filter.is_none();
            let accepts = |id| is_unfiltered || self.accepts(self.index.owners.get(id));
            let mut hop = || walk.hop(&self.index.store.read(), accepts);
            while let Some(cost) = hop() {
                self.charge(cost)?;
                if self.cost.get() > self.matches {
                    return Ok(None);
                }
            }
        }
        Ok(Some(walk.nearest()).filter(|candidates| candidates.len() == ef))
    }

    fn scan_all(&self, mut ranking: Ranking) -> Result<Vec<Neighbor>, Stopped> {
        let selective = self
            .query
            .filter
            .filter(|_| self.matches < self.index.len());
        let Some(filter) = selective else {
            return self.scan(self.index.owners.vectors.values(), ranking);
        };

        for document in filter.documents() {
            self.charge(1)?;
            for &id in self.index.documents.get(document).into_iter().flatten() {
                self.charge(1)?;
                ranking.offer(document, self.distance(self.index.owners.get(id)));
            }
        }
        Ok(ranking.finish())
    }

    fn scan_outside_graph(&self, ranking: Ranking) -> Result<Vec<Neighbor>, Stopped> {
        let ids = self.outside_graph.iter();
        self.scan(ids.map(|id| self.index.owners.get(id)), ranking)
    }

    fn scan<'n>(
        &self,
        vectors: impl Iterator<Item = &'n Owned>,
        mut ranking: Ranking,
    ) -> Result<Vec<Neighbor>, Stopped> {
        for owned in vectors {
            self.charge(1)?;
            if self.accepts(owned) {
                self.rank(owned, self.distance(owned), &mut ranking)?;
            }
        }
        Ok(ranking.finish())
    }

    fn rank_candidates(
        &self,
        candidates: &[Candidate],
        ranking: &mut Ranking,
    ) -> Result<(), Stopped> {
        for candidate in candidates {
            self.rank(
                self.index.owners.get(candidate.id),
                candidate.distance,
                ranking,
            )?;
        }
        Ok(())
    }

    fn rank(&self, owned: &Owned, distance: f32, ranking: &mut Ranking) -> Result<(), Stopped> {
        if !ranking.admits(distance) {
            return Ok(());
        }

        for document in owned.documents() {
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

    fn accepts(&self, owned: &Owned) -> bool {
        self.query
            .filter
            .is_none_or(|filter| owned.documents().any(|document| filter.contains(document)))
    }

    fn distance(&self, owned: &Owned) -> f32 {
        self.index
            .metric
            .distance(&self.target, &owned.vector, Precision::Exact)
    }

    /// Counts work, and asks at intervals whether to stop.
    fn charge(&self, cost: usize) -> Result<(), Stopped> {
        self.cost.set(self.cost.get() + cost);
        if self.cost.get() >= self.next_check.get() {
            let interval = STOP_CHECK_ELEMENTS / self.index.dimensions.max(COARSE_DIMENSIONS_MIN);
            self.next_check.set(self.cost.get() + interval);
            if (self.query.must_stop)() {
                return Err(Stopped);
            }
        }
        Ok(())
    }
}
