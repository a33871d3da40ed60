//! What a controller remembers about a service's part in a pair of regions, for the times when the
//! service has no primary to ask.

use serde::{Deserialize, Serialize};

/// The warning of both services for as long as it applies.
pub const STANDBY_SMALLER: &str = "the standby has less memory than its source, and stops \
    following if the data outgrows it; add memory until it has as much";

/// The role that a primary last reported.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct LastRole {
    /// 0 if no standby has used the link.
    pub generation: u64,
    /// Whether the service accepted writes.
    pub is_writable: bool,
    /// Whether it was superseded, and may have writes that the other region lacks.
    pub is_superseded: bool,
    /// The other region's endpoint, or empty if that is unknown.
    pub peer: String,
}

impl LastRole {
    /// Whether the service has only invited a standby.
    pub fn is_link_unused(&self) -> bool {
        self.is_writable && self.generation == 0
    }

    /// The last generation in which the other region is known to have been the source.
    pub fn peer_generation(&self) -> u64 {
        self.generation.saturating_sub(self.is_writable.into())
    }

    /// Whether the service's disks may hold the only copy of some writes.
    pub fn may_have_own_writes(&self) -> bool {
        self.is_writable || self.is_superseded
    }
}
