//! The 8-bit copy of a vector, from which a walk of the graph estimates distances.
//!
//! Each vector is rounded to even steps between its own lowest and highest element. That needs no
//! training, so a copy never depends on other vectors. A query is rounded likewise, to 13 bits.
//!
//! Invariant: the exact distance is never below [`Estimator::lower_bound`].

use crate::Metric;
use crate::limits::QUANTIZED_DIMENSIONS_MIN;

/// The largest magnitude of a code, in a stored vector and in a query.
const STORED_CODE_MAX: f32 = 127.0;
const QUERY_CODE_MAX: f32 = 4095.0;
/// Codes are padded with zeros to a multiple of this.
const BLOCK_LEN: usize = 16;
/// This many products of codes cannot overflow an `i32`.
const PRODUCTS_PER_SUM: usize = 4096;
const HEADER_WORDS: usize = 5;
/// Covers the relative rounding errors of a header and of an exact distance.
const ROUNDING: f64 = 1e-6;

/// An element of the rounded vector is `mean + step * (code - mean_code)`. Keeping the mean apart
/// preserves the precision of vectors that are far from the origin.
#[derive(Clone, Copy)]
struct Header {
    mean: f64,
    step: f64,
    mean_code: f64,
    /// The sum of the squares of the rounded elements, each without the mean.
    squares: f64,
    /// At least the Euclidean distance between the vector and the rounded one.
    error: f64,
}

impl Header {
    fn read(copy: &[u32]) -> Self {
        let words = &copy[..HEADER_WORDS];
        let number = |at: usize| f64::from(f32::from_bits(words[at]));
        Self {
            mean: number(0),
            step: number(1),
            mean_code: number(2),
            squares: number(3).powi(2),
            error: number(4),
        }
    }

    fn words(self) -> [u32; HEADER_WORDS] {
        // The squares themselves could overflow or vanish in an `f32`.
        let root = self.squares.sqrt();
        [self.mean, self.step, self.mean_code, root, self.error].map(|x| (x as f32).to_bits())
    }

    fn length(self, dimensions: f64) -> f64 {
        (self.squares + dimensions * self.mean.powi(2)).sqrt()
    }
}

fn quantize(metric: Metric, vector: &[f32], code_max: f32) -> (Header, Vec<i16>) {
    /// Adding this rounds a small number, and leaves the integer in the lowest bits of the sum.
    const ROUNDER: f64 = (3u64 << 51) as f64;

    let mut lowest = f32::INFINITY;
    let mut highest = f32::NEG_INFINITY;
    for &element in vector {
        lowest = if element < lowest { element } else { lowest };
        highest = if element > highest { element } else { highest };
    }
    let middle = f64::midpoint(lowest.into(), highest.into());
    let step = ((f64::from(highest) - middle) / f64::from(code_max)).max(f32::MIN_POSITIVE.into());
    let scale = step.recip();

    let mut codes = vec![0; vector.len().next_multiple_of(BLOCK_LEN)];
    let mut code_sum = 0;
    let mut code_squares = 0;
    let mut error_squares = 0.0;
    for (code, &element) in codes.iter_mut().zip(vector) {
        let steps = (f64::from(element) - middle) * scale;
        let rounded = steps + ROUNDER;
        *code = rounded.to_bits() as i16;
        code_sum += i64::from(*code);
        code_squares += i64::from(*code).pow(2);
        error_squares += (rounded - ROUNDER - steps).powi(2);
    }

    let dimensions = vector.len() as f64;
    let mean_code = code_sum as f64 / dimensions;
    let mut header = Header {
        mean: middle + step * mean_code,
        step,
        mean_code,
        squares: (code_squares as f64 - code_sum as f64 * mean_code) * step.powi(2),
        error: (f64::sqrt(error_squares) + (code_squares as f64 * ROUNDING).sqrt()) * step,
    };
    header.error += header.length(dimensions) * ROUNDING;

    // A zero vector counts as a unit vector that is orthogonal to all others.
    if metric == Metric::Cosine && lowest == 0.0 && highest == 0.0 {
        header.squares = 1.0;
    }
    (header, codes)
}

/// The size of a copy. Vectors with few dimensions have none.
pub(crate) fn words(dimensions: usize) -> usize {
    if dimensions < QUANTIZED_DIMENSIONS_MIN {
        return 0;
    }
    HEADER_WORDS + dimensions.next_multiple_of(BLOCK_LEN) / size_of::<u32>()
}

