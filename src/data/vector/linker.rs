//! Builds and repairs the graph in the background. Both search for a node's neighbors and add the
//! links that the node lacks.
//!
//! The linker holds the shared lock for one hop of a search, and the exclusive lock to add one
//! link. Nodes can be freed in between, so it checks both ends again before it links them. It never
//! schedules work itself, so it finishes once writes stop.

use std::sync::{Arc, Weak};

use parking_lot::RwLock;

use crate::GraphOptions;
use crate::distance::link_length;
use crate::store::{Node, Store};
use crate::vector::Vector;
use crate::walk::{DESCENT_EF, Walk};

/// Does the pending work on a graph. It does not keep a dropped index alive.
pub struct Linker {
    store: Weak<RwLock<Store>>,
    options: GraphOptions,
}

impl Linker {
    pub(crate) fn new(store: &Arc<RwLock<Store>>, options: GraphOptions) -> Self {
        Self {
            store: Arc::downgrade(store),
            options,
        }
    }

    /// Inserts or repairs one node, and returns whether more work remains.
    pub fn step(&mut self) -> bool {
        let Some(store) = self.store.upgrade() else {
            return false;
        };
        if let Some(task) = Task::next(&store, self.options) {
            task.run();
        }
        store.read().next_to_link().is_some()
    }
}

/// A reference to a node that can be used without the lock.
#[derive(Clone)]
struct Handle {
    id: u32,
    vector: Vector,
    scale: f32,
}

impl Handle {
    fn new(store: &Store, id: u32) -> Option<Self> {
        let node = store.nodes.get(id)?;
        Some(Self {
            id,
            vector: node.vector.clone(),
            scale: node.scale,
        })
    }

    /// The node, unless it was freed. The vector's address reveals whether the id was reused.
    fn resolve<'a>(&self, store: &'a Store) -> Option<&'a Node> {
        store
            .nodes
            .get(self.id)
            .filter(|node| node.vector.is_same(&self.vector))
    }

    fn length_to(&self, to: &Handle) -> f32 {
        link_length(self.vector.elements(), self.scale, &to.vector, to.scale)
    }
}

/// A link as seen from one of its ends.
struct Link {
    to: Handle,
    length: f32,
}

impl Link {
    /// HNSW's heuristic: a link adds little if a shorter one leads closer to its destination.
    fn is_redundant(&self, others: &[Link]) -> bool {
        others
            .iter()
            .any(|other| other.length < self.length && self.to.length_to(&other.to) < self.length)
    }
}

/// The insertion or repair of one node.
struct Task<'a> {
    store: &'a RwLock<Store>,
    options: GraphOptions,
    node: Handle,
    top_level: usize,
    /// The width of the search on level 0.
    base_ef: usize,
    /// The number of links that the node should have on level 0.
    base_degree: usize,
}

impl<'a> Task<'a> {
    fn next(store: &'a RwLock<Store>, options: GraphOptions) -> Option<Self> {
        let guard = store.read();
        let node = Handle::new(&guard, guard.next_to_link()?)?;
        let stored = guard.node(node.id);

        // A damaged node's remaining links lead to its neighborhood, so a narrow search is enough.
        let base_ef = if guard.damaged.contains(&node.id) {
            (options.ef_construction / 3).max(2 * options.m)
        } else {
            options.ef_construction
        };
        let former_degree = guard.neighbors(node.id, 0).len() + usize::from(stored.lost);
        let base_degree = former_degree.clamp(options.m, 2 * options.m);

        Some(Self {
            store,
            options,
            node,
            top_level: stored.top_level.into(),
            base_ef,
            base_degree,
        })
    }

    fn run(&self) {
        let Some(candidates) = self.find_candidates() else {
            return;
        };

        // Going upward ensures that a query never descends to a level where the node has no links.
        for (level, ids) in candidates.iter().enumerate() {
            self.link_level(level, ids);
        }

        let mut store = self.store.write();
        if self.node.resolve(&store).is_none() {
            return;
        }

        // If all candidates were freed in the meantime, the next step tries again.
        if candidates.is_empty() || !store.neighbors(self.node.id, 0).is_empty() {
            store.mark_linked(self.node.id);
        }
    }

