//! The nodes of a graph, and the work that the linker has yet to do on them.
//!
//! - Unlike in the original HNSW, every link has a reverse link. A removal can therefore cut all
//!   links to a node and free it at once, without leaving a tombstone.
//! - Each vector is in exactly one of `linked`, `unlinked` and `isolated`.

use std::collections::BTreeSet;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use roaring::RoaringBitmap;

use crate::limits::LEVEL_MAX;
use crate::links::VACANT;
use crate::rows::Rows;
use crate::table::Table;
use crate::vector::Vector;
use crate::{Metric, quantized};

pub(crate) struct Node {
    pub(crate) vector: Vector,
    /// See [`Metric::link_scale`].
    pub(crate) scale: f32,
    pub(crate) upper_links: Box<[u32]>,
    pub(crate) top_level: u8,
    /// The number of links on level 0 that removals have cut since the last repair.
    pub(crate) lost: u16,
}

pub(crate) struct Store {
    pub(crate) nodes: Table<Node>,
    /// All that a query's walk reads on level 0: each node's 8-bit copy, and then its links.
    pub(crate) rows: Rows,
    pub(crate) copy_words: usize,
    pub(crate) m: usize,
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
    pub(crate) fn new(copy_words: usize, m: usize) -> Self {
        Self {
            nodes: Table::new(),
            rows: Rows::new(copy_words + 2 * m),
            copy_words,
            m,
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

    /// Adds a node without links, or an isolated vector if it has no meaningful neighbors.
    pub(crate) fn add(&mut self, id: u32, vector: &Vector, metric: Metric) {
        let Some(scale) = metric.link_scale(vector.elements()) else {
            self.isolated.insert(id);
            return;
        };

        let (copy, links) = self.rows.add(id).split_at_mut(self.copy_words);
        quantized::write(metric, vector.elements(), copy);
        links.fill(VACANT);

        let top_level = self.random_level();
        let node = Node {
            vector: vector.clone(),
            scale,
            upper_links: vec![VACANT; top_level * self.m].into(),
            top_level: top_level as u8,
            lost: 0,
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
        let node = self.node_mut(id);
        node.lost = 0;
        let top_level = node.top_level;

        self.linked.insert((top_level, id));
        self.unlinked.remove(id);
        self.damaged.remove(&id);
    }

    fn random_level(&mut self) -> usize {
        (0..LEVEL_MAX)
            .take_while(|_| self.level_generator.random_ratio(1, self.m as u32))
            .count()
    }

    pub(crate) fn free(&mut self, id: u32) {
        let Some(&Node { top_level, .. }) = self.nodes.get(id) else {
            self.isolated.remove(id);
            return;
        };
        self.linked.remove(&(top_level, id));
        self.unlinked.remove(id);
        self.damaged.remove(&id);

        for level in 0..=usize::from(top_level) {
            for at in 0..self.neighbors(id, level).len() {
                self.cut_link(self.neighbors(id, level)[at], level, id);
            }
        }
        self.nodes.remove(id);
        self.rows.remove(id);
    }

    /// Removes a node's link to a freed node, and schedules a repair if the loss matters.
    fn cut_link(&mut self, id: u32, level: usize, freed: u32) {
        self.remove_link(id, level, freed);
        let node = self.node_mut(id);
        node.lost = node.lost.saturating_add((level == 0).into());

        let lost = usize::from(node.lost);
        let top_level = node.top_level;
        let remaining = self.neighbors(id, level).len();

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
