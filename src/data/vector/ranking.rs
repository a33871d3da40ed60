//! Orders nodes and documents by distance. Ties go to the lower id, so results are deterministic.

use std::cmp::Ordering;

/// A document and the distance to the nearest of its vectors.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Neighbor {
    pub document: u32,
    pub distance: f32,
}

/// A node and its distance from the target of a search.
#[derive(Clone, Copy, PartialEq)]
pub(crate) struct Candidate {
    pub(crate) distance: f32,
    pub(crate) id: u32,
}

impl Eq for Candidate {}

impl Ord for Candidate {
    fn cmp(&self, other: &Self) -> Ordering {
        self.distance
            .total_cmp(&other.distance)
            .then(self.id.cmp(&other.id))
    }
}

impl PartialOrd for Candidate {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// Collects the nearest `limit` distinct documents within a radius.
pub(crate) struct Ranking {
    neighbors: Vec<Neighbor>,
    limit: usize,
    /// Shrinks to the distance of the last result once there are enough results.
    radius: f32,
}

impl Ranking {
    pub(crate) fn new(limit: usize, radius: f32) -> Self {
        Self {
            neighbors: Vec::new(),
            limit,
            radius,
        }
    }

    pub(crate) fn admits(&self, distance: f32) -> bool {
        distance <= self.radius
    }

    pub(crate) fn offer(&mut self, document: u32, distance: f32) {
        if self.admits(distance) {
            self.neighbors.push(Neighbor { document, distance });
            if self.neighbors.len() / 2 > self.limit {
                self.compact();
            }
        }
    }

    pub(crate) fn is_full(&mut self) -> bool {
        self.compact();
        self.neighbors.len() == self.limit
    }

    pub(crate) fn finish(mut self) -> Vec<Neighbor> {
        self.compact();
        self.neighbors
    }

    fn compact(&mut self) {
        let rank = |neighbor: &Neighbor| Candidate {
            distance: neighbor.distance,
            id: neighbor.document,
        };
        self.neighbors
            .sort_unstable_by_key(|neighbor| (neighbor.document, rank(neighbor)));
        self.neighbors.dedup_by_key(|neighbor| neighbor.document);

        self.neighbors.sort_unstable_by_key(rank);
        self.neighbors.truncate(self.limit);
        if self.neighbors.len() == self.limit
            && let Some(last) = self.neighbors.last()
        {
            self.radius = last.distance;
        }
    }
}
