//! The point at which a restore stops.

use serde::{Deserialize, Serialize};

use crate::manifest::Coverage;

/// The point in a timeline at which a restore stops.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Target {
    /// The end of the archive.
    Newest,
    /// This log index.
    Index(u64),
    /// This time, in Unix milliseconds.
    Time(u64),
}

impl Target {
    /// Whether this target lies in the recovery window `coverage`.
    pub(crate) fn is_in(self, coverage: Coverage) -> bool {
        match self {
            Target::Newest => true,
            Target::Index(index) => coverage.has_index(index),
            Target::Time(ms) => coverage.has_time(ms) && ms <= coverage.to_ms,
        }
    }
}

/// The error message for a target outside `coverage`.
pub fn out_of_range(coverage: Coverage) -> String {
    format!("the backups cover {coverage}; choose a point in that range")
}
