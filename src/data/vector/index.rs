//! The vectors of one field, by document, and the memory that they are charged for.
//!
//! The charge depends only on the contents of the index, never on the linker's progress.

use std::sync::Arc;

use parking_lot::RwLock;

use crate::limits::{EF_CONSTRUCTION_MAX, M_MAX, M_MIN};
use crate::owners::{Owned, Owners};
use crate::query::Search;
use crate::store::{Node, Store};
use crate::table::Table;
use crate::vector::Vector;
use crate::{Linker, Metric, Neighbor, Query, Stopped};

/// The estimated size of a vector's reference counts and of its entries in tables and trees.
const BOOKKEEPING_BYTES: usize = 64;

/// The parameters of an HNSW graph. An index clamps them to the range that it supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GraphOptions {
    /// The most links that a node has on an upper level. Level 0 allows twice as many.
    pub m: usize,
    /// The number of candidates from which a new node's neighbors are chosen.
    pub ef_construction: usize,
}

impl GraphOptions {
    fn clamped(self) -> Self {
        let m = self.m.clamp(M_MIN, M_MAX);
        Self {
            m,
            ef_construction: self.ef_construction.clamp(2 * m, EF_CONSTRUCTION_MAX),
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
}

impl VectorIndex {
    /// Creates an HNSW index if `graph` is given, or else a FLAT one.
    pub fn new(dimensions: usize, metric: Metric, graph: Option<GraphOptions>) -> Self {
        Self {
            dimensions: dimensions.max(1),
            metric,
            graph: graph.map(GraphOptions::clamped),
            owners: Owners::new(),
            store: Arc::new(RwLock::new(Store::new())),
            documents: Table::new(),
            document_count: 0,
            vector_count: 0,
        }
    }

    /// Replaces a document's vectors with the whole vectors that are concatenated in `vectors`.
    pub fn set(&mut self, document: u32, vectors: &[f32]) {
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

        if is_new && let Some(graph) = self.graph {
            let scale = self.metric.link_scale(&prepared);
            let vector = &self.owners.get(id).vector;
            self.store.write().add(id, vector, scale, graph.m);
        }
        id
    }

    /// Removes and frees a document's vectors, if it has any.
    pub fn remove(&mut self, document: u32) {
        self.set(document, &[]);
    }

    /// The number of vectors. Equal vectors within one document count once.
    pub fn len(&self) -> usize {
        self.vector_count
    }

    pub fn is_empty(&self) -> bool {
        self.vector_count == 0
    }

    /// The memory charged for vectors and links. Documents with equal vectors are each charged in
    /// full, so that every eviction lowers the total.
    pub fn bytes(&self) -> usize {
        self.vector_count * Self::bytes_per_vector(self.dimensions, self.graph)
    }

    /// The amount that one vector adds to [`Self::bytes`].
    pub fn bytes_per_vector(dimensions: usize, graph: Option<GraphOptions>) -> usize {
        // The upper levels and the entry in the set of linked nodes average six more words.
        let links = |graph: GraphOptions| (2 * graph.clamped().m + 6) * size_of::<u32>();
        let node = graph.map_or(0, |graph| size_of::<Node>() + links(graph));
        let overhead = node + size_of::<Owned>() + BOOKKEEPING_BYTES;
        dimensions
            .saturating_mul(size_of::<f32>())
            .saturating_add(overhead)
    }

    /// The number of distinct vectors that queries scan until the linker reaches them.
    pub fn unlinked(&self) -> usize {
        self.store.read().unlinked.len() as usize
    }

    /// The `k` nearest documents, nearest first. A larger `ef` improves a graph's recall.
    pub fn nearest(&self, query: &Query, k: usize, ef: usize) -> Result<Vec<Neighbor>, Stopped> {
        Search::new(self, query).nearest(k, ef)
    }

    /// The documents at a distance of at most `radius`, nearest first. A search of the graph
    /// explores beyond the radius by at least the fraction `epsilon`.
    pub fn within(
        &self,
        query: &Query,
        radius: f32,
        epsilon: f32,
    ) -> Result<Vec<Neighbor>, Stopped> {
        Search::new(self, query).within(radius, epsilon)
    }

    /// Returns a linker if the graph has pending work.
    pub fn linker(&self) -> Option<Linker> {
        let options = self.graph?;
        self.store.read().next_to_link()?;
        Some(Linker::new(&self.store, options))
    }
}
