//! The sort order of a large sorted set: a B+-tree of (score, member ID) pairs with subtree counts.
//!
//! Leaves store scores next to IDs, so most comparisons do not read the member. Inner nodes store
//! each child's first entry and entry count, so finding a rank, or an entry by rank, is O(log n).
//!
//! Invariants: entries ascend by score, then by the member's bytes. Positive and negative zero are
//! equal, and no score is NaN. All leaves have the same depth. Only the root may be empty. Each
//! inner node's `firsts` and `counts` always match its children.

use std::cmp::Ordering;

use super::Small;
use super::chunked::Chunked;
use super::size::alloc_size;

/// The capacity of a leaf, chosen so that it fills an allocator size class exactly (640 bytes).
const LEAF_MAX: usize = 53;
/// The maximum number of children of an inner node.
const FANOUT_MAX: usize = 32;

/// A member and its score. The slot's index is the member's ID.
#[derive(Clone, Debug)]
pub(super) struct Slot {
    pub member: Small,
    pub score: f64,
}

/// All members of a sorted set with their scores, indexed by member ID.
pub(super) type Slots = Chunked<Slot>;

/// The sort key of an entry: its score, then its member.
#[derive(Clone, Copy)]
pub(super) struct Key<'a> {
    pub score: f64,
    pub member: &'a [u8],
}

impl Key<'_> {
    /// Compares the entry (`score`, `id`) with this key.
    fn compare_entry(&self, slots: &Slots, score: f64, id: u32) -> Ordering {
        score
            .partial_cmp(&self.score)
            .unwrap_or(Ordering::Equal)
            .then_with(|| {
                let member: &[u8] = &slots.at(id as usize).member;
                member.cmp(self.member)
            })
    }
}

/// A leaf of the tree, which holds consecutive entries in sort order.
#[derive(Clone, Debug)]
pub(crate) struct Leaf {
    scores: [f64; LEAF_MAX],
    ids: [u32; LEAF_MAX],
    len: u32,
}

#[derive(Debug)]
struct Inner {
    children: Vec<Node>,
    counts: Vec<u32>,
    firsts: Vec<(f64, u32)>,
}

#[derive(Clone, Debug)]
enum Node {
    Leaf(Box<Leaf>),
    Inner(Box<Inner>),
}

#[derive(Clone, Debug)]
pub(crate) struct CountedTree {
    root: Node,
    nodes: NodeCounts,
}

/// How many nodes a tree has.
#[derive(Clone, Debug)]
struct NodeCounts {
    leaves: usize,
    inners: usize,
}

impl Default for CountedTree {
    fn default() -> Self {
        Self {
            root: Node::Leaf(Leaf::boxed()),
            nodes: NodeCounts {
                leaves: 1,
                inners: 0,
            },
        }
    }
}

impl Leaf {
    fn boxed() -> Box<Self> {
        Box::new(Self {
            scores: [0.0; LEAF_MAX],
            ids: [0; LEAF_MAX],
            len: 0,
        })
    }

    pub(super) fn len(&self) -> usize {
        self.len as usize
    }

    pub(super) fn id(&self, index: usize) -> u32 {
        self.ids[index]
    }

    fn insert(&mut self, at: usize, entry: (f64, u32)) {
        let len = self.len();
        self.scores.copy_within(at..len, at + 1);
        self.ids.copy_within(at..len, at + 1);
        (self.scores[at], self.ids[at]) = entry;
        self.len += 1;
    }

    fn remove(&mut self, at: usize) {
        let len = self.len();
        self.scores.copy_within(at + 1..len, at);
        self.ids.copy_within(at + 1..len, at);
        self.len -= 1;
    }

    /// Appends the entries of `other` from index `from` on.
    fn extend(&mut self, other: &Leaf, from: usize) {
        let len = self.len();
        let more = other.len() - from;
        self.scores[len..len + more].copy_from_slice(&other.scores[from..other.len()]);
        self.ids[len..len + more].copy_from_slice(&other.ids[from..other.len()]);
        self.len += more as u32;
    }

