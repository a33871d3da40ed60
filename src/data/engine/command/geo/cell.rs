//! Converts between positions and geohash cells, which interleave the bits of both coordinates.
//!
//! Invariant: floating-point operations run in the same order as in Redis 7.2, so that scores and
//! positions match bit for bit. A cell's even bits encode its latitude, and its odd bits its
//! longitude.

/// Number of bits per coordinate in a sorted set score, which is the highest geohash precision.
pub(crate) const STEP_MAX: u32 = 26;

/// Longitudes that can be indexed, in degrees.
pub(crate) const LONGITUDE: Span = Span {
    min: -180.0,
    max: 180.0,
};
/// Latitudes that can be indexed, in degrees. These are the limits of Web Mercator.
pub(crate) const LATITUDE: Span = Span {
    min: -85.05112878,
    max: 85.05112878,
};

const ODD: u64 = 0xaaaa_aaaa_aaaa_aaaa;
const EVEN: u64 = 0x5555_5555_5555_5555;

/// A closed interval of degrees.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Span {
    pub min: f64,
    pub max: f64,
}

impl Span {
    pub(super) fn contains(&self, degrees: f64) -> bool {
        (self.min..=self.max).contains(&degrees)
    }

    /// Divides the span into 2^`step` parts, and returns the index of the part that contains
    /// `degrees`.
    fn index(&self, degrees: f64, step: u32) -> u32 {
        let offset = (degrees - self.min) / (self.max - self.min);
        (offset * (1u64 << step) as f64) as u32
    }

    /// Divides the span into 2^`step` parts, and returns the part at `index`.
    fn part(&self, index: u32, step: u32) -> Span {
        let scale = self.max - self.min;
        let parts = (1u64 << step) as f64;
        let edge = |index: u32| self.min + (f64::from(index) / parts) * scale;
        Span {
            min: edge(index),
            max: edge(index.wrapping_add(1)),
        }
    }

    fn middle(&self, of: Span) -> f64 {
        ((of.min + of.max) / 2.0).clamp(self.min, self.max)
    }
}

/// A position in degrees.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Position {
    pub longitude: f64,
    pub latitude: f64,
}

impl Position {
    /// Decodes a sorted set score into a position. Every score is accepted, even one that GEOADD
    /// cannot produce.
    pub(crate) fn from_score(score: f64) -> Position {
        // Match C's conversion on x86-64: a negative score wraps, and one that is too large becomes
        // 0.
        let bits = if score < 0.0 {
            score as i64 as u64
        } else if score < 2f64.powi(64) {
            score as u64
        } else {
            0
        };

        let (longitude, latitude) = Cell {
            bits,
            step: STEP_MAX,
        }
        .area();
        Position {
            longitude: LONGITUDE.middle(longitude),
            latitude: LATITUDE.middle(latitude),
        }
    }

    /// The score under which a sorted set keeps this position.
    pub(super) fn score(&self) -> f64 {
        Cell::around(*self, STEP_MAX).first_score()
    }

    /// Returns the standard 11-character geohash. A score has enough bits for only 10 characters,
    /// so the last is always `0`.
    pub(crate) fn geohash(&self) -> [u8; 11] {
        const ALPHABET: &[u8; 32] = b"0123456789bcdefghjkmnpqrstuvwxyz";
        let whole = Span {
            min: -90.0,
            max: 90.0,
        };
        let bits = Cell::within(LONGITUDE, whole, *self, STEP_MAX).bits;
        let mut text = [b'0'; 11];
        for (at, character) in text.iter_mut().take(10).enumerate() {
            *character = ALPHABET[(bits >> (47 - 5 * at)) as usize & 31];
        }
        text
    }
}

/// A geohash cell: a rectangle of the map, identified by the first `step` bits of each coordinate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Cell {
    bits: u64,
    step: u32,
}

impl Cell {
    /// Returns the cell that contains `position`, at a precision of `step` bits per coordinate.
    pub(super) fn around(position: Position, step: u32) -> Cell {
        Cell::within(LONGITUDE, LATITUDE, position, step)
    }

    fn within(longitude: Span, latitude: Span, position: Position, step: u32) -> Cell {
        let odd = spread(longitude.index(position.longitude, step)) << 1;
        let bits = spread(latitude.index(position.latitude, step)) | odd;
        Cell { bits, step }
    }

    /// Returns the cell's longitude range and latitude range.
    pub(crate) fn area(&self) -> (Span, Span) {
        (
            LONGITUDE.part(gather(self.bits >> 1), self.step),
            LATITUDE.part(gather(self.bits), self.step),
        )
    }

    /// Returns the lowest score of any position in this cell.
    pub(crate) fn first_score(&self) -> f64 {
        (self.bits << (52 - 2 * self.step)) as f64
    }

    /// Returns the exclusive upper bound of the scores in this cell.
    pub(crate) fn end_score(&self) -> f64 {
        let next = Cell {
            bits: self.bits.wrapping_add(1),
            ..*self
        };
        next.first_score()
    }

    /// Returns the adjacent cell in the direction given by `east` and `north`, each -1, 0 or 1. The
    /// map wraps around at its edges.
    pub(super) fn neighbor(&self, east: i32, north: i32) -> Cell {
        let unused = 64 - 2 * self.step;
        Cell {
            bits: step_coordinate(self.bits, ODD, unused, east)
                | step_coordinate(self.bits, EVEN, unused, north),
            ..*self
        }
    }
}

/// Adds `by` (-1, 0 or 1) to one of the two coordinates interleaved in `bits`, selected by `mask`,
/// and returns that coordinate's bits. It wraps around instead of carrying into the top `unused`
/// bits.
fn step_coordinate(bits: u64, mask: u64, unused: u32, by: i32) -> u64 {
    let own = bits & mask;
    let others = !mask >> unused;
    let moved = match by {
        0 => return own,
        1.. => own.wrapping_add(others + 1),
        _ => (own | others).wrapping_sub(others + 1),
    };
    moved & (mask >> unused)
}

const SPREAD_MASKS: [(u32, u64); 5] = [
    (16, 0x0000_ffff_0000_ffff),
    (8, 0x00ff_00ff_00ff_00ff),
    (4, 0x0f0f_0f0f_0f0f_0f0f),
    (2, 0x3333_3333_3333_3333),
    (1, EVEN),
];

/// Spreads a number's bits over the even bit positions.
fn spread(number: u32) -> u64 {
    SPREAD_MASKS
        .iter()
        .fold(u64::from(number), |bits, &(by, mask)| {
            (bits | (bits << by)) & mask
        })
}

/// The inverse of `spread`.
fn gather(bits: u64) -> u32 {
    let joined = SPREAD_MASKS.iter().rev().fold(bits, |bits, &(by, mask)| {
        let bits = bits & mask;
        bits | (bits >> by)
    });
    joined as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spreading_and_gathering_are_inverse() {
        for number in [0, 1, 2, 3, 0x1234_5678, u32::MAX] {
            assert_eq!(gather(spread(number)), number);
            assert_eq!(gather(spread(number) | ODD), number);
        }
    }

    #[test]
    fn neighbors_wrap_around_and_lead_back() {
        for step in [1, 2, 13, 26] {
            let position = Position {
                longitude: 179.999,
                latitude: -85.0,
            };
            let cell = Cell::around(position, step);
            for (east, north) in [(1, 0), (0, 1), (-1, 1), (1, -1), (-1, -1)] {
                let neighbor = cell.neighbor(east, north);
                assert_ne!(neighbor, cell);
                assert_eq!(neighbor.neighbor(-east, -north), cell);
            }
        }
    }
}