/// Writes the copy of a prepared vector into as many zeros as [`words`] returns, or into none.
pub(crate) fn write(metric: Metric, vector: &[f32], copy: &mut [u32]) {
    let Some((header_words, code_words)) = copy.split_first_chunk_mut() else {
        return;
    };

    let (header, codes) = quantize(metric, vector, STORED_CODE_MAX);
    *header_words = header.words();
    let bytes: &mut [i8] = bytemuck::cast_slice_mut(code_words);
    for (byte, code) in bytes.iter_mut().zip(codes) {
        *byte = code as i8;
    }
}

/// Estimates the distances from one query to stored vectors.
pub(crate) struct Estimator {
    metric: Metric,
    dimensions: f64,
    header: Header,
    codes: Vec<i16>,
}

impl Estimator {
    /// Returns `None` if vectors of the target's dimensions have no copy.
    pub(crate) fn new(metric: Metric, target: &[f32]) -> Option<Self> {
        if words(target.len()) == 0 {
            return None;
        }

        let (header, codes) = quantize(metric, target, QUERY_CODE_MAX);
        Some(Self {
            metric,
            dimensions: target.len() as f64,
            header,
            codes,
        })
    }

    /// The distance between the two rounded vectors.
    #[inline]
    pub(crate) fn estimate(&self, copy: &[u32]) -> f32 {
        let codes: &[i8] = bytemuck::cast_slice(&copy[HEADER_WORDS..]);
        let mut products = 0;
        for (at, stored) in codes.chunks(PRODUCTS_PER_SUM).enumerate() {
            products += i64::from(dot_product(&self.codes[at * PRODUCTS_PER_SUM..], stored));
        }

        let query = &self.header;
        let stored = Header::read(copy);
        let centered = products as f64 - self.dimensions * query.mean_code * stored.mean_code;
        let product = centered * (query.step * stored.step);
        let squared_distance = || {
            let between_means = self.dimensions * (query.mean - stored.mean).powi(2);
            between_means + query.squares + stored.squares - 2.0 * product
        };

        let distance = match self.metric {
            Metric::L2 => squared_distance(),
            // Unlike the error of a product, the error of this form shrinks with the distance.
            Metric::Cosine => squared_distance() / 2.0,
            Metric::InnerProduct => 1.0 - self.dimensions * query.mean * stored.mean - product,
        };
        distance as f32
    }

    /// The least that the exact distance can be, given the `estimate` for this copy.
    pub(crate) fn lower_bound(&self, copy: &[u32], estimate: f32) -> f32 {
        if !estimate.is_finite() {
            return f32::NEG_INFINITY;
        }

        let query = &self.header;
        let stored = Header::read(copy);
        let estimate = f64::from(estimate);
        let shorten = |square: f64| {
            (square.sqrt() - query.error - stored.error)
                .max(0.0)
                .powi(2)
        };

        let bound = match self.metric {
            Metric::L2 => shorten(estimate),
            Metric::Cosine => shorten(2.0 * estimate) / 2.0 - ROUNDING,
            Metric::InnerProduct => {
                let from_query = query.error * (stored.length(self.dimensions) + stored.error);
                let from_stored = stored.error * query.length(self.dimensions);
                estimate - from_query - from_stored - ROUNDING
            }
        };
        bound as f32
    }
}

#[inline]
fn dot_product(query: &[i16], stored: &[i8]) -> i32 {
    #[cfg(target_arch = "x86_64")]
    if let Some(simd) = pulp::x86::V3::try_new() {
        return simd.vectorize(
            #[inline(always)]
            || dot_product_with_avx2(simd, query, stored),
        );
    }

    let pairs = query.iter().zip(stored);
    pairs.fold(0, |sum, (&x, &y)| {
        sum.wrapping_add(i32::from(x) * i32::from(y))
    })
}

#[cfg(target_arch = "x86_64")]
#[inline(always)]
fn dot_product_with_avx2(simd: pulp::x86::V3, query: &[i16], stored: &[i8]) -> i32 {
    let (query, _) = query.as_chunks::<BLOCK_LEN>();
    let (stored, _) = stored.as_chunks::<BLOCK_LEN>();

    let mut sums = simd.splat_i32x8(0);
    for (query, stored) in query.iter().zip(stored) {
        let stored = simd.convert_i8x16_to_i16x16(bytemuck::cast(*stored));
        let products = simd.multiply_wrapping_add_adjacent_i16x16(bytemuck::cast(*query), stored);
        sums = simd.wrapping_add_i32x8(sums, products);
    }

    let sums: [i32; 8] = bytemuck::cast(sums);
    sums.into_iter().fold(0, i32::wrapping_add)
}
