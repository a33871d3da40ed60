//! The status of a `Cache`. The doc comments are what `kubectl explain cache.status` prints.
//!
//! The status is only a report: the operator bases no decision on it, so it may be lost. Times are
//! in RFC 3339 format.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Condition;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::region::RegionReport;

/// The types of the conditions.
pub mod condition {
    /// Clients can write through the Service, with the password in the connection Secret.
    pub const READY: &str = "Ready";
    /// The nodes are being created, changed or restored.
    pub const PROGRESSING: &str = "Progressing";
    /// A node is missing, or something needs attention.
    pub const DEGRADED: &str = "Degraded";
    /// The log is being archived on schedule.
    pub const ARCHIVING: &str = "Archiving";
    /// The standby region is following its source. Only a cache with another region has this.
    pub const REPLICATING: &str = "Replicating";
    /// Every node's volume is encrypted with the current key. Unencrypted caches lack this.
    pub const ENCRYPTED: &str = "Encrypted";
}

/// The observed state of a cache.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct CacheStatus {
    /// The generation of the spec that this status describes.
    pub observed_generation: Option<i64>,
    /// Starting, Running, Changing, Degraded, Down, Restoring, Stopped or Deleting.
    pub phase: String,
    /// The operation in progress, or the problem that blocks it.
    pub message: String,
    /// The conditions Ready, Progressing, Degraded and Archiving; with another region Replicating,
    /// and with disk encryption Encrypted.
    pub conditions: Vec<Condition>,
    /// The ID of the Raft cluster, which is also the timeline of its backups. A restore changes it.
    pub cluster_id: String,
    /// The pod of the primary.
    pub primary: Option<String>,
    /// During an outage, when the cache was last seen to serve.
    pub down_since: Option<String>,
    /// The number of ready nodes and the number that the plan has, such as 3/3.
    pub ready_nodes: String,
    /// The address of the Service's load balancer, if it has one.
    pub external_address: Option<String>,
    /// The same for the Service NAME-replica.
    pub external_replica_address: Option<String>,
    /// The durability mode and the lag, as a primary last reported them.
    pub durability: Option<DurabilityReport>,
    /// The fingerprints of the disk keys that the volumes of all shards need, including the volumes
    /// that a restore has kept.
    pub disk_key_ids: Vec<String>,
    /// The nodes.
    pub nodes: Vec<NodeReport>,
    /// The backups, if the spec names a store.
    pub backup: Option<BackupReport>,
    /// The last restore or recovery.
    pub restore: Option<RestoreReport>,
    /// The shards, if there are several. The phase, message, conditions and recovery window then
    /// cover all of them, and the other fields only shard 0.
    pub shards: Vec<ShardReport>,
    /// The number of shards that an unfinished change leads to.
    pub resharding_to: Option<u16>,
    /// The pair of regions that the cache belongs to, if any.
    pub region: Option<RegionReport>,
}

impl CacheStatus {
    /// Whether the condition of this type is true.
    pub fn is(&self, condition: &str) -> bool {
        let mut all = self.conditions.iter();
        all.any(|c| c.type_ == condition && c.status == "True")
    }

    /// This status with the phase and message of the cache's own shard.
    pub fn of_own_shard(mut self) -> CacheStatus {
        if let Some(own) = self.shards.first() {
            self.phase.clone_from(&own.phase);
            self.message.clone_from(&own.message);
        }
        self
    }
}

/// The observed state of a shard.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct ShardReport {
    /// The Cache that runs the shard.
    pub cache: String,
    /// The number of hash slots that it serves.
    pub slots: u16,
    /// The number that it will serve once the number of shards has changed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub planned_slots: Option<u16>,
    /// The phase of this shard alone.
    pub phase: String,
    /// The operation in progress, or the problem that blocks it.
    pub message: String,
    /// The pod of its primary.
    pub primary: Option<String>,
}

