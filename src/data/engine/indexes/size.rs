//! Finds the memory that the indexes of a data set will need, on an engine that does not keep them.

use std::time::Instant;

use pontoon_keyspace::{Keyspace, indexing};
use pontoon_search::Catalog;

use super::HOLD_MAX;
use super::database::Database;

/// An estimate is trusted if there is room for this many times as much.
const AMPLE_ROOM: usize = 4;

/// Returns the bytes of all indexes. If they may come close to `room`, this builds them one
/// database at a time, and stops once they exceed `bytes_max`.
pub fn measure(keyspace: &Keyspace, room: u64, bytes_max: u64) -> u64 {
    let mut catalogs = Vec::new();
    for (slot, definitions) in indexing::definitions(keyspace) {
        let mut catalog = Catalog::default();
        catalog.load(&definitions);
        catalogs.push((catalog, Database::in_slot(keyspace, slot)));
    }

    let estimates = catalogs
        .iter()
        .map(|(catalog, database)| catalog.estimate_bytes(database));
    let estimate: usize = estimates.sum();
    if estimate.saturating_mul(AMPLE_ROOM) as u64 <= room {
        return estimate as u64;
    }

    let mut bytes = 0;
    for (mut catalog, database) in catalogs {
        while bytes + catalog.bytes() as u64 <= bytes_max
            && catalog.work_in_place(&database, Instant::now() + HOLD_MAX)
        {}
        bytes += catalog.bytes() as u64;
    }
    if bytes > bytes_max {
        bytes.max(estimate as u64)
    } else {
        bytes
    }
}
