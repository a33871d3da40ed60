//! KNN and range queries, and the choice between the graph and an exact scan.
//!
//! A query falls back to the scan when the graph yields too few nodes or has cost as much as the
//! scan would. A KNN query therefore always returns `k` documents if that many match.
//!
//! A walk follows estimates from 8-bit copies, but results are ranked by exact distances. If the
//! errors of the estimates could have hidden a result, the walk is repeated with exact distances.
//!
//! Invariant: a query locks the graph for only one hop at a time, and scans without the lock, so
//! the linker keeps its pace beside queries.

use pontoon_common::prefetch::prefetch;

use crate::limits::{
    ERROR_SAMPLES_MIN, EXACT_RANGE_ELEMENTS_MAX, EXACT_VECTORS_MAX, SPARE_CANDIDATES_MIN,
    STOP_CHECK_ELEMENTS, VISIT_ELEMENTS_MIN,
};
use crate::owners::Owned;
use crate::progress::{Shortlist, Stage, State};
use crate::quantized::Estimator;
use crate::ranking::Candidate;
use crate::store::Node;
use crate::walk::{DESCENT_EF, Walk};
use crate::{Neighbor, VectorIndex};

/// The number of a walk's results whose owners are fetched together.
const PREFETCHED_CANDIDATES: usize = 20;

/// The documents that a query may return. It can include documents that have no vector.
pub trait Filter {
    fn count(&self) -> usize;
    fn contains(&self, document: u32) -> bool;
    /// The documents in ascending order, starting at `first`.
    fn documents_from(&self, first: u32) -> Box<dyn Iterator<Item = u32> + '_>;
}

/// The documents that a query looks for.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Goal {
    /// The `k` nearest. A larger `ef` improves a graph's recall.
    Nearest { k: usize, ef: usize },
    /// Those at a distance of at most `radius`. A search of the graph explores beyond the radius by
    /// at least the fraction `epsilon`.
    Within { radius: f32, epsilon: f32 },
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

/// One running query. The method for a stage returns the next stage, and records its position in
/// its argument. Repeating the interrupted step is harmless, because a ranking ignores duplicates.
pub(crate) struct Search<'a> {
    index: &'a VectorIndex,
    query: Query<'a>,
    state: &'a mut State,
    /// The estimated number of vectors that pass the filter, which is the cost of an exact scan.
    matches: usize,
}

impl<'a> Search<'a> {
    pub(crate) fn new(index: &'a VectorIndex, query: &Query<'a>, state: &'a mut State) -> Self {
        let matches = query.filter.map_or(index.len(), |filter| {
            filter.count().saturating_mul(index.len()) / index.document_count.max(1)
        });
        Self {
            index,
            query: *query,
            state,
            matches: matches.min(index.len()),
        }
    }

    pub(crate) fn run(&mut self, stage: &mut Stage) -> Result<Vec<Neighbor>, Stopped> {
        loop {
            *stage = match stage {
                Stage::Start => self.start(),
                Stage::Walk(walk) => self.walk(walk)?,
                Stage::Rank(shortlist) => self.rank_shortlist(shortlist)?,
                Stage::ScanOutsideGraph { next } => self.scan_outside_graph(next)?,
                Stage::ScanAll { next } => self.scan_all(next)?,
                Stage::Done => return Ok(self.state.ranking.results()),
            };
        }
    }

    fn start(&mut self) -> Stage {
        let is_small = self.matches * self.index.dimensions <= EXACT_RANGE_ELEMENTS_MAX;
        match self.state.goal {
            Goal::Nearest { k: 0, .. } => Stage::Done,
            Goal::Within { .. } if is_small => Stage::ScanAll { next: 0 },
            _ if self.is_graph_cheaper() => self.start_first_walk(),
            _ => Stage::ScanAll { next: 0 },
        }
    }