/// The durability of a cache's writes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct DurabilityReport {
    /// sync or async. Users and connections can override it.
    pub mode: String,
    /// The longest that an acknowledged write was recently uncommitted, rounded up to 10 ms. A
    /// change of this alone is written at most every 30 seconds.
    pub lag_ms: u64,
    /// The lag at which asynchronous replies wait.
    pub lag_limit_ms: u64,
}

/// The observed state of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct NodeReport {
    /// The node's ID. IDs are never reused.
    pub id: u64,
    /// The name of its pod and of its claim.
    pub pod: String,
    /// primary, standby, learner, witness or unknown.
    pub role: String,
    /// Whether it is a witness, also while its role is unknown.
    pub witness: bool,
    /// Whether it is a voting member.
    pub voter: bool,
    /// Whether its container runs.
    pub running: bool,
    /// Whether it is a voter that has caught up.
    pub ready: bool,
    /// Whether its volume is lost or corrupt.
    pub lost: bool,
    /// The number of committed log entries that it has not applied.
    pub lag: u64,
    /// The last index in its log. Reported only while there is no primary.
    pub last_index: Option<u64>,
    /// The machine that it runs on, or last ran on.
    pub machine: String,
    /// That machine's zone.
    pub zone: String,
    /// The tag of the image that it runs.
    pub version: String,
    /// The memory limit that it runs with, in MiB.
    pub memory_mib: u64,
    /// The fingerprint of the disk key that it last reported; empty without encryption.
    pub disk_key_id: String,
    /// Why it is not ready.
    pub message: String,
}

/// The state of a cache's backups.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct BackupReport {
    /// The range of points that can be restored.
    pub recovery_window: Option<RecoveryWindow>,
    /// When the last full backup was taken.
    pub last_full_backup: Option<String>,
    /// When the log was last archived, or found to need no archiving.
    pub last_archived: Option<String>,
    /// When a full backup was last verified.
    pub last_verified: Option<String>,
    /// The Secret that holds the master key.
    pub master_key_secret: String,
    /// Where new backups go. After a recovery from copied volumes, it is below spec.backup.store.
    pub store: String,
    /// The newest full backups, and the archived log as one range for each timeline; oldest first.
    pub files: Vec<BackupFile>,
    /// The outcome of the last pontoon.dev/backup annotation.
    pub backup_request: Option<RequestReport>,
    /// The outcome of the last pontoon.dev/archive annotation.
    pub archive_request: Option<RequestReport>,
}

/// The range of points that can be restored.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct RecoveryWindow {
    /// The earliest time.
    pub from: String,
    /// The latest time.
    pub to: String,
    /// The log index at the earliest time.
    pub from_index: u64,
    /// The log index at the latest time.
    pub to_index: u64,
}

/// A full backup or a range of the archived log.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct BackupFile {
    /// The cluster ID at that time.
    pub timeline: String,
    /// The sequence number within the timeline.
    pub number: u64,
    /// base for a full backup, log for a range of the log.
    pub kind: String,
    /// The first log index.
    pub first: u64,
    /// The last log index.
    pub last: u64,
    /// The time of the last log entry.
    pub time: String,
    /// The stored size.
    pub bytes: u64,
}

/// The outcome of a request that was made with an annotation.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct RequestReport {
    /// The value of the annotation.
    pub value: String,
    /// Why the request failed, if it did.
    pub error: Option<String>,
}

/// The outcome of a restore or a recovery.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct RestoreReport {
    /// The cluster whose data was to be replaced. Empty if the cache was created from a backup.
    pub replaced_cluster_id: String,
    /// The last log index that was restored, once the restore has finished.
    pub index: Option<u64>,
    /// The time of that log entry, if it is known.
    pub time: Option<String>,
    /// Why the restore failed. After a failed restore in place, the cache has its previous data.
    pub error: Option<String>,
    /// The generation of the spec when the restore started or was refused.
    pub generation: Option<i64>,
    /// The slot map of a shard's restored data, in a form that only the operator reads.
    pub slots: Option<String>,
}
