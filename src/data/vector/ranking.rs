//! Orders nodes and documents by distance. Ties go to the lower id, so results are deterministic.

/// A document and the distance to the nearest of its vectors.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Neighbor {
    pub document: u32,
    pub distance: f32,
}

/// A node and its distance from the target of a search, packed so that they compare as one integer.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Candidate(i64);

impl Candidate {
    pub(crate) fn new(distance: f32, id: u32) -> Self {
        Self(i64::from(flip_negative(distance.to_bits() as i32)) << 32 | i64::from(id))
    }

    pub(crate) fn distance(self) -> f32 {
        f32::from_bits(flip_negative((self.0 >> 32) as i32) as u32)
    }

    pub(crate) fn id(self) -> u32 {
        self.0 as u32
    }
}

/// Converts between the bits of a float and an integer of the same order, as `total_cmp` does.
fn flip_negative(bits: i32) -> i32 {
    bits ^ ((bits >> 31) & i32::MAX)
}

/// Collects the nearest `limit` distinct documents within a radius.
pub(crate) struct Ranking {
    neighbors: Vec<Neighbor>,
    limit: usize,
    /// Shrinks to the distance of the last result once there are enough results.
    radius: f32,
    is_compact: bool,
}

impl Ranking {
    pub(crate) fn new(limit: usize, radius: f32) -> Self {
        Self {
            neighbors: Vec::new(),
            limit,
            radius,
            is_compact: true,
        }
    }

    pub(crate) fn admits(&self, distance: f32) -> bool {
        distance <= self.radius
    }

    pub(crate) fn offer(&mut self, document: u32, distance: f32) {
        if self.admits(distance) {
            self.neighbors.push(Neighbor { document, distance });
            self.is_compact = false;
            if self.neighbors.len() / 2 > self.limit {
                self.compact();
            }
        }
    }

    pub(crate) fn is_full(&mut self) -> bool {
        self.compact();
        self.neighbors.len() == self.limit
    }

    pub(crate) fn results(&mut self) -> Vec<Neighbor> {
        self.compact();
        self.neighbors.clone()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.neighbors.capacity() * size_of::<Neighbor>()
    }

    /// Sorts the results, drops those beyond the limit, and shrinks the radius.
    pub(crate) fn compact(&mut self) {
        if std::mem::replace(&mut self.is_compact, true) {
            return;
        }

        let rank = |neighbor: &Neighbor| Candidate::new(neighbor.distance, neighbor.document);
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
