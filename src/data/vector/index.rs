//! The vectors of one field, by document, and the memory that they are charged for.
//!
//! The charge depends only on the contents of the index, never on the linker's progress.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::RwLock;

use crate::limits::{EF_CONSTRUCTION_MAX, M_MAX, M_MIN};
use crate::owners::{Owned, Owners};
use crate::query::Search;
use crate::rows::Rows;
use crate::store::{Node, Store};
use crate::table::Table;
use crate::vector::Vector;
use crate::{Goal, Linker, Metric, Neighbor, Progress, Query, Stopped, quantized};

/// The estimated size of a vector's reference counts and of its entries in tables and trees.
const BOOKKEEPING_BYTES: usize = 64;

static NEXT_VERSION: AtomicU64 = AtomicU64::new(0);

/// The parameters of an HNSW graph. An index clamps them to the range that it supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GraphOptions {
    /// The most links that a node has on an upper level. Level 0 allows twice as many.
    pub m: usize,
    /// The number of candidates from which a new node's neighbors are chosen.
    pub ef_construction: usize,
    /// Whether nodes have 8-bit copies of their vectors, which take memory and speed up queries.
    pub is_quantized: bool,
}

impl GraphOptions {
    fn clamped(self) -> Self {
        let m = self.m.clamp(M_MIN, M_MAX);
        Self {
            m,
            ef_construction: self.ef_construction.clamp(2 * m, EF_CONSTRUCTION_MAX),
            ..self
        }
    }

    fn copy_words(self, dimensions: usize) -> usize {
        if self.is_quantized {
            quantized::words(dimensions)
        } else {
            0
        }
    }
}

/// A FLAT or HNSW index.
pub struct VectorIndex {
    pub(crate) dimensions: usize,
    pub(crate) metric: Metric,
    pub(crate) graph: Option<GraphOptions>,
    pub(crate) owners: Owners,
    /// Empty without a graph.
    pub(crate) store: Arc<RwLock<Store>>,
    /// The sorted ids of each document's vectors.
    pub(crate) documents: Table<Box<[u32]>>,
    pub(crate) document_count: usize,
    vector_count: usize,
    /// Identifies the contents. No other index has the same version.
    pub(crate) version: u64,
}

impl VectorIndex {
    /// Creates an HNSW index if `graph` is given, or else a FLAT one.
    pub fn new(dimensions: usize, metric: Metric, graph: Option<GraphOptions>) -> Self {
        let graph = graph.map(GraphOptions::clamped);
        let m = graph.map_or(0, |graph| graph.m);
        let copy_words = graph.map_or(0, |graph| graph.copy_words(dimensions));
        Self {
            dimensions: dimensions.max(1),
            metric,
            graph,
            owners: Owners::new(),
            store: Arc::new(RwLock::new(Store::new(copy_words, m))),
            documents: Table::new(),
            document_count: 0,
            vector_count: 0,
            version: NEXT_VERSION.fetch_add(1, Ordering::Relaxed),
        }
    }

    /// Replaces a document's vectors with the whole vectors that are concatenated in `vectors`.
    pub fn set(&mut self, document: u32, vectors: &[f32]) {
        self.version = NEXT_VERSION.fetch_add(1, Ordering::Relaxed);

        let mut ids: Vec<u32> = vectors
            .chunks_exact(self.dimensions)
            .map(|vector| self.acquire(document, vector))
            .collect();
        ids.sort_unstable();
        ids.dedup();

        // An unchanged vector has found its old node, and so keeps its links.
        if let Some(old_ids) = self.documents.remove(document) {
            self.document_count -= 1;
            self.vector_count -= old_ids.len();
            for &id in old_ids.iter().filter(|id| ids.binary_search(id).is_err()) {
                if self.owners.release(document, id) {
                    self.store.write().free(id);
                }
            }
        }

        if !ids.is_empty() {
            self.document_count += 1;
            self.vector_count += ids.len();
            self.documents.insert(document, ids.into());
        }
    }

    fn acquire(&mut self, document: u32, vector: &[f32]) -> u32 {
        let prepared = self.metric.prepare(vector);
        let (id, is_new) = self.owners.acquire(document, Vector::new(&prepared));

        if is_new && self.graph.is_some() {
            let vector = &self.owners.get(id).vector;
            self.store.write().add(id, vector, self.metric);
        }
        id
    }

    /// Removes and frees a document's vectors, if it has any.
    pub fn remove(&mut self, document: u32) {
        self.set(document, &[]);
    }

    /// The number of vectors. Equal vectors within one document count once.
    pub(crate) fn len(&self) -> usize {
        self.vector_count
    }

    /// The memory charged for vectors, their copies and links. Documents with equal vectors are
    /// each charged in full, so that every eviction lowers the total.
    pub fn bytes(&self) -> usize {
        self.vector_count * Self::bytes_per_vector(self.dimensions, self.graph)
    }

    /// The amount that one vector adds to [`Self::bytes`].
    pub(crate) fn bytes_per_vector(dimensions: usize, graph: Option<GraphOptions>) -> usize {
        // The upper levels and the entry in the set of linked nodes average six more words.
        let links = |graph: GraphOptions| (2 * graph.clamped().m + 6) * size_of::<u32>();
        let node = graph.map_or(0, |graph| {
            let copy = (graph.copy_words(dimensions) + Rows::OVERHEAD_WORDS) * size_of::<u32>();
            size_of::<Node>() + copy + links(graph)
        });
        let overhead = node + size_of::<Owned>() + BOOKKEEPING_BYTES;
        dimensions
            .saturating_mul(size_of::<f32>())
            .saturating_add(overhead)
    }

    /// The number of distinct vectors that queries scan until the linker reaches them.
    pub fn unlinked(&self) -> usize {
        self.store.read().unlinked.len() as usize
    }

    /// Finds documents, nearest first. The search continues from `progress`, unless the index, the
    /// vector or the goal has changed. The caller must discard its progress if the filter has.
    pub fn search(
        &self,
        query: &Query,
        goal: Goal,
        progress: &mut Progress,
    ) -> Result<Vec<Neighbor>, Stopped> {
        let (state, stage) = progress.resume(self, query.vector, goal);
        Search::new(self, query, state).run(stage)
    }

    /// Returns a linker if the graph has pending work.
    pub fn linker(&self) -> Option<Linker> {
        let options = self.graph?;
        self.store.read().next_to_link()?;
        Some(Linker::new(&self.store, options))
    }
}
