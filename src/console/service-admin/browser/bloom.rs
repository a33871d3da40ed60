//! Reads a Bloom filter's properties, and checks whether the filter may contain an item.

use serde::Serialize;
use utoipa::ToSchema;

use pontoon_console_provisioning::Error;

use super::blob::Blob;
use super::database::{Database, count, property};

/// A Bloom filter, as BF.INFO describes it.
#[derive(Debug, Serialize, ToSchema)]
pub struct BloomFilter {
    /// The number of items that the current layers can hold.
    pub capacity: u64,
    /// The number of layers.
    pub layers: u64,
    /// The factor by which each new layer is larger, or null if the filter does not grow.
    pub expansion: Option<i64>,
    /// Whether the requested item may have been added, or null if none was requested.
    pub may_contain: Option<bool>,
}

impl Database {
    pub(super) async fn bloom_filter(
        &mut self,
        key: &[u8],
        item: Option<&Blob>,
    ) -> Result<BloomFilter, Error> {
        let info = self.ask(&[b"BF.INFO", key]).await?;
        let may_contain = match item {
            Some(item) => Some(count(&self.ask(&[b"BF.EXISTS", key, &item.0]).await?) == 1),
            None => None,
        };

        Ok(BloomFilter {
            capacity: count(property(&info, "Capacity")),
            layers: count(property(&info, "Number of filters")),
            expansion: property(&info, "Expansion rate").as_int(),
            may_contain,
        })
    }
}