    /// The nearest nodes on each level that the node shares with the graph, from level 0 upward.
    /// Returns `None` if removals cut the search short.
    fn find_candidates(&self) -> Option<Vec<Vec<u32>>> {
        let store = self.store.read();
        let Some(&(entry_level, entry)) = store.linked.iter().rfind(|(_, id)| *id != self.node.id)
        else {
            return Some(Vec::new());
        };
        let id_limit = store.next_id;
        drop(store);

        let elements = self.node.vector.elements();
        let length = |to: &Node| link_length(elements, self.node.scale, &to.vector, to.scale);
        let mut walk = Walk::new(entry, id_limit);
        let is_other = |id| id != self.node.id;
        let mut candidates = Vec::new();
        for level in (0..=usize::from(entry_level)).rev() {
            let ef = match level {
                0 => self.base_ef,
                _ if level <= self.top_level => self.options.ef_construction,
                _ => 2 * DESCENT_EF,
            };
            walk.enter(level, ef);
            while walk.hop(&self.store.read(), length, is_other).is_some() {}

            let nearest = walk.nearest();
            if nearest.is_empty() {
                return None;
            }
            if level <= self.top_level {
                candidates.insert(0, nearest.iter().map(|candidate| candidate.id()).collect());
            }
        }
        Some(candidates)
    }

    fn link_level(&self, level: usize, candidates: &[u32]) {
        let degree = if level == 0 {
            self.base_degree
        } else {
            self.options.m
        };
        let mut links = self.links_of(&self.node, level);

        // The second pass accepts redundant links, so that no node depends on a single neighbor.
        for (degree, is_required) in [(degree, false), (self.min_degree(), true)] {
            for &id in candidates {
                if links.len() >= degree {
                    break;
                }
                if links.iter().any(|link| link.to.id == id) {
                    continue;
                }
                let Some(to) = Handle::new(&self.store.read(), id) else {
                    continue;
                };

                let link = Link {
                    length: self.node.length_to(&to),
                    to,
                };
                if (is_required || !link.is_redundant(&links))
                    && self.add_link(level, &link, is_required).is_some()
                {
                    links.push(link);
                }
            }
        }
    }

    /// Adds a link and its reverse. Returns `None` if an end was freed or has no room for it.
    fn add_link(&self, level: usize, link: &Link, is_required: bool) -> Option<()> {
        let is_full = self.store.read().is_full(link.to.id, level);
        let displaced = if is_full {
            Some(self.choose_displaced(level, link, is_required)?)
        } else {
            None
        };

        let mut store = self.store.write();
        self.node.resolve(&store)?;
        link.to.resolve(&store)?;
        let own = self.node.id;
        let can_link = |store: &Store, id| {
            !store.is_full(own, level) && !store.neighbors(own, level).contains(&id)
        };
        if !can_link(&store, link.to.id) {
            return None;
        }

        let mut stranded = None;
        if store.is_full(link.to.id, level) {
            let displaced =
                displaced.filter(|id| store.neighbors(link.to.id, level).contains(id))?;
            store.remove_link(link.to.id, level, displaced);
            store.remove_link(displaced, level, link.to.id);
            let remaining = store.neighbors(displaced, level).len();
            stranded = (remaining < self.min_degree()).then_some(displaced);
        }

        // A displaced node that cannot spare the link stays connected through this node.
        for id in std::iter::once(link.to.id).chain(stranded) {
            if can_link(&store, id) {
                store.add_link(own, level, id);
                store.add_link(id, level, own);
            }
        }
        Some(())
    }

    /// Chooses the neighbor that the full node at the end of `new` gives up: the farthest redundant
    /// one, or else the farthest. Returns `None` if the new link is itself the least useful.
    fn choose_displaced(&self, level: usize, new: &Link, is_required: bool) -> Option<u32> {
        let mut links = self.links_of(&new.to, level);
        if !is_required {
            links.push(Link {
                to: self.node.clone(),
                length: new.length,
            });
        }
        links.sort_by(|left, right| left.length.total_cmp(&right.length));

        let mut expendable = links.iter().rev().filter(|link| {
            let degree = || self.store.read().neighbors(link.to.id, level).len();
            link.to.id == self.node.id || degree() > self.min_degree()
        });
        let redundant = expendable.clone().find(|link| link.is_redundant(&links));
        let displaced = redundant.or_else(|| expendable.next()).or(links.last())?;
        Some(displaced.to.id).filter(|&id| id != self.node.id)
    }

    fn links_of(&self, from: &Handle, level: usize) -> Vec<Link> {
        let store = self.store.read();
        let ids = from
            .resolve(&store)
            .map(|_| store.neighbors(from.id, level))
            .unwrap_or_default();
        let neighbors: Vec<_> = ids
            .iter()
            .filter_map(|&id| Handle::new(&store, id))
            .collect();
        drop(store);

        neighbors
            .into_iter()
            .map(|to| Link {
                length: from.length_to(&to),
                to,
            })
            .collect()
    }

    fn min_degree(&self) -> usize {
        self.options.m / 2
    }
}
