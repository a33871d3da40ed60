//! The nodes of a graph, and the work that the linker has yet to do on them.
//!
//! - Unlike in the original HNSW, every link has a reverse link. A removal can therefore cut all
//!   links to a node and free it at once, without leaving a tombstone.
//! - Each vector is in exactly one of `linked`, `unlinked` and `isolated`.

use std::collections::BTreeSet;

use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use roaring::RoaringBitmap;

use crate::limits::LEVEL_MAX;
use crate::links::Links;
use crate::table::Table;
use crate::vector::Vector;

pub(crate) struct Node {
    pub(crate) vector: Vector,
    /// See [`crate::Metric::link_scale`].
    pub(crate) scale: f32,
    pub(crate) links: Links,
}

pub(crate) struct Store {
    pub(crate) nodes: Table<Node>,
    /// The top level and id of the nodes that the graph leads to. Searches start at the last one.
    pub(crate) linked: BTreeSet<(u8, u32)>,
    /// Nodes that are new or have lost most of their links. Queries scan them.
    pub(crate) unlinked: RoaringBitmap,
    /// Linked nodes that have lost enough links to need a repair.
    pub(crate) damaged: BTreeSet<u32>,
    /// Vectors that have no meaningful neighbors, and so no node. Queries scan them.
    pub(crate) isolated: RoaringBitmap,
    /// Every node's id is below this one.
    pub(crate) next_id: u32,
    level_generator: SmallRng,
}

impl Store {
    pub(crate) fn new() -> Self {
        Self {
            nodes: Table::new(),
            linked: BTreeSet::new(),
            unlinked: RoaringBitmap::new(),
            damaged: BTreeSet::new(),
            isolated: RoaringBitmap::new(),
            next_id: 0,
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

    /// Adds a node without links, or an isolated vector if it has no `scale`.
    pub(crate) fn add(&mut self, id: u32, vector: &Vector, scale: Option<f32>, m: usize) {
        let Some(scale) = scale else {
            self.isolated.insert(id);
            return;
        };

        let node = Node {
            vector: vector.clone(),
            scale,
            links: Links::new(m, self.random_level(m)),
        };
        self.nodes.insert(id, node);
        self.unlinked.insert(id);
        self.next_id = self.next_id.max(id + 1);
    }

    /// The node that the linker should work on next. Unlinked nodes slow down every query, so they
    /// come first.
    pub(crate) fn next_to_link(&self) -> Option<u32> {
        self.unlinked.min().or(self.damaged.first().copied())
    }

    pub(crate) fn mark_linked(&mut self, id: u32) {
        let links = &mut self.node_mut(id).links;
        links.lost = 0;
        let top_level = links.top_level() as u8;

        self.linked.insert((top_level, id));
        self.unlinked.remove(id);
        self.damaged.remove(&id);
    }

    fn random_level(&mut self, m: usize) -> usize {
        (0..LEVEL_MAX)
            .take_while(|_| self.level_generator.random_ratio(1, m as u32))
            .count()
    }

    pub(crate) fn free(&mut self, id: u32) {
        let Some(node) = self.nodes.remove(id) else {
            self.isolated.remove(id);
            return;
        };
        self.linked.remove(&(node.links.top_level() as u8, id));
        self.unlinked.remove(id);
        self.damaged.remove(&id);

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
        } else if (level > 0 || 3 * lost >= remaining) && !self.unlinked.contains(id) {
            self.damaged.insert(id);
        }
    }
}
