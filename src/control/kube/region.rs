//! A cache's part in a pair of regions: `spec.region` and `status.region`. The doc comments are
//! what `kubectl explain` prints.
//!
//! Invariant: the spec says only how the pair is formed. The roles are in the status, so a
//! promotion never makes a cache differ from its manifest.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The key of the invitation in the Secret `NAME-invitation`.
pub const INVITATION_KEY: &str = "invitation.json";

/// How a cache is paired with one in another region. It stays the same after a promotion.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RegionOptions {
    /// Creates the Secret NAME-invitation, from which one standby can be created.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub invite: Option<bool>,
    /// A Secret with a source's invitation. The cache is created as the standby of that source.
    /// The Secret is needed only until the first copy is complete.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub invitation_secret: Option<String>,
    /// The HOST:PORT at which the other region reaches the Service NAME. The default host is
    /// spec.service.host, or else the load balancer's address, or else NAME.NAMESPACE.svc.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,
    /// The HOST:PORT of the other region. Set it only if that has changed since the pairing.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peer_endpoint: Option<String>,
    /// Confirms that the standby may store an encrypted source's data unencrypted.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub allow_unencrypted: Option<bool>,
}

/// The state of the pair, as this cache's primary last reported it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct RegionReport {
    /// source, standby or none.
    pub role: String,
    /// Increases with each promotion.
    pub generation: u64,
    /// The endpoint of the other region.
    pub peer: String,
    /// up while the standby is following, and otherwise down.
    pub link: String,
    /// The age of the oldest write that the standby may lack, in whole seconds. A change of the lag
    /// alone is written at most every 30 seconds.
    pub lag_seconds: Option<u64>,
    /// The size of the log that the standby lacked at its last report.
    pub lag_bytes: Option<u64>,
    /// While the link is down, the time up to which the standby has all writes. A forced promotion
    /// leaves the later ones behind.
    pub replicated_until: Option<String>,
    /// The Secret with the invitation for a standby.
    pub invitation_secret: Option<String>,
    /// The outcome of the last promote, force-promote, resync or detach annotation.
    pub request: Option<RegionRequestReport>,
    /// Where the data is that this cache had before the other region superseded it.
    pub unreplicated: Option<Unreplicated>,
    /// A risk that does not stop the replication, and what to do about it.
    pub warning: Option<String>,
}

/// The outcome of a request about the pair.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct RegionRequestReport {
    /// The name of the annotation.
    pub annotation: String,
    /// Its value.
    pub value: String,
    /// Why the request failed, if it did.
    pub error: Option<String>,
}

/// Replaced data that may hold writes which the other region lacks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Unreplicated {
    /// Its archive, for spec.restore.timeline of a new cache.
    pub timeline: Option<String>,
    /// With shards, the time for spec.restore.time, which is used instead of the timeline.
    pub time: Option<String>,
    /// Without an archive, the node whose volume has it, for spec.restoreInPlace.node.
    pub node: Option<u64>,
    /// The earliest time at which it is deleted.
    pub kept_until: String,
}