    fn is_graph_cheaper(&self) -> bool {
        let Some(graph) = self.index.graph else {
            return false;
        };
        if self.matches <= EXACT_VECTORS_MAX {
            return false;
        }

        // A walk measures about `m` nodes for each result, including those that the filter rejects.
        let walk_cost = self.state.ef.saturating_mul(graph.m * self.index.len()) / self.matches;
        let scanned_anyway = self.state.outside_graph.len() as usize;
        walk_cost < self.matches.saturating_sub(scanned_anyway)
    }

    pub(crate) fn start_first_walk(&mut self) -> Stage {
        let state = &mut *self.state;
        if self.index.graph.is_some_and(|graph| graph.is_quantized) {
            state.estimator = Estimator::new(self.index.metric, &state.target);
        }
        if state.estimator.is_some()
            && let Goal::Nearest { k, .. } = state.goal
        {
            state.ef = state.ef.max(k + SPARE_CANDIDATES_MIN.max(k / 8));
        }
        self.start_walk()
    }

    fn start_walk(&self) -> Stage {
        let Some((top_level, entry)) = self.state.entry.filter(|_| self.is_graph_cheaper()) else {
            return Stage::ScanAll { next: 0 };
        };

        let mut walk = Walk::new(entry, self.state.id_limit);
        self.enter(&mut walk, top_level.into());
        Stage::Walk(walk)
    }

    fn enter(&self, walk: &mut Walk, level: usize) {
        match level {
            0 => walk.enter(level, self.state.ef),
            _ => walk.enter(level, DESCENT_EF.max(self.state.ef / 8)),
        }
    }

    fn walk(&mut self, walk: &mut Walk) -> Result<Stage, Stopped> {
        loop {
            if self.state.cost > self.matches {
                return Ok(Stage::ScanAll { next: 0 });
            }
            match (self.hop(walk), walk.level()) {
                (Some(cost), _) => self.charge(cost)?,
                (None, 0) => break,
                (None, level) => self.enter(walk, level - 1),
            }
        }

        let candidates = walk.nearest();
        if candidates.len() < self.state.ef {
            return Ok(Stage::ScanAll { next: 0 });
        }

        // A walk is reliable only for the nearest of its results, so most must be out of range.
        if let Goal::Within { radius, epsilon } = self.state.goal
            && candidates[candidates.len() / 4].distance()
                <= radius + radius.abs() * epsilon.max(0.0)
        {
            self.state.ef *= 4;
            return Ok(self.start_walk());
        }
        Ok(Stage::Rank(Shortlist {
            candidates,
            next: 0,
            lowest_error: f32::INFINITY,
            highest_error: f32::NEG_INFINITY,
        }))
    }

    fn hop(&self, walk: &mut Walk) -> Option<usize> {
        let is_unfiltered = walk.level() > 0 || self.query.filter.is_none();
        let accepts = |id| is_unfiltered || self.accepts(self.index.owners.get(id));
        let measure = |node: &Node| self.index.metric.distance(&self.state.target, &node.vector);

        let store = self.index.store.read();
        match &self.state.estimator {
            Some(estimator) => walk.hop_by_estimates(&store, estimator, accepts),
            None => walk.hop(&store, measure, accepts),
        }
    }

    fn rank_shortlist(&mut self, list: &mut Shortlist) -> Result<Stage, Stopped> {
        let owners = &self.index.owners;
        let wanted = match self.state.goal {
            Goal::Nearest { k, .. } => k,
            Goal::Within { .. } => 0,
        };
        let always_measured = wanted.max(ERROR_SAMPLES_MIN);
        for candidate in list.candidates.iter().take(PREFETCHED_CANDIDATES) {
            owners.vectors.prefetch(candidate.id());
        }

        while let Some(&candidate) = list.candidates.get(list.next) {
            self.charge(1)?;
            if list.next == always_measured {
                self.state.ranking.compact();
            }

            if list.next < always_measured || self.state.ranking.admits(self.lower_bound(candidate))
            {
                if let Some(next) = list.candidates.get(list.next + 1) {
                    prefetch(owners.get(next.id()).vector.elements());
                }
                let error = candidate.distance() - self.rank(owners.get(candidate.id()))?;
                list.lowest_error = list.lowest_error.min(error);
                list.highest_error = list.highest_error.max(error);
            }
            list.next += 1;
        }

        if wanted > 0 && !self.state.ranking.is_full() {
            // Several of the nodes belonged to the same document.
            self.state.ef *= 2;
        } else if self.state.estimator.is_some() && self.may_have_missed(list) {
            self.state.estimator = None;
        } else {
            return Ok(Stage::ScanOutsideGraph { next: 0 });
        }
        Ok(self.start_walk())
    }

