//! A stored vector, and the sums over its elements, with SIMD instructions chosen at run time.
//!
//! A search of the graph waits mostly for memory. So the upper 16 bits of all elements are stored
//! before the lower 16 bits: the first half alone gives each element to within 1%, and both halves
//! give it exactly. Word `i` of each half has the bits of the elements `i` and `i + words`.

use std::sync::Arc;

use pulp::{Arch, Simd, WithSimd};

const UPPER_BITS: u32 = 0xffff_0000;

/// Which bits of a stored vector a sum reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Precision {
    Coarse,
    Exact,
}

/// Vectors are compared by their bits, so that one with a NaN equals itself.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Vector(Arc<[u32]>);

impl Vector {
    /// Stores an even number of elements.
    pub(crate) fn new(elements: &[f32]) -> Self {
        let (front, back) = elements.split_at(elements.len() / 2);
        let pairs = || {
            front
                .iter()
                .zip(back)
                .map(|(a, b)| (a.to_bits(), b.to_bits()))
        };

        let upper = pairs().map(|(first, second)| first & UPPER_BITS | second >> 16);
        let lower = pairs().map(|(first, second)| first << 16 | second & !UPPER_BITS);
        Vector(upper.chain(lower).collect())
    }

    pub(crate) fn elements(&self) -> Vec<f32> {
        let (upper, lower) = self.0.split_at(self.0.len() / 2);
        let words = || upper.iter().zip(lower);

        let front = words().map(|(upper, lower)| upper & UPPER_BITS | lower >> 16);
        let back = words().map(|(upper, lower)| upper << 16 | lower & !UPPER_BITS);
        front.chain(back).map(f32::from_bits).collect()
    }

    /// The memory that a sum reads.
    pub(crate) fn words(&self, precision: Precision) -> &[u32] {
        match precision {
            Precision::Coarse => &self.0[..self.0.len() / 2],
            Precision::Exact => &self.0,
        }
    }

    /// Whether both are clones of one vector.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    pub(crate) fn hash(&self) -> u64 {
        xxhash_rust::xxh3::xxh3_64(bytemuck::cast_slice(&self.0))
    }

    pub(crate) fn squared_distance(&self, target: &[f32], precision: Precision) -> f32 {
        self.sum::<true>(target, precision)
    }

    pub(crate) fn dot_product(&self, target: &[f32], precision: Precision) -> f32 {
        self.sum::<false>(target, precision)
    }

    fn sum<const DIFFERENCES: bool>(&self, target: &[f32], precision: Precision) -> f32 {
        let words = &self.0;
        match precision {
            Precision::Coarse => Arch::new().dispatch(Sum::<DIFFERENCES, false> { words, target }),
            Precision::Exact => Arch::new().dispatch(Sum::<DIFFERENCES, true> { words, target }),
        }
    }
}

/// Sums the squared differences of the elements if `DIFFERENCES` is set, or else their products.
struct Sum<'a, const DIFFERENCES: bool, const EXACT: bool> {
    words: &'a [u32],
    target: &'a [f32],
}

impl<const DIFFERENCES: bool, const EXACT: bool> Sum<'_, DIFFERENCES, EXACT> {
    /// Adds the terms for the two elements of each word to the two sums.
    #[inline(always)]
    fn add<S: Simd>(
        simd: S,
        sums: &mut [S::f32s; 2],
        upper: S::u32s,
        lower: impl Fn() -> S::u32s,
        targets: [S::f32s; 2],
    ) {
        let shift = simd.splat_u32s(16);
        let mut first = simd.and_u32s(upper, simd.splat_u32s(UPPER_BITS));
        let mut second = simd.wrapping_dyn_shl_u32s(upper, shift);
        if EXACT {
            first = simd.or_u32s(first, simd.wrapping_dyn_shr_u32s(lower(), shift));
            second = simd.or_u32s(second, simd.and_u32s(lower(), simd.splat_u32s(!UPPER_BITS)));
        }

        for (at, bits) in [first, second].into_iter().enumerate() {
            let element = simd.transmute_f32s_u32s(bits);
            sums[at] = if DIFFERENCES {
                let difference = simd.sub_f32s(element, targets[at]);
                simd.mul_add_e_f32s(difference, difference, sums[at])
            } else {
                simd.mul_add_e_f32s(element, targets[at], sums[at])
            };
        }
    }
}

impl<const DIFFERENCES: bool, const EXACT: bool> WithSimd for Sum<'_, DIFFERENCES, EXACT> {
    type Output = f32;

    #[inline(always)]
    fn with_simd<S: Simd>(self, simd: S) -> f32 {
        let half = self.words.len() / 2;
        let (upper, upper_tail) = S::as_simd_u32s(&self.words[..half]);
        let (lower, lower_tail) = S::as_simd_u32s(&self.words[half..][..half]);
        let (front, front_tail) = S::as_simd_f32s(&self.target[..half]);
        let (back, back_tail) = S::as_simd_f32s(&self.target[half..][..half]);

        // Four independent sums hide the latency of a multiply-add.
        let mut sums = [simd.splat_f32s(0.0); 2];
        let mut other_sums = sums;
        for (((upper, lower), front), back) in upper.iter().zip(lower).zip(front).zip(back) {
            Self::add(simd, &mut sums, *upper, || *lower, [*front, *back]);
            std::mem::swap(&mut sums, &mut other_sums);
        }
        if !upper_tail.is_empty() {
            let upper = simd.partial_load_u32s(upper_tail);
            let lower = || simd.partial_load_u32s(lower_tail);
            let front = simd.partial_load_f32s(front_tail);
            let back = simd.partial_load_f32s(back_tail);
            Self::add(simd, &mut sums, upper, lower, [front, back]);
        }

        simd.reduce_sum_f32s(simd.add_f32s(
            simd.add_f32s(sums[0], sums[1]),
            simd.add_f32s(other_sums[0], other_sums[1]),
        ))
    }
}
