//! Distances between vectors, with SIMD instructions that are chosen at run time.
//!
//! A distance is never NaN: an undefined one is infinite, so that it sorts last.

use std::sync::Arc;

use pulp::{Arch, Simd, WithSimd};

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
    /// Copies a vector into the form that [`Self::distance`] expects.
    pub(crate) fn prepare(self, vector: &[f32]) -> Arc<[f32]> {
        if self != Self::Cosine {
            return vector.into();
        }

        // The square of an `f32` can neither overflow nor vanish in an `f64`.
        let elements = vector.iter().copied().map(f64::from);
        let squares: f64 = elements.clone().map(|element| element * element).sum();
        let scale = if squares > 0.0 {
            squares.sqrt().recip()
        } else {
            1.0
        };
        elements.map(|element| (element * scale) as f32).collect()
    }

    /// The distance between two prepared vectors.
    pub(crate) fn distance(self, left: &[f32], right: &[f32]) -> f32 {
        let squared_distance = || Arch::new().dispatch(Sum::<true> { left, right });
        let dot_product = || Arch::new().dispatch(Sum::<false> { left, right });

        let distance = match self {
            Self::L2 => squared_distance(),
            Self::InnerProduct => 1.0 - dot_product(),
            Self::Cosine => match 1.0 - dot_product() {
                // This is equivalent for unit vectors, and exactly zero for equal ones.
                ..SMALL_COSINE_DISTANCE => squared_distance() / 2.0,
                distance => distance.clamp(0.0, 2.0),
            },
        };
        if distance.is_nan() {
            f32::INFINITY
        } else {
            distance
        }
    }
}

/// Sums the squared differences of the elements if `DIFFERENCES` is set, or else their products.
struct Sum<'a, const DIFFERENCES: bool> {
    left: &'a [f32],
    right: &'a [f32],
}

impl<const DIFFERENCES: bool> Sum<'_, DIFFERENCES> {
    #[inline(always)]
    fn add<S: Simd>(simd: S, sum: S::f32s, left: S::f32s, right: S::f32s) -> S::f32s {
        if DIFFERENCES {
            let difference = simd.sub_f32s(left, right);
            simd.mul_add_e_f32s(difference, difference, sum)
        } else {
            simd.mul_add_e_f32s(left, right, sum)
        }
    }
}

impl<const DIFFERENCES: bool> WithSimd for Sum<'_, DIFFERENCES> {
    type Output = f32;

    #[inline(always)]
    fn with_simd<S: Simd>(self, simd: S) -> f32 {
        let (left, left_tail) = S::as_simd_f32s(self.left);
        let (right, right_tail) = S::as_simd_f32s(self.right);
        let (left_blocks, left_rest) = left.as_chunks::<4>();
        let (right_blocks, right_rest) = right.as_chunks::<4>();

        // Four independent sums hide the latency of a multiply-add.
        let mut sums = [simd.splat_f32s(0.0); 4];
        for (left, right) in left_blocks.iter().zip(right_blocks) {
            for at in 0..4 {
                sums[at] = Self::add(simd, sums[at], left[at], right[at]);
            }
        }

        let mut sum = simd.add_f32s(
            simd.add_f32s(sums[0], sums[1]),
            simd.add_f32s(sums[2], sums[3]),
        );
        for (&left, &right) in left_rest.iter().zip(right_rest) {
            sum = Self::add(simd, sum, left, right);
        }
        if !left_tail.is_empty() {
            let left = simd.partial_load_f32s(left_tail);
            let right = simd.partial_load_f32s(right_tail);
            sum = Self::add(simd, sum, left, right);
        }
        simd.reduce_sum_f32s(sum)
    }
}
