//! The distances that queries return, and those by which links are chosen.
//!
//! A distance is never NaN: an undefined one is infinite, so that it sorts last.

use crate::vector::Vector;

/// Below this cosine distance, the rounding error of a dot product is significant.
const SMALL_COSINE_DISTANCE: f32 = 1e-4;

/// How the distance between two vectors is measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Metric {
    /// The square of the Euclidean distance.
    L2,
    /// One minus the inner product.
    InnerProduct,
    /// One minus the cosine of the angle. A zero vector is at distance 1 from every vector.
    Cosine,
}

impl Metric {
    /// Copies a vector into the form that distances need.
    pub(crate) fn prepare(self, vector: &[f32]) -> Vec<f32> {
        if self != Self::Cosine {
            return vector.to_vec();
        }

        let squares = squared_length(vector);
        let scale = if squares > 0.0 {
            squares.sqrt().recip()
        } else {
            1.0
        };
        vector
            .iter()
            .map(|&x| (f64::from(x) * scale) as f32)
            .collect()
    }

    /// The distance between a prepared vector and a stored one.
    pub(crate) fn distance(self, target: &[f32], vector: &Vector) -> f32 {
        let squared_distance = || vector.squared_distance(target);
        let dot_product = || vector.dot_product(target);

        or_infinite(match self {
            Self::L2 => squared_distance(),
            Self::InnerProduct => 1.0 - dot_product(),
            Self::Cosine => match 1.0 - dot_product() {
                // This is equivalent for unit vectors, and exactly zero for equal ones.
                ..SMALL_COSINE_DISTANCE => squared_distance() / 2.0,
                distance => distance.clamp(0.0, 2.0),
            },
        })
    }

    /// A vector's factor in the length of its links, or `None` if it has no meaningful neighbors.
    ///
    /// The length of a link is its squared Euclidean length times the factors of both ends. The
    /// inner product itself will not do: all nodes would compete for the links of the few longest
    /// vectors. Its factor gives the distance after each vector is divided by its squared length
    /// (Zhou et al., "Möbius Transformation for Fast Inner Product Search on Graph", 2019). The
    /// long vectors, which are the likely results, are then close together, and others lead to
    /// them.
    pub(crate) fn link_scale(self, vector: &[f32]) -> Option<f32> {
        let squares = squared_length(vector);
        match self {
            Self::InnerProduct => Some(squares.recip() as f32).filter(|scale| scale.is_normal()),
            _ => squares.is_finite().then_some(1.0),
        }
    }
}

/// See [`Metric::link_scale`].
pub(crate) fn link_length(from: &[f32], from_scale: f32, to: &Vector, to_scale: f32) -> f32 {
    or_infinite(to.squared_distance(from) * from_scale * to_scale)
}

/// The square of an `f32` can neither overflow nor vanish in an `f64`.
fn squared_length(vector: &[f32]) -> f64 {
    let square = |element: &f32| f64::from(*element).powi(2);
    let (blocks, rest) = vector.as_chunks::<8>();

    // Independent sums let the compiler use SIMD instructions.
    let mut sums = [0.0; 8];
    for block in blocks {
        for (sum, element) in sums.iter_mut().zip(block) {
            *sum += square(element);
        }
    }
    sums.into_iter().chain(rest.iter().map(square)).sum()
}

fn or_infinite(distance: f32) -> f32 {
    if distance.is_nan() {
        f32::INFINITY
    } else {
        distance
    }
}
