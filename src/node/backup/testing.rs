//! Inventories for the tests of the decisions that need no store.

use crate::inventory::Inventory;
use crate::manifest::{Kind, LogPosition, Manifest, Part};
use crate::schedule::DAY_MS;

/// The time at which the log entry `index` is written.
pub(crate) fn time_of(index: u64) -> u64 {
    20_000 * DAY_MS + index * 1000
}

/// Builds an inventory from ranges of log indexes. A range `(n, n)` becomes a full backup, and any
/// other range a log file.
pub(crate) fn inventory(ranges: &[(u64, u64)]) -> Inventory {
    let position = |index| LogPosition { term: 1, index };
    let manifest = |(number, &(first, last))| Manifest {
        number,
        cluster: String::new(),
        timeline: 1,
        previous: String::new(),
        part: Part {
            name: String::new(),
            kind: if first == last { Kind::Base } else { Kind::Log },
            first: position(first),
            last: position(last),
            last_time_ms: time_of(last),
            digest: None,
            len: 10,
            sha256: String::new(),
        },
    };

    Inventory {
        manifests: (1..).zip(ranges).map(manifest).collect(),
        newest: ranges.len() as u64,
        ..Inventory::default()
    }
}
