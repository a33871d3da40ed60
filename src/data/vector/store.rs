//! The nodes of an index, and the work that the linker has yet to do on them.
//!
//! - Equal vectors share a node. Separate nodes would link only to each other and trap searches.
//! - Unlike in the original HNSW, every link has a reverse link. A removal can therefore cut all
//!   links to a node and free it at once, without leaving a tombstone.
//! - With a graph, each node is in exactly one of `linked`, `unlinked` and `non_finite`.
//! - The collections are trees and pages, because a hash table pauses to grow.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};

use crate::GraphOptions;
use crate::limits::LEVEL_MAX;
use crate::links::Links;
use crate::table::Table;

pub(crate) struct Node {
    pub(crate) vector: Arc<[f32]>,
    pub(crate) links: Links,
    /// One document is inline, because most vectors have no other.
    document: u32,
    other_documents: BTreeSet<u32>,
}

impl Node {
    pub(crate) fn documents(&self) -> impl Iterator<Item = u32> {
        std::iter::once(self.document).chain(self.other_documents.iter().copied())
    }
}

pub(crate) struct Store {
    pub(crate) nodes: Table<Node>,
    /// The top level and id of the nodes that the graph leads to. Searches start at the last one.
    pub(crate) linked: BTreeSet<(u8, u32)>,
    /// Nodes that are new or have lost most of their links. Queries scan them.
    pub(crate) unlinked: BTreeSet<u32>,
    /// Linked nodes that have lost enough links to need a repair.
    pub(crate) damaged: BTreeSet<u32>,
    /// Nodes with a NaN or an infinity, which have no meaningful neighbors. Queries scan them.
    pub(crate) non_finite: BTreeSet<u32>,
    /// Every node's id is below this one.
    pub(crate) next_id: u32,
    free_ids: BTreeSet<u32>,
    by_hash: BTreeMap<u64, u32>,
    level_generator: SmallRng,
}

impl Store {
    pub(crate) fn new() -> Self {
        Self {
            nodes: Table::new(),
            linked: BTreeSet::new(),
            unlinked: BTreeSet::new(),
            damaged: BTreeSet::new(),
            non_finite: BTreeSet::new(),
            next_id: 0,
            free_ids: BTreeSet::new(),
            by_hash: BTreeMap::new(),
            level_generator: SmallRng::seed_from_u64(0),
        }
    }

    /// The node with an id that was read under the current lock.
    pub(crate) fn node(&self, id: u32) -> &Node {
        self.nodes.get(id).expect("nothing refers to a freed node")
    }

    pub(crate) fn node_mut(&mut self, id: u32) -> &mut Node {
        self.nodes
            .get_mut(id)
            .expect("nothing refers to a freed node")
    }

    /// Adds a document to the node for a vector, creating the node if necessary.
    pub(crate) fn acquire(
        &mut self,
        document: u32,
        vector: Arc<[f32]>,
        graph: Option<GraphOptions>,
    ) -> u32 {
        let hash = hash(&vector);
        if let Some(&id) = self.by_hash.get(&hash)
            && as_bytes(&self.node(id).vector) == as_bytes(&vector)
        {
            let node = self.node_mut(id);
            if node.document != document {
                node.other_documents.insert(document);
            }
            return id;
        }

        let id = self.free_ids.pop_first().unwrap_or(self.next_id);
        self.next_id = self.next_id.max(id + 1);
        self.by_hash.insert(hash, id);

        let mut links = Links::default();
        if let Some(GraphOptions { m, .. }) = graph {
            if vector.iter().all(|element| element.is_finite()) {
                links = Links::new(m, self.random_level(m));
                self.unlinked.insert(id);
            } else {
                self.non_finite.insert(id);
            }
        }

        let node = Node {
            vector,
            links,
            document,
            other_documents: BTreeSet::new(),
        };
        self.nodes.insert(id, node);
        id
    }

    /// Removes a document from a node, and frees the node if no other document has its vector.
    pub(crate) fn release(&mut self, document: u32, id: u32) {
        let node = self.node_mut(id);
        if node.document != document {
            node.other_documents.remove(&document);
        } else if let Some(other) = node.other_documents.pop_first() {
            node.document = other;
        } else {
            self.free(id);
        }
    }

    /// The node that the linker should work on next. Unlinked nodes slow down every query, so they
    /// come first.
    pub(crate) fn next_to_link(&self) -> Option<u32> {
        self.unlinked.first().or(self.damaged.first()).copied()
    }

    pub(crate) fn mark_linked(&mut self, id: u32) {
        let links = &mut self.node_mut(id).links;
        links.lost = 0;
        let top_level = links.top_level() as u8;

        self.linked.insert((top_level, id));
        self.unlinked.remove(&id);
        self.damaged.remove(&id);
    }

    fn random_level(&mut self, m: usize) -> usize {
        (0..LEVEL_MAX)
            .take_while(|_| self.level_generator.random_ratio(1, m as u32))
            .count()
    }

    fn free(&mut self, id: u32) {
        let node = self.nodes.remove(id).expect("a node is freed once");
        self.by_hash.remove(&hash(&node.vector));
        self.linked.remove(&(node.links.top_level() as u8, id));
        self.unlinked.remove(&id);
        self.damaged.remove(&id);
        self.non_finite.remove(&id);
        self.free_ids.insert(id);

        for level in 0..=node.links.top_level() {
            for &neighbor in node.links.neighbors(level) {
                self.cut_link(neighbor, level, id);
            }
        }
    }

    /// Removes a node's link to a freed node, and schedules a repair if the loss matters.
    fn cut_link(&mut self, id: u32, level: usize, freed: u32) {
        let links = &mut self.node_mut(id).links;
        links.remove(level, freed);
        links.lost = links.lost.saturating_add((level == 0).into());

        let lost = usize::from(links.lost);
        let remaining = links.neighbors(level).len();
        let top_level = links.top_level() as u8;

        // A repair costs a search, so on level 0 it waits until a quarter of the links are lost.
        if remaining == 0 || (level == 0 && lost > remaining) {
            self.linked.remove(&(top_level, id));
            self.damaged.remove(&id);
            self.unlinked.insert(id);
        } else if (level > 0 || 3 * lost >= remaining) && !self.unlinked.contains(&id) {
            self.damaged.insert(id);
        }
    }
}

/// Vectors are compared by their bytes, so that one with a NaN equals itself.
fn as_bytes(vector: &[f32]) -> &[u8] {
    bytemuck::cast_slice(vector)
}

fn hash(vector: &[f32]) -> u64 {
    xxhash_rust::xxh3::xxh3_64(as_bytes(vector))
}
