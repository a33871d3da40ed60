//! Backup files and finished forks, as the API reports them for every kind of region.

use serde::Serialize;
use utoipa::ToSchema;

use pontoon_backup::manifest::Manifest;
use pontoon_control::model::Service;

/// One file in a service's archive: a full backup or a range of the log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, ToSchema)]
pub struct Backup {
    /// The timeline that the file belongs to: the service's cluster ID at that time.
    pub timeline: String,
    /// Sequence number within the timeline.
    pub number: u64,
    /// `base` for a full backup, `log` for a range of the log.
    pub kind: String,
    /// First log index in the file.
    pub first: u64,
    /// Last log index in the file.
    pub last: u64,
    /// Cluster time of the last log entry, in Unix milliseconds.
    pub time_ms: u64,
    /// Stored size, in bytes.
    pub bytes: u64,
}

impl From<&Manifest> for Backup {
    fn from(m: &Manifest) -> Backup {
        Backup {
            timeline: m.cluster.clone(),
            number: m.number,
            kind: <&str>::from(m.part.kind).into(),
            first: m.part.first.index,
            last: m.part.last.index,
            time_ms: m.part.last_time_ms,
            bytes: m.part.len,
        }
    }
}

/// The result of a fork.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, ToSchema)]
pub struct Forked {
    /// The new service.
    pub service: Service,
    /// Last log index that was restored.
    pub index: u64,
    /// Time of that log entry, in Unix milliseconds.
    pub time_ms: u64,
}