    /// Returns the number of leading entries that satisfy `before`, by binary search.
    fn partition(&self, mut before: impl FnMut(f64, u32) -> bool) -> usize {
        let mut low = 0;
        let mut high = self.len();
        while low < high {
            let middle = (low + high) / 2;
            if before(self.scores[middle], self.ids[middle]) {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        low
    }
}

impl Clone for Inner {
    fn clone(&self) -> Self {
        // A derived clone would lose the vectors' fixed capacity, which `HEAP_BYTES` assumes.
        let mut copy = *Self::boxed();
        copy.children.extend_from_slice(&self.children);
        copy.counts.extend_from_slice(&self.counts);
        copy.firsts.extend_from_slice(&self.firsts);
        copy
    }
}

impl Inner {
    fn boxed() -> Box<Self> {
        Box::new(Self {
            children: Vec::with_capacity(FANOUT_MAX + 1),
            counts: Vec::with_capacity(FANOUT_MAX + 1),
            firsts: Vec::with_capacity(FANOUT_MAX + 1),
        })
    }

    const HEAP_BYTES: usize = alloc_size(size_of::<Inner>())
        + alloc_size((FANOUT_MAX + 1) * size_of::<Node>())
        + alloc_size((FANOUT_MAX + 1) * size_of::<u32>())
        + alloc_size((FANOUT_MAX + 1) * size_of::<(f64, u32)>());

    fn insert(&mut self, at: usize, child: Node) {
        self.counts.insert(at, child.count());
        self.firsts.insert(at, child.first());
        self.children.insert(at, child);
    }

    fn remove(&mut self, at: usize) -> Node {
        self.counts.remove(at);
        self.firsts.remove(at);
        self.children.remove(at)
    }

    /// Returns the index of the child whose range contains `key`.
    fn child(&self, slots: &Slots, key: Key) -> usize {
        let is_at_or_before =
            |&(score, id): &(f64, u32)| key.compare_entry(slots, score, id) != Ordering::Greater;
        self.firsts
            .partition_point(is_at_or_before)
            .saturating_sub(1)
    }
}

impl Node {
    fn count(&self) -> u32 {
        match self {
            Node::Leaf(leaf) => leaf.len,
            Node::Inner(inner) => inner.counts.iter().sum(),
        }
    }

    fn first(&self) -> (f64, u32) {
        match self {
            Node::Leaf(leaf) => (leaf.scores[0], leaf.ids[0]),
            Node::Inner(inner) => inner.firsts[0],
        }
    }

    /// The node's number of entries or children, and its capacity.
    fn occupancy(&self) -> (usize, usize) {
        match self {
            Node::Leaf(leaf) => (leaf.len(), LEAF_MAX),
            Node::Inner(inner) => (inner.children.len(), FANOUT_MAX),
        }
    }

    /// Inserts an entry, without a search if it `IS_LAST`. If the node had to be split, returns its
    /// new right sibling.
    fn insert<const IS_LAST: bool>(
        &mut self,
        slots: &Slots,
        key: Key,
        id: u32,
        nodes: &mut NodeCounts,
    ) -> Option<Node> {
        match self {
            Node::Leaf(leaf) => {
                let at = if IS_LAST {
                    leaf.len()
                } else {
                    leaf.partition(|s, i| key.compare_entry(slots, s, i) == Ordering::Less)
                };
                if leaf.len() < LEAF_MAX {
                    leaf.insert(at, (key.score, id));
                    return None;
                }

                // Entries often arrive in ascending or descending order. Splitting at the end then
                // keeps the leaves full.
                let split_at = match at {
                    LEAF_MAX => LEAF_MAX,
                    0 => 0,
                    _ => LEAF_MAX / 2,
                };
                nodes.leaves += 1;
                let mut upper = Leaf::boxed();
                upper.extend(leaf, split_at);
                leaf.len = split_at as u32;

                if at < split_at || split_at == 0 {
                    leaf.insert(at, (key.score, id));
                } else {
                    upper.insert(at - split_at, (key.score, id));
                }
                Some(Node::Leaf(upper))
            }
            Node::Inner(inner) => {
                let at = if IS_LAST {
                    inner.children.len() - 1
                } else {
                    inner.child(slots, key)
                };
                let upper = inner.children[at].insert::<IS_LAST>(slots, key, id, nodes);
                inner.counts[at] += 1;
                inner.firsts[at] = inner.children[at].first();
                if let Some(upper) = upper {
                    inner.counts[at] -= upper.count();
                    inner.insert(at + 1, upper);
                }
                if inner.children.len() <= FANOUT_MAX {
                    return None;
                }

                let split_at = if at + 2 == inner.children.len() {
                    FANOUT_MAX
                } else {
                    FANOUT_MAX / 2
                };
                nodes.inners += 1;
                let mut upper = Inner::boxed();
                upper.children.extend(inner.children.drain(split_at..));
                upper.counts.extend(inner.counts.drain(split_at..));
                upper.firsts.extend(inner.firsts.drain(split_at..));
                Some(Node::Inner(upper))
            }
        }
    }

    /// Removes the entry with this key, which must exist.
    fn remove(&mut self, slots: &Slots, key: Key, nodes: &mut NodeCounts) {
        match self {
            Node::Leaf(leaf) => {
                let at = leaf.partition(|s, i| key.compare_entry(slots, s, i) == Ordering::Less);
                debug_assert!(
                    key.compare_entry(slots, leaf.scores[at], leaf.ids[at])
                        .is_eq()
                );
                leaf.remove(at);
            }
            Node::Inner(inner) => {
                let at = inner.child(slots, key);
                inner.children[at].remove(slots, key, nodes);
                inner.counts[at] -= 1;

                let (occupancy, max) = inner.children[at].occupancy();
                if occupancy == 0 {
                    nodes.subtract(&inner.remove(at));
                    return;
                }

                inner.firsts[at] = inner.children[at].first();
                if occupancy < max / 2 {
                    let fits = |other: usize| {
                        inner.children[other].occupancy().0 + occupancy <= max * 3 / 4
                    };
                    if at + 1 < inner.children.len() && fits(at + 1) {
                        inner.merge(at, nodes);
                    } else if at > 0 && fits(at - 1) {
                        inner.merge(at - 1, nodes);
                    }
                }
            }
        }
    }

    /// Sets the member ID of the entry with this key.
    fn renumber(&mut self, slots: &Slots, key: Key, id: u32) {
        match self {
            Node::Leaf(leaf) => {
                let at = leaf.partition(|s, i| key.compare_entry(slots, s, i) == Ordering::Less);
                leaf.ids[at] = id;
            }
            Node::Inner(inner) => {
                let at = inner.child(slots, key);
                inner.children[at].renumber(slots, key, id);
                inner.firsts[at] = inner.children[at].first();
            }
        }
    }
}

impl Inner {
    /// Merges child `at + 1` into child `at`.
    fn merge(&mut self, at: usize, nodes: &mut NodeCounts) {
        let upper = self.remove(at + 1);
        nodes.subtract(&upper);
        self.counts[at] += upper.count();
        match (&mut self.children[at], upper) {
            (Node::Leaf(lower), Node::Leaf(upper)) => lower.extend(&upper, 0),
            (Node::Inner(lower), Node::Inner(mut upper)) => {
                lower.children.append(&mut upper.children);
                lower.counts.append(&mut upper.counts);
                lower.firsts.append(&mut upper.firsts);
            }
            _ => unreachable!("all leaves are equally deep"),
        }
    }
}

impl NodeCounts {
    /// Updates the counts for a removed node.
    fn subtract(&mut self, node: &Node) {
        match node {
            Node::Leaf(_) => self.leaves -= 1,
            Node::Inner(_) => self.inners -= 1,
        }
    }
}

impl CountedTree {
    /// Inserts an entry whose key is absent.
    pub(super) fn insert(&mut self, slots: &Slots, key: Key, id: u32) {
        let upper = self.root.insert::<false>(slots, key, id, &mut self.nodes);
        self.grow(upper);
    }

    /// Inserts an entry that sorts after all others.
    pub(super) fn push_last(&mut self, slots: &Slots, key: Key, id: u32) {
        let upper = self.root.insert::<true>(slots, key, id, &mut self.nodes);
        self.grow(upper);
    }

    /// Adds a level if the root has been split.
    fn grow(&mut self, upper: Option<Node>) {
        let Some(upper) = upper else {
            return;
        };
        self.nodes.inners += 1;
        let lower = std::mem::replace(&mut self.root, Node::Inner(Inner::boxed()));
        if let Node::Inner(root) = &mut self.root {
            root.insert(0, lower);
            root.insert(1, upper);
        }
    }

    /// Removes the entry with this key, which must exist.
    pub(super) fn remove(&mut self, slots: &Slots, key: Key) {
        self.root.remove(slots, key, &mut self.nodes);
        while let Node::Inner(inner) = &mut self.root
            && inner.children.len() <= 1
        {
            self.nodes.inners -= 1;
            self.root = inner.children.pop().unwrap_or_else(|| {
                self.nodes.leaves += 1;
                Node::Leaf(Leaf::boxed())
            });
        }
    }

    /// Sets the member ID of the entry with this key.
    pub(super) fn renumber(&mut self, slots: &Slots, key: Key, id: u32) {
        self.root.renumber(slots, key, id);
    }

    /// Returns the number of entries that satisfy `before`. As with `partition_point`, those
    /// entries must precede all others.
    pub(super) fn partition(&self, mut before: impl FnMut(f64, u32) -> bool) -> usize {
        let mut node = &self.root;
        let mut rank = 0;
        loop {
            match node {
                Node::Leaf(leaf) => return rank + leaf.partition(before),
                Node::Inner(inner) => {
                    let at = inner
                        .firsts
                        .partition_point(|&(score, id)| before(score, id));
                    let at = at.saturating_sub(1);
                    rank += inner.counts[..at].iter().sum::<u32>() as usize;
                    node = &inner.children[at];
                }
            }
        }
    }

    /// How many entries come before this key.
    pub(super) fn rank(&self, slots: &Slots, key: Key) -> usize {
        self.partition(|score, id| key.compare_entry(slots, score, id) == Ordering::Less)
    }

    /// Returns the leaf and the index of the entry at `rank`, which must be in range.
    pub(super) fn seek(&self, mut rank: usize) -> (&Leaf, usize) {
        let mut node = &self.root;
        loop {
            match node {
                Node::Leaf(leaf) => return (leaf, rank),
                Node::Inner(inner) => {
                    let mut at = 0;
                    while rank >= inner.counts[at] as usize {
                        rank -= inner.counts[at] as usize;
                        at += 1;
                    }
                    node = &inner.children[at];
                }
            }
        }
    }

    /// Heap bytes of all nodes.
    pub(super) fn heap_bytes(&self) -> usize {
        self.nodes.leaves * alloc_size(size_of::<Leaf>()) + self.nodes.inners * Inner::HEAP_BYTES
    }
}
