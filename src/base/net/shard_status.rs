//! What a shard's primary reports to a controller that changes the number of shards, as JSON.

mod capacity;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

pub use self::capacity::{FILL_PERCENT_MAX, Shortage, Size, Sizes, Usage};

/// The reply to `RESHARD STATUS`. A service without shards answers as shard 0 without a map.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Status {
    /// The number of shards in the node's directory.
    pub listed: u16,
    /// `None` until the shard has a map that it may serve by.
    pub map: Option<MapSummary>,
    /// Hidden keys wait to be deleted.
    pub has_leftovers: bool,
    /// The shard is being removed, and has yet to close some clients of the service URI.
    pub is_dismissing_guests: bool,
    pub keys: u64,
    /// The bytes that count toward `maxmemory`.
    pub used_bytes: u64,
    /// 0 means no limit.
    pub maxmemory: u64,
    /// The eviction policy can evict any key.
    pub evicts_all_keys: bool,
    /// The move for which this shard is the source.
    pub moving: Option<Moving>,
    /// Why this shard's last attempt at a move failed, until one succeeds.
    pub error: Option<String>,
    /// The longest time for which this primary has frozen slots, in milliseconds.
    pub longest_freeze_ms: u64,
    /// What keeps the number of shards from being changed.
    pub obstacles: Vec<String>,
    /// Whether the map lets a move evict keys.
    pub may_evict: bool,
    /// Why this shard has stopped moving slots: their target has no room for them.
    pub stall: Option<String>,
    /// The number of slots that the current change moves in all, or 0 if that is unknown.
    pub slots_planned: u16,
    pub usage: Usage,
    /// `None` unless the service is the source of a standby region.
    pub standby: Option<Standby>,
    /// The shard's cluster version, and one that it knows all shards to have.
    pub cluster_version: u32,
    pub service_version: u32,
    /// The time of the shard's wall clocks in Unix milliseconds, if its cluster time agrees with
    /// them or is due to be set to them. Release 0.6.0 reports `None`.
    pub trusted_wall_ms: Option<u64>,
}

/// What a standby region has last reported to shard 0 of its source; all 0 before its first report.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Standby {
    /// It must take a new copy, which will have whichever shards exist by then.
    pub awaits_copy: bool,
    /// The number of shards that a promotion would include.
    pub followed: u16,
    pub listed: u16,
    /// The epoch of the slot map that it has applied.
    pub map_epoch: u64,
}

/// A shard's copy of the slot map.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MapSummary {
    pub epoch: u64,
    /// The number of shards that the service has, or is being changed to.
    pub goal: u16,
    /// The shard that accepts another goal.
    pub holder: u16,
    /// The owners of all slots in order, each as a number of slots and a shard.
    pub runs: Vec<(u16, u16)>,
}

/// The progress of a move.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Moving {
    pub epoch: u64,
    pub target: u16,
    pub slots: u16,
    pub stage: Stage,
    pub keys_copied: u64,
    /// The number of keys that the slots had before the move.
    pub keys_expected: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Stage {
    Copying,
    Verifying,
    /// The source waits for `RESHARD ARCHIVED`, with which a controller confirms that the
    /// target's archive has the keys.
    AwaitingArchive,
    CatchingUp,
}

/// The reply to `RESHARD SURVEY`: the requests since the survey began that a service with
/// shards would refuse.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Survey {
    pub requests: u64,
    /// The refused requests, by command and reason.
    pub refused: BTreeMap<String, u64>,
    /// The connections and blocked requests that would fail as they are now, by reason.
    pub standing: BTreeMap<String, u64>,
    /// For each number of shards, the requests that would be atomic across several of them.
    pub crossing: BTreeMap<u16, u64>,
}

impl MapSummary {
    /// The owner of each slot.
    pub fn owners(&self) -> Vec<u8> {
        let expand = |(len, owner): &(u16, u16)| std::iter::repeat_n(*owner as u8, (*len).into());
        self.runs.iter().flat_map(expand).collect()
    }
}
