//! Lets a restore learn that its data will not fit, before the service is stopped for it.
//!
//! Each manifest records the size and the limit of the data when its file was written. Manifests of
//! earlier releases do not, and the restore itself checks the size exactly in any case.
//!
//! Invariant: data is refused only if the service's limit has been lowered since it was backed up.

use serde::{Deserialize, Serialize};
use tonic::metadata::MetadataMap;

use pontoon_common::transfer::{DATA_BYTES_HEADER, DATA_LIMIT_HEADER};

use crate::chain::Chain;
use crate::inventory::Inventory;
use crate::target::Target;
use crate::{Error, Repository, chain};

/// The size of a service's data at one moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DataSize {
    pub bytes: u64,
    /// The most bytes that the service could hold; 0 if there was no limit.
    pub limit: u64,
}

/// Reads a number from the headers of a node's response.
pub(crate) fn header(headers: &MetadataMap, name: &str) -> Option<u64> {
    headers.get(name)?.to_str().ok()?.parse().ok()
}

impl DataSize {
    pub(crate) fn from_headers(headers: &MetadataMap) -> Option<DataSize> {
        Some(DataSize {
            bytes: header(headers, DATA_BYTES_HEADER)?,
            limit: header(headers, DATA_LIMIT_HEADER)?,
        })
    }

    fn exceeds(self, limit: u64) -> bool {
        let was_larger = self.limit == 0 || self.limit > limit;
        limit > 0 && was_larger && self.bytes > limit
    }
}

/// Checks that `target` in the archive `source` fits into the service whose log has just been
/// archived in `current`. It passes if a size is unknown or cannot be read.
///
/// # Errors
/// Fails if the data is too large.
pub async fn check(current: &Repository, source: &Repository, target: Target) -> Result<(), Error> {
    match excess(current, source, target).await {
        None => Ok(()),
        Some((bytes, limit)) => Err(Error::Reach(format!(
            "the backup holds {} MiB of data at that point, but the service now allows only {} MiB; \
             choose a larger plan, raise the limit or turn tiering on first. The service was not stopped",
            bytes.div_ceil(1 << 20),
            limit >> 20
        ))),
    }
}

/// Estimates the most memory that the data takes while `chain` is restored, from its full backup
/// and its last two log files. Sizes that cannot be read count as 0.
pub async fn peak_bytes(repository: &Repository, chain: &Chain) -> u64 {
    let mut peak = 0;
    for file in chain.logs.iter().rev().take(2).chain([&chain.base]) {
        let size = repository
            .notes_of(file)
            .await
            .ok()
            .and_then(|notes| notes.data);
        peak = peak.max(size.map_or(0, |size| size.bytes));
    }
    peak
}

/// Returns the size of the data at `target` and the current limit, if the one exceeds the other.
async fn excess(current: &Repository, source: &Repository, target: Target) -> Option<(u64, u64)> {
    let newest = Inventory::read_remains(current, 0)
        .await
        .ok()?
        .manifests
        .pop()?;
    let limit = current.notes_of(&newest).await.ok()?.data?.limit;

    let inventory = Inventory::read_remains(source, 0).await.ok()?;
    let chain = chain::choose(&inventory, target).ok()?;
    let last = chain.logs.last().unwrap_or(&chain.base);
    let is_at_end = chain.until_ms.is_none() && chain.index == last.part.last.index;

    // A point inside a log file counts as too large only if both ends of that file are.
    let files: Vec<_> = chain.files().collect();
    let mut least = u64::MAX;
    for file in files.iter().rev().take(if is_at_end { 1 } else { 2 }) {
        let notes = source.notes_of(file).await.ok()?;
        let size = notes.data.filter(|size| size.exceeds(limit))?;
        least = least.min(size.bytes);
    }
    Some((least, limit))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_data_from_a_larger_service_can_be_too_large() {
        let exceeds = |bytes, limit, now| DataSize { bytes, limit }.exceeds(now);
        assert!(exceeds(150, 200, 100));
        assert!(exceeds(150, 0, 100));
        assert!(!exceeds(100, 200, 100));
        assert!(!exceeds(150, 200, 0));
        assert!(
            !exceeds(103, 100, 100),
            "a full cache is slightly over its limit"
        );
    }
}
