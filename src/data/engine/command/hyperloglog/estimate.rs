//! Estimates the cardinality from the registers. Uses the estimator of Otmar Ertl, "New cardinality
//! estimation algorithms for HyperLogLog sketches" (arXiv:1702.01284), with floating-point
//! operations in the same order as in Redis.

use super::hash::RUN_MAX;
use super::sketch::REGISTERS;

/// The number of registers that hold each of the 64 possible values.
pub(super) struct Histogram([u32; 64]);

impl Histogram {
    pub(super) fn new() -> Self {
        Histogram([0; 64])
    }

    /// Records `count` registers with the given value.
    pub(super) fn add(&mut self, value: u8, count: usize) {
        self.0[usize::from(value & 63)] += count as u32;
    }

    /// The estimated number of distinct elements.
    pub(super) fn estimate(&self) -> u64 {
        // 1 / (2 ln 2)
        const ALPHA: f64 = 0.721_347_520_444_481_7;

        let m = REGISTERS as f64;
        let count_of = |value: u8| f64::from(self.0[usize::from(value)]);
        let mut z = m * tau((m - count_of(RUN_MAX)) / m);
        for value in (1..RUN_MAX).rev() {
            z += count_of(value);
            z *= 0.5;
        }
        z += m * sigma(count_of(0) / m);

        let estimate = (ALPHA * m * m / z).round();
        if estimate.is_finite() {
            estimate as u64
        } else {
            // Only a forged value gives an infinite estimate. This is Redis's result on x86.
            1 << 63
        }
    }
}

fn sigma(mut x: f64) -> f64 {
    if x == 1.0 {
        return f64::INFINITY;
    }

    let mut y = 1.0;
    let mut z = x;
    loop {
        x *= x;
        let previous = z;
        z += x * y;
        y += y;
        if z == previous {
            return z;
        }
    }
}

fn tau(mut x: f64) -> f64 {
    if x == 0.0 || x == 1.0 {
        return 0.0;
    }

    let mut y = 1.0;
    let mut z = 1.0 - x;
    loop {
        x = x.sqrt();
        let previous = z;
        y *= 0.5;
        z -= (1.0 - x) * (1.0 - x) * y;
        if z == previous {
            return z / 3.0;
        }
    }
}
