//! The dimensions of a layer, and how they follow from a capacity and an error rate.
//!
//! Invariant: dimensions are computed once and then stored, so lookups use no floating point.

use std::f64::consts::LN_2;

use pontoon_module::{Error, VALUE_LEN_MAX};

use crate::limits::{HASHES_MAX, LAYER_CAPACITY_MAX};

/// The ratio between the error rates of consecutive layers.
pub(crate) const TIGHTENING: f64 = 0.5;
/// Rounded to 15 digits, which reproduces the bits per item in Redis's dumps exactly.
const LN_2_SQUARED: f64 = 0.480_453_013_918_201;

#[derive(Clone, Copy)]
pub(crate) struct Layer {
    pub(crate) items: u64,
    pub(crate) capacity: u64,
    pub(crate) bits: u64,
    pub(crate) hashes: u64,
    pub(crate) error_rate: f64,
    pub(crate) bits_per_item: f64,
}

impl Layer {
    /// Sizes an empty layer, in whole 64-bit words.
    pub(crate) fn new(capacity: u64, error_rate: f64) -> Result<Layer, Error> {
        let bits_per_item = bits_per_item(error_rate);
        let bits = (capacity as f64 * bits_per_item) as u64;
        let layer = Layer {
            items: 0,
            capacity,
            bits: bits.max(1).div_ceil(64).saturating_mul(64),
            hashes: hashes(bits_per_item),
            error_rate,
            bits_per_item,
        };

        layer.check_limits()?;
        Ok(layer)
    }

    pub(crate) fn bitmap_len(&self) -> usize {
        (self.bits / 8) as usize
    }

    pub(crate) fn check_limits(&self) -> Result<(), Error> {
        if self.capacity > LAYER_CAPACITY_MAX || self.bits / 8 > VALUE_LEN_MAX as u64 {
            return Err(too_large());
        }
        if self.hashes > HASHES_MAX {
            return Err(Error::text(format!(
                "ERR filter would need more than {HASHES_MAX} hashes; use a higher error rate"
            )));
        }
        Ok(())
    }

    /// Whether the fields agree with each other. Logarithms differ slightly between platforms.
    pub(crate) fn is_consistent(&self) -> bool {
        self.error_rate > 0.0
            && self.error_rate < 1.0
            && (self.bits_per_item / bits_per_item(self.error_rate) - 1.0).abs() < 1e-6
            && self.hashes == hashes(self.bits_per_item)
            && self.capacity >= self.items.max(1)
            && self.bits >= ((self.capacity as f64 * self.bits_per_item) as u64).max(1)
    }
}

fn bits_per_item(error_rate: f64) -> f64 {
    -error_rate.ln() / LN_2_SQUARED
}

fn hashes(bits_per_item: f64) -> u64 {
    (LN_2 * bits_per_item).ceil() as u64
}

pub(crate) fn too_large() -> Error {
    Error::text(format!(
        "ERR filter would exceed {} MiB; use a lower capacity or expansion, or a higher error rate",
        VALUE_LEN_MAX >> 20
    ))
}
