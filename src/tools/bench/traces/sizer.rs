//! Adjusts a server's `maxmemory` until it holds a given number of keys.
//!
//! Valkey is adjusted throughout its run, because its buffers count toward `maxmemory` and change
//! with the load. Pontoon is calibrated beforehand, because its hit ratio estimates assume a fixed
//! `maxmemory`.

use super::replay::{Batch, Sizes};
use crate::client::Client;

/// Number of times that `maxmemory` is adjusted while a full cache's worth of keys is inserted.
/// Pacing by insertions instead of time lets the cache reach each new size before the next change.
const STEPS_PER_TURNOVER: u64 = 20;

pub(super) struct Sizer {
    sizes: Sizes,
    /// The `maxmemory` that was last set. `None` until the cache first reaches its target number of
    /// keys.
    pub maxmemory: Option<u64>,
    /// Number of batches since the last adjustment. The next two fields are sums over these
    /// batches.
    batches: i64,
    inserted: u64,
    missing_keys: i64,
}

impl Sizer {
    pub(super) fn new(sizes: Sizes) -> Sizer {
        Sizer {
            sizes,
            maxmemory: None,
            batches: 0,
            inserted: 0,
            missing_keys: 0,
        }
    }

    /// Records `batch`, and changes the server's `maxmemory` if an adjustment is due.
    pub(super) async fn adjust(&mut self, client: &mut Client, batch: Batch) -> anyhow::Result<()> {
        let maxmemory = match self.maxmemory {
            Some(maxmemory) => maxmemory.saturating_add_signed(self.correction(batch)),
            None if u64::from(batch.held) < self.sizes.capacity => return Ok(()),
            None => {
                let used = client.info_number("used_memory").await?;
                used.saturating_sub(client.info_number("mem_not_counted_for_evict").await?)
            }
        };

        if self.maxmemory.replace(maxmemory) != Some(maxmemory) {
            client
                .config_set("maxmemory", &maxmemory.to_string())
                .await?;
        }
        Ok(())
    }

    /// Records `batch` and returns the number of bytes to add to `maxmemory`, or 0 if no adjustment
    /// is due. Only half of the estimated error is corrected, so that the size does not oscillate.
    fn correction(&mut self, batch: Batch) -> i64 {
        self.batches += 1;
        self.inserted += u64::from(batch.misses);
        self.missing_keys += self.sizes.capacity.cast_signed() - i64::from(batch.held);
        if self.inserted < self.sizes.capacity / STEPS_PER_TURNOVER {
            return 0;
        }

        let missing_bytes =
            self.missing_keys * self.sizes.bytes_per_key().cast_signed() / self.batches;
        *self = Sizer {
            maxmemory: self.maxmemory,
            ..Sizer::new(self.sizes)
        };
        missing_bytes / 2
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_size_converges_whatever_a_key_costs() {
        for bytes_per_key in [250, 400] {
            let mut sizer = Sizer::new(Sizes::for_capacity(10_000));
            let mut maxmemory = 3_000_000;
            let mut held = 10_000;
            for _ in 0..1000 {
                held = u32::min(held + 20, (maxmemory / bytes_per_key) as u32);
                maxmemory += sizer.correction(Batch {
                    requests: 64,
                    misses: 20,
                    held,
                });
            }
            assert!(held.abs_diff(10_000) <= 10, "{held}");
        }
    }
}