    fn lower_bound(&self, candidate: Candidate) -> f32 {
        let Some(estimator) = &self.state.estimator else {
            return candidate.distance();
        };

        let store = self.index.store.read();
        let copy = store.rows.get(candidate.id()).expect("the id is in use");
        estimator.lower_bound(copy, candidate.distance())
    }

    /// Whether a node whose estimate is beyond the shortlist could well belong to the results. That
    /// happens if the vectors differ by little more than the steps of their copies.
    fn may_have_missed(&self, list: &Shortlist) -> bool {
        let cutoff = list.candidates[list.candidates.len() - 1].distance();
        let margin = (list.highest_error - list.lowest_error) / 2.0;
        let nearest_missed = cutoff - list.highest_error - margin;
        !nearest_missed.is_finite() || self.state.ranking.admits(nearest_missed)
    }

    fn scan_all(&mut self, next: &mut u32) -> Result<Stage, Stopped> {
        let index = self.index;
        let Some(filter) = self.query.filter.filter(|_| self.matches < index.len()) else {
            return self.scan(index.owners.vectors.ids_from(*next), next);
        };

        for document in filter.documents_from(*next) {
            *next = document;
            self.charge(1)?;
            for &id in index.documents.get(document).into_iter().flatten() {
                self.charge(1)?;
                let distance = self.distance(index.owners.get(id));
                self.state.ranking.offer(document, distance);
            }
        }
        Ok(Stage::Done)
    }

    fn scan_outside_graph(&mut self, next: &mut u32) -> Result<Stage, Stopped> {
        let ids = std::mem::take(&mut self.state.outside_graph);
        let outcome = self.scan(ids.range(*next..), next);
        self.state.outside_graph = ids;
        outcome
    }

    fn scan(&mut self, ids: impl Iterator<Item = u32>, next: &mut u32) -> Result<Stage, Stopped> {
        for id in ids {
            *next = id;
            self.charge(1)?;
            let owned = self.index.owners.get(id);
            if self.accepts(owned) {
                self.rank(owned)?;
            }
        }
        Ok(Stage::Done)
    }

    /// Offers a vector's documents to the ranking, and returns its distance.
    fn rank(&mut self, owned: &Owned) -> Result<f32, Stopped> {
        let distance = self.distance(owned);
        if !self.state.ranking.admits(distance) {
            return Ok(distance);
        }

        let filter = self.query.filter;
        for document in owned.documents() {
            self.charge(1)?;
            if filter.is_none_or(|filter| filter.contains(document)) {
                self.state.ranking.offer(document, distance);
            }
        }
        Ok(distance)
    }

    fn accepts(&self, owned: &Owned) -> bool {
        self.query
            .filter
            .is_none_or(|filter| owned.documents().any(|document| filter.contains(document)))
    }

    fn distance(&self, owned: &Owned) -> f32 {
        self.index
            .metric
            .distance(&self.state.target, &owned.vector)
    }

    /// Counts work, and asks at intervals whether to stop.
    fn charge(&mut self, cost: usize) -> Result<(), Stopped> {
        self.state.cost += cost;
        if self.state.cost >= self.state.next_check {
            let interval = STOP_CHECK_ELEMENTS / self.index.dimensions.max(VISIT_ELEMENTS_MIN);
            self.state.next_check = self.state.cost + interval;
            if (self.query.must_stop)() {
                return Err(Stopped);
            }
        }
        Ok(())
    }
}
