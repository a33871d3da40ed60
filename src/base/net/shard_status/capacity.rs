//! Predicts whether keys fit in a shard, for controllers and for the source of a move.
//!
//! This is an estimate. The target of a move enforces its real limits.

use std::iter::Sum;
use std::ops::AddAssign;

use serde::{Deserialize, Serialize};

use super::Status;

/// The share of its limits that a shard may be planned to use if it needs a margin, in percent.
pub const FILL_PERCENT_MAX: u64 = 95;

/// The size of some keys.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Size {
    pub keys: u64,
    pub bytes: u64,
    /// The memory that the keys need. Without tiering, it equals `bytes`.
    pub resident_bytes: u64,
}

/// One page of the measurement of a shard's visible keys.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sizes {
    /// The keys that each shard would own.
    pub by_owner: Vec<Size>,
    /// Where the next page starts, or 0 after the last one.
    pub cursor: u64,
}

/// What counts toward a shard's limits.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Usage {
    /// All keys, including the hidden ones.
    pub stored: Size,
    /// The memory that belongs to no key.
    pub overhead_bytes: u64,
    /// The limit on the data of a tiered shard, or 0.
    pub maxdata: u64,
}

/// A limit that a shard would exceed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("would need about {} MiB, and may use {} MiB of {limit}", .needed.div_ceil(1 << 20), .allowed >> 20)]
pub struct Shortage {
    limit: &'static str,
    needed: u64,
    allowed: u64,
}

impl AddAssign for Size {
    fn add_assign(&mut self, other: Size) {
        self.keys += other.keys;
        self.bytes += other.bytes;
        self.resident_bytes += other.resident_bytes;
    }
}

impl Sum for Size {
    fn sum<I: Iterator<Item = Size>>(sizes: I) -> Size {
        let mut total = Size::default();
        sizes.for_each(|size| total += size);
        total
    }
}

impl Status {
    /// Checks that this shard could hold keys of the `total` size within `percent` of its limits.
    ///
    /// # Errors
    /// Returns the limit that would be exceeded.
    pub fn check_room(&self, total: Size, percent: u64) -> Result<(), Shortage> {
        let usage = self.usage;
        for (limit, max, bytes) in [
            ("maxdata", usage.maxdata, total.bytes),
            ("maxmemory", self.maxmemory, total.resident_bytes),
        ] {
            let needed = usage.overhead_bytes + bytes;
            let allowed = max.saturating_mul(percent) / 100;
            if max > 0 && needed > allowed {
                return Err(Shortage {
                    limit,
                    needed,
                    allowed,
                });
            }
        }
        Ok(())
    }
}
