//! A stored vector, and the sums over its elements, with SIMD instructions chosen at run time.

use std::sync::Arc;

use pulp::{Arch, Simd, WithSimd};

/// Vectors are compared by their bits, so that one with a NaN equals itself.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Vector(Arc<[u32]>);

impl Vector {
    pub(crate) fn new(elements: &[f32]) -> Self {
        Vector(bytemuck::cast_slice(elements).into())
    }

    pub(crate) fn elements(&self) -> &[f32] {
        bytemuck::cast_slice(&self.0)
    }

    /// Whether both are clones of one vector.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    pub(crate) fn hash(&self) -> u64 {
        xxhash_rust::xxh3::xxh3_64(bytemuck::cast_slice(&self.0))
    }

    pub(crate) fn squared_distance(&self, target: &[f32]) -> f32 {
        Arch::new().dispatch(Sum::<true>(self.elements(), target))
    }

    pub(crate) fn dot_product(&self, target: &[f32]) -> f32 {
        Arch::new().dispatch(Sum::<false>(self.elements(), target))
    }
}

/// Sums the squared differences of the elements if `DIFFERENCES` is set, or else their products.
struct Sum<'a, const DIFFERENCES: bool>(&'a [f32], &'a [f32]);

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
        let (left, left_tail) = S::as_simd_f32s(self.0);
        let (right, right_tail) = S::as_simd_f32s(self.1);
        let (left_blocks, left_rest) = left.as_chunks::<4>();
        let (right_blocks, right_rest) = right.as_chunks::<4>();

        // Four independent sums hide the latency of a multiply-add.
        let mut sums = [simd.splat_f32s(0.0); 4];
        for (left, right) in left_blocks.iter().zip(right_blocks) {
            for (at, sum) in sums.iter_mut().enumerate() {
                *sum = Self::add(simd, *sum, left[at], right[at]);
            }
        }
        for (left, right) in left_rest.iter().zip(right_rest) {
            sums[0] = Self::add(simd, sums[0], *left, *right);
        }
        if !left_tail.is_empty() {
            let left = simd.partial_load_f32s(left_tail);
            let right = simd.partial_load_f32s(right_tail);
            sums[1] = Self::add(simd, sums[1], left, right);
        }

        simd.reduce_sum_f32s(simd.add_f32s(
            simd.add_f32s(sums[0], sums[1]),
            simd.add_f32s(sums[2], sums[3]),
        ))
    }
}
