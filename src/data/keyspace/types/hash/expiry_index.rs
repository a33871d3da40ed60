//! An index that finds and counts the expired (*due*) fields of a large hash. It uses about one
//! byte per field.
//!
//! The index stores no fields. The table's buckets are the leaves of a binary trie over hash
//! prefixes, and the index keeps a summary of the expiry times under each node of that trie. Due
//! fields are found by descending to a bucket and reading it. A change reads at most one bucket and
//! updates one path.
//!
//! Invariants: the node for the hash prefix `p` of `d` bits is at index `2^d + p`. The summaries of
//! each bucket's node and of its ancestors are always up to date. Nodes below a bucket's node are
//! stale and never read.

use smallvec::SmallVec;

use super::pair::Pair;
use crate::types::hash_table::Table;
use crate::types::size::{alloc_size, vec_bytes};

const ROOT: usize = 1;

/// The number of expiring fields in a part of the hash, with their earliest and latest expiry
/// times.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Summary {
    pub count: usize,
    pub earliest: u64,
    pub latest: u64,
}

impl Summary {
    const NONE: Summary = Summary {
        count: 0,
        earliest: u64::MAX,
        latest: 0,
    };

    /// The summary of one field. An `at` of 0 means that the field does not expire.
    fn of(at: u64) -> Summary {
        match at {
            0 => Summary::NONE,
            _ => Summary {
                count: 1,
                earliest: at,
                latest: at,
            },
        }
    }

    fn merge(self, other: Summary) -> Summary {
        Summary {
            count: self.count + other.count,
            earliest: self.earliest.min(other.earliest),
            latest: self.latest.max(other.latest),
        }
    }

    /// Updates a bucket's summary after the time `old_at` has been removed. `pairs` is the bucket's
    /// current content.
    fn without(mut self, old_at: u64, pairs: &[Pair]) -> Summary {
        self.count -= 1;
        if old_at != self.earliest && old_at != self.latest {
            return self;
        }

        let mut found = Summary::NONE;
        for at in pairs.iter().map(Pair::expiry) {
            // If another field has the same time, the bounds are unchanged. That is common, and
            // stopping early saves a cache miss for each remaining field.
            if at == old_at {
                return self;
            }
            found = found.merge(Summary::of(at));
        }
        found
    }
}

#[derive(Clone, Debug)]
pub(crate) struct ExpiryIndex {
    nodes: Vec<Summary>,
}

/// A field was added, removed or given another expiry time.
pub(super) struct Change {
    /// The hash of the field.
    pub hash: u64,
    /// The depth (hash prefix length) of the field's bucket before the change.
    pub depth: u32,
    /// The old and the new expiry time. 0 means that the field has none or does not exist.
    pub old_at: u64,
    pub at: u64,
}

fn node_of(hash: u64, depth: u32) -> usize {
    // Shift in two steps, because at depth 0 a single shift by 64 bits would overflow.
    (1 << depth) | (hash >> 1 >> (63 - depth)) as usize
}

/// Returns the fields of the bucket that corresponds to a trie node, or `None` for an inner node.
fn bucket_at(table: &Table<Pair>, node: usize) -> Option<&[Pair]> {
    let depth = node.ilog2();
    let (bucket_depth, pairs) = table.bucket((node as u64) << 1 << (63 - depth));
    (bucket_depth <= depth).then_some(pairs)
}

impl ExpiryIndex {
    /// Creates the index for a table in which no field has an expiry time yet.
    pub(super) fn new(table: &Table<Pair>) -> Self {
        Self {
            nodes: vec![Summary::NONE; 2 << table.depth()],
        }
    }

    /// The summary of the whole hash.
    pub(super) fn total(&self) -> Summary {
        self.nodes[ROOT]
    }

    pub(super) fn heap_bytes(&self) -> usize {
        alloc_size(size_of::<Self>()) + vec_bytes(&self.nodes)
    }

    /// Records a change that was just made to `table`.
    pub(super) fn update(&mut self, table: &Table<Pair>, change: &Change) {
        let &Change {
            hash, old_at, at, ..
        } = change;
        let len = 2 << table.depth();
        if len != self.nodes.len() {
            self.nodes.resize(len, Summary::NONE);
            self.nodes.shrink_to_fit();
        }

        // If the change split the field's bucket, rebuild its nodes. If it merged two buckets,
        // their parent node already summarizes both.
        let (depth, pairs) = table.bucket(hash);
        let mut node = node_of(hash, depth.min(change.depth));
        if depth > change.depth {
            self.rebuild(table, node);
        } else if old_at == at {
            return;
        } else {
            let summary = self.nodes[node].merge(Summary::of(at));
            self.nodes[node] = match old_at {
                0 => summary,
                _ => summary.without(old_at, pairs),
            };
        }

        while node > ROOT {
            self.nodes[node / 2] = self.nodes[node].merge(self.nodes[node ^ 1]);
            node /= 2;
        }
    }

    /// Recomputes the nodes of a bucket that was split.
    fn rebuild(&mut self, table: &Table<Pair>, node: usize) -> Summary {
        let summary = match bucket_at(table, node) {
            Some(pairs) => {
                let each = pairs.iter().map(|pair| Summary::of(pair.expiry()));
                each.fold(Summary::NONE, Summary::merge)
            }
            None => {
                let lower = self.rebuild(table, 2 * node);
                lower.merge(self.rebuild(table, 2 * node + 1))
            }
        };
        self.nodes[node] = summary;
        summary
    }

    /// Iterates over the buckets that have an expired field, starting with the bucket of the
    /// earliest expiry time.
    pub(crate) fn due_buckets<'a>(
        &'a self,
        table: &'a Table<Pair>,
        now_ms: u64,
    ) -> impl Iterator<Item = &'a [Pair]> {
        let mut stack: SmallVec<usize, 32> = SmallVec::from([ROOT]);
        std::iter::from_fn(move || {
            loop {
                let node = stack.pop()?;
                if self.nodes[node].earliest > now_ms {
                    continue;
                }
                if let Some(pairs) = bucket_at(table, node) {
                    return Some(pairs);
                }

                let upper_first = self.nodes[2 * node + 1].earliest < self.nodes[2 * node].earliest;
                let first = 2 * node + usize::from(upper_first);
                stack.extend([first ^ 1, first]);
            }
        })
    }

    /// Counts the expired fields. It reads only buckets that have both past and future expiry
    /// times, and returns a partial count after reading `buckets_max` of them.
    pub(super) fn count_due(
        &self,
        table: &Table<Pair>,
        now_ms: u64,
        mut buckets_max: usize,
    ) -> usize {
        let mut stack: SmallVec<usize, 32> = SmallVec::from([ROOT]);
        let mut count = 0;

        while buckets_max > 0
            && let Some(node) = stack.pop()
        {
            let summary = self.nodes[node];
            if summary.latest <= now_ms {
                count += summary.count;
            } else if summary.earliest <= now_ms {
                let Some(pairs) = bucket_at(table, node) else {
                    stack.extend([2 * node, 2 * node + 1]);
                    continue;
                };
                let times = pairs.iter().map(Pair::expiry);
                count += times.filter(|at| (1..=now_ms).contains(at)).count();
                buckets_max -= 1;
            }
        }
        count
    }
}
