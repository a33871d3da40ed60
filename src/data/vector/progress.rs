//! The state of a query. It borrows nothing, so a stopped query can continue on another thread.
//!
//! Invariant: progress is valid only while the index has the vectors that it had at the start. The
//! linker may change the links meanwhile, as it may between any two hops.

use roaring::RoaringBitmap;

use crate::limits::RANGE_EF_MIN;
use crate::quantized::Estimator;
use crate::ranking::{Candidate, Ranking};
use crate::walk::Walk;
use crate::{Goal, VectorIndex};

/// What a query has done so far.
#[derive(Default)]
pub struct Progress(Option<Box<(State, Stage)>>);

pub(crate) struct State {
    version: u64,
    pub(crate) goal: Goal,
    pub(crate) target: Vec<f32>,
    /// `None` if walks must use exact distances.
    pub(crate) estimator: Option<Estimator>,
    /// The vectors that the graph did not lead to when the query started.
    pub(crate) outside_graph: RoaringBitmap,
    /// The top level and id of the node at which a walk starts.
    pub(crate) entry: Option<(u8, u32)>,
    pub(crate) id_limit: u32,
    /// The width of the current walk.
    pub(crate) ef: usize,
    pub(crate) ranking: Ranking,
    /// The number of vectors and documents visited so far.
    pub(crate) cost: usize,
    /// The cost at which the query next asks whether to stop.
    pub(crate) next_check: usize,
}

pub(crate) enum Stage {
    Start,
    Walk(Walk),
    Rank(Shortlist),
    /// `next` is the id of the vector or document at which a scan continues.
    ScanOutsideGraph {
        next: u32,
    },
    ScanAll {
        next: u32,
    },
    Done,
}

/// The results of a walk, nearest first, while they are ranked by their exact distances.
pub(crate) struct Shortlist {
    pub(crate) candidates: Vec<Candidate>,
    pub(crate) next: usize,
    /// The range of the amounts by which estimates have exceeded exact distances.
    pub(crate) lowest_error: f32,
    pub(crate) highest_error: f32,
}

impl Progress {
    /// The approximate memory that this holds.
    pub fn bytes(&self) -> usize {
        let Some((state, stage)) = self.0.as_deref() else {
            return 0;
        };

        let stage = match stage {
            Stage::Walk(walk) => walk.bytes(),
            Stage::Rank(shortlist) => size_of_val(&shortlist.candidates[..]),
            _ => 0,
        };
        size_of::<(State, Stage)>()
            + state.target.len() * (size_of::<f32>() + size_of::<i16>())
            + state.outside_graph.serialized_size()
            + state.ranking.bytes()
            + stage
    }

    /// Returns the saved state if it is of this query on these vectors, or else a new one.
    pub(crate) fn resume(
        &mut self,
        index: &VectorIndex,
        vector: &[f32],
        goal: Goal,
    ) -> &mut (State, Stage) {
        let target = index.metric.prepare(vector);
        self.0.take_if(|saved| {
            let state = &saved.0;
            state.version != index.version || state.goal != goal || state.target != target
        });
        self.0
            .get_or_insert_with(|| Box::new((State::new(index, target, goal), Stage::Start)))
    }
}

impl State {
    fn new(index: &VectorIndex, target: Vec<f32>, goal: Goal) -> Self {
        let (ef, ranking) = match goal {
            Goal::Nearest { k, ef } => (ef.max(k), Ranking::new(k, f32::INFINITY)),
            Goal::Within { radius, .. } => (RANGE_EF_MIN, Ranking::new(usize::MAX, radius)),
        };

        let store = index.store.read();
        Self {
            version: index.version,
            goal,
            target,
            estimator: None,
            outside_graph: &store.unlinked | &store.isolated,
            entry: store.linked.last().copied(),
            id_limit: store.next_id,
            ef,
            ranking,
            cost: 0,
            next_check: 0,
        }
    }
}
