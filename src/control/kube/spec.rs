//! The spec of a `Cache`. The doc comments are what `kubectl explain cache.spec` prints.
//!
//! Invariant: every spec that passes CRD validation (see `crd`) can be deserialized. A resource
//! that was stored under an older CRD may fail to deserialize; see [`CacheSpec::unreadable`].

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{
    Affinity, LocalObjectReference, Toleration, TopologySpreadConstraint,
};
use k8s_openapi::api::networking::v1::NetworkPolicyPeer;
use kube::CustomResource;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use pontoon_control::plan::Plan;

use crate::launch::{Target, path};
use crate::pruning::Pruning;
use crate::quantity::Quantity;
use crate::region::RegionOptions;
use crate::settings::{ALLOW_LIST, Settings};
use crate::shards::ReshardingOptions;
use crate::status::CacheStatus;

/// How long the previous password stays valid, unless the spec says otherwise.
pub const PASSWORD_OVERLAP_SECONDS: u32 = 3600;
/// How long a node may be down before it is replaced, unless the spec says otherwise.
pub const REPLACE_AFTER_SECONDS: u32 = 300;

/// The desired state of a cache. Only `plan` is required.
#[derive(CustomResource, Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[kube(
    group = "pontoon.dev",
    version = "v1alpha1",
    kind = "Cache",
    namespaced,
    status = "CacheStatus",
    category = "pontoon",
    doc = "A replicated cache that speaks the Redis protocol over TLS."
)]
#[serde(rename_all = "camelCase")]
pub struct CacheSpec {
    /// hobbyist or startup (one node), business (two data nodes and a witness) or premium (three
    /// data nodes).
    pub plan: String,
    /// The number of shards, 1 to 16, each with the plan's nodes and memory. This Cache is shard 0,
    /// and the operator creates NAME-shard-N for the others. The default is 1. A change moves keys
    /// while the cache stays available. A standby region has its source's number instead, and keeps
    /// that after a promotion until this field changes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shards: Option<u16>,
    /// What a change of the number of shards may do.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resharding: Option<ReshardingOptions>,
    /// The Cache of which this one is a shard. Only the operator sets it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shard_of: Option<String>,
    /// The memory limit of each data node. The default is 256Mi for hobbyist and 1Gi otherwise.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory: Option<Quantity>,
    /// The CPU limit of each node. The default is 500m for hobbyist, 1 for startup and 2 otherwise.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu: Option<Quantity>,
    /// The size of each node's volume. The default is 16 times the plan's default memory, or four
    /// times `memory` if that is more, or 16 times if the service is tiered. A change replaces the
    /// nodes one at a time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk: Option<Quantity>,
    /// The storage class of the volumes. A change replaces the nodes one at a time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub storage_class_name: Option<String>,
    /// Encrypts the data on the volumes. Adding this replaces the nodes one at a time. To decrypt
    /// them, remove it and set the annotation pontoon.dev/decrypt=true.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk_encryption: Option<DiskEncryption>,
    /// The tag of the Pontoon image that the nodes run, a digest (sha256:...), or TAG@DIGEST. The
    /// default is the operator's own image.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,
    /// Secrets for pulling the image.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub image_pull_secrets: Option<Vec<LocalObjectReference>>,
    /// Stops all nodes and keeps their volumes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stopped: Option<bool>,
    /// Settings that take effect without a restart. Omitted settings are left alone.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub settings: Option<Settings>,
    /// The IP addresses and CIDR blocks that clients may connect from. An empty list allows all.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub allow_list: Option<Vec<String>>,
    /// How the Services NAME and NAME-replica are exposed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<ServiceOptions>,
    /// Where the pods may run.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scheduling: Option<Scheduling>,
    /// Who may connect to the pods.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub network_policy: Option<NetworkAccess>,
    /// Further annotations for the pods. A change restarts the nodes one at a time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pod_annotations: Option<BTreeMap<String, String>>,
    /// Further labels for the pods. A change restarts the nodes one at a time.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pod_labels: Option<BTreeMap<String, String>>,
    /// A ServiceAccount of yours that the pods run as. With workload identity, the backup store is
    /// accessed as this account.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service_account_name: Option<String>,
    /// A Secret with tls.crt, tls.key and optionally ca.crt, which is presented to clients instead
    /// of a certificate from the cache's own CA.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tls_secret: Option<String>,
    /// A Secret whose key `password` is the password of the default user. Without it, a password is
    /// generated.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub password_secret: Option<String>,
    /// How long the previous password stays valid after a change. The default is 3600.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub password_overlap_seconds: Option<u32>,
    /// Where backups are stored. Without it, no backups are taken.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup: Option<Backup>,
    /// A backup to create this cache from. It is used once, when the cache is created.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restore: Option<RestoreFrom>,
    /// Replaces this cache's data with one of its own backups or with one node's volume. Later
    /// writes are discarded, and the cache is offline meanwhile.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restore_in_place: Option<RestoreInPlace>,
    /// Pairs this cache with one in another region, as its source or its standby. The current role
    /// is in status.region.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub region: Option<RegionOptions>,
    /// Why the operator cannot use the stored spec. The other fields are then incomplete.
    #[serde(skip)]
    pub unreadable: Option<String>,
    /// What an older definition may have pruned from the stored spec.
    #[serde(skip)]
    pub pruning: Pruning,
}

/// The size of each node, with the defaults applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Size {
    /// The memory limit of a data node.
    pub memory_mib: u64,
    /// The CPU limit, in thousandths of a core.
    pub cpu_millis: u64,
    /// The size of a volume.
    pub disk_mib: u64,
}

impl CacheSpec {
    /// Parses `spec.plan`, ignoring letter case.
    ///
    /// # Errors
    /// Fails if the plan name is unknown. CRD validation normally rejects it first.
    pub fn plan(&self) -> Result<Plan, String> {
        let unknown = || format!("spec.plan must be one of {}", Plan::NAMES.join(", "));
        let plan = self.plan.to_ascii_lowercase().parse();
        plan.map_err(|_| unknown())
    }

    /// The size of each node under `plan`.
    pub fn size(&self, plan: Plan) -> Size {
        let (memory_mib, cpu_millis) = match plan {
            Plan::Hobbyist => (256, 500),
            Plan::Startup => (1024, 1000),
            Plan::Business | Plan::Premium => (1024, 2000),
        };

        let memory = self.memory.as_ref().and_then(Quantity::mib);
        let memory = memory.unwrap_or(memory_mib);
        let cpu = self.cpu.as_ref().and_then(Quantity::millis);
        let disk = self.disk.as_ref().and_then(Quantity::mib);
        let disk_factor = if self.is_tiered() { 16 } else { 4 };
        Size {
            memory_mib: memory,
            cpu_millis: cpu.unwrap_or(cpu_millis),
            disk_mib: disk.unwrap_or((memory_mib * 16).max(memory.saturating_mul(disk_factor))),
        }
    }

    /// The number of days of point-in-time recovery, from the spec or else the default of `plan`.
    /// With 0, only the newest state can be restored.
    pub fn retention_days(&self, plan: Plan) -> u32 {
        let chosen = self.backup.as_ref().and_then(|b| b.retention_days);
        chosen.unwrap_or(match plan {
            Plan::Hobbyist => 0,
            Plan::Startup => 1,
            Plan::Business => 3,
            Plan::Premium => 13,
        })
    }

    /// Returns the spec's settings, including the allow-list, keyed by their `CONFIG SET` names.
    pub fn config(&self) -> BTreeMap<&'static str, String> {
        let mut config: BTreeMap<_, _> = self.settings.iter().flat_map(Settings::config).collect();
        if let Some(list) = &self.allow_list {
            config.insert(ALLOW_LIST, list.join(" "));
        }
        config
    }

    /// Whether the spec turns data tiering on.
    pub fn is_tiered(&self) -> bool {
        self.config().get("tiered").is_some_and(|on| on == "yes")
    }
}

/// Where the keys of encrypted volumes are.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct DiskEncryption {
    /// A Secret with a key of 64 hexadecimal digits. To change the key, add the new one as the
    /// first line, and keep the previous one until it leaves status.diskKeyIds.
    pub secret_name: String,
    /// The entry of that Secret. The default is disk.key.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secret_key: Option<String>,
}

impl DiskEncryption {
    /// The entry of the Secret that holds the keys.
    pub fn key(&self) -> &str {
        self.secret_key.as_deref().unwrap_or(path::DISK_KEY_FILE)
    }
}

/// How the Services are exposed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ServiceOptions {
    /// ClusterIP (the default), NodePort or LoadBalancer.
    #[serde(rename = "type")]
    pub kind: Option<String>,
    /// Annotations for both Services, such as those that configure a cloud's load balancer.
    pub annotations: Option<BTreeMap<String, String>>,
    /// Further annotations for NAME-replica, which override those above.
    pub replica_annotations: Option<BTreeMap<String, String>>,
    /// A host name that resolves to the Service NAME. It is used in the URI and the certificate.
    pub host: Option<String>,
    /// The same for NAME-replica.
    pub replica_host: Option<String>,
    /// The CIDR blocks from which the load balancers accept clients. The default is all.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub load_balancer_source_ranges: Option<Vec<String>>,
}

/// Who may connect to the pods. The nodes and the operator can always reach the peer port.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct NetworkAccess {
    /// The sources for the client port, as in a NetworkPolicy. An empty list leaves that to your
    /// own policies. The default is everybody, unless another policy restricts the pods or the
    /// chart sets networkPolicy.defaultDeny.
    pub clients_from: Option<Vec<NetworkPolicyPeer>>,
    /// The same for the metrics port.
    pub metrics_from: Option<Vec<NetworkPolicyPeer>>,
}

/// Where the pods may run. They are always spread over machines and zones.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Scheduling {
    /// The labels that a machine must have.
    pub node_selector: Option<BTreeMap<String, String>>,
    /// The tolerations of the pods.
    pub tolerations: Option<Vec<Toleration>>,
    /// The affinity of the pods.
    pub affinity: Option<Affinity>,
    /// Replaces the default constraints, which spread the pods over machines and zones.
    pub topology_spread_constraints: Option<Vec<TopologySpreadConstraint>>,
    /// The priority class of the pods.
    pub priority_class_name: Option<String>,
    /// How long a node may be down before it is replaced, if the other nodes have a primary. The
    /// default is 300.
    pub replace_after_seconds: Option<u32>,
}

/// Where backups are stored.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Backup {
    /// The URL of an object store: s3://BUCKET/PATH, gs://BUCKET/PATH or az://CONTAINER/PATH.
    pub store: String,
    /// A Secret with the store's credentials, such as AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY,
    /// or AWS_ROLE_ARN for workload identity.
    pub credentials_secret: String,
    /// A Secret whose key `master.key` holds 64 hexadecimal digits. Without it, a key is generated.
    /// Backups cannot be read without this key, so keep a copy outside Kubernetes.
    pub master_key_secret: Option<String>,
    /// The hour (UTC) of the daily full backup. The default is 24 hours after the previous one.
    pub hour: Option<u8>,
    /// The number of days for which every second can be restored. The default is 0 for hobbyist, 1
    /// for startup, 3 for business and 13 for premium.
    pub retention_days: Option<u32>,
}

/// A backup to create a cache from. Set either `cache` or `archive`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RestoreFrom {
    /// A cache in the same namespace. It may have been deleted within the last seven days.
    pub cache: Option<String>,
    /// Backups that were taken elsewhere, by another Kubernetes cluster or by a console.
    pub archive: Option<Archive>,
    /// The point to restore to.
    #[serde(flatten)]
    pub point: Point,
}

/// One timeline in a backup store.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Archive {
    /// The URL of the object store.
    pub store: String,
    /// A Secret with the store's credentials.
    pub credentials_secret: String,
    /// A Secret whose key `master.key` holds the master key of the backups.
    pub master_key_secret: String,
    /// The cluster ID under which the backups were taken, as in status.clusterId.
    pub timeline: String,
}

/// A request to replace a cache's data.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RestoreInPlace {
    /// The current status.clusterId. It confirms that this cluster's later writes are discarded.
    /// The restore gives the cache a new cluster ID, so a request is never carried out twice.
    pub cluster_id: String,
    /// Continues with this node's volume instead of a backup: after the loss of a majority, in a
    /// copy of a cache, or with a volume that an earlier restore has kept.
    pub node: Option<u64>,
    /// Restores only shard 0, and not the other shards.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub single_shard: Option<bool>,
    /// The point to restore to.
    #[serde(flatten)]
    pub point: Point,
}

/// A point in a cache's history.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Point {
    /// Restores up to this time, such as 2026-11-25T14:03:07Z. Without `time` and `index`, the
    /// newest state is restored.
    pub time: Option<String>,
    /// Restores up to this log index.
    pub index: Option<u64>,
    /// Restores the newest full backup, without the log that was archived after it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub full_backup: Option<bool>,
    /// Restores from the backups of this earlier cluster ID, as listed in status.backup.files.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub timeline: Option<String>,
    /// Gives each key the time to live that it had at that point, instead of its expiry time.
    pub shift_expiry: Option<bool>,
}

impl Point {
    /// Converts this point to a restore target: `time` if set, else `index`, else the newest state.
    ///
    /// # Errors
    /// Fails if `time` is not a valid timestamp.
    pub fn target(&self) -> Result<Target, String> {
        match (&self.time, self.index) {
            (Some(time), _) => pontoon_common::time::millis(time).map(Target::Time),
            (None, Some(index)) => Ok(Target::Index(index)),
            (None, None) => Ok(Target::Newest),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn spec(value: serde_json::Value) -> CacheSpec {
        serde_json::from_value(value).unwrap()
    }

    #[test]
    fn a_plan_alone_is_a_complete_spec() {
        let spec = spec(json!({ "plan": "Premium" }));
        assert_eq!(spec.plan(), Ok(Plan::Premium));
        let expected = Size {
            memory_mib: 1024,
            cpu_millis: 2000,
            disk_mib: 16384,
        };
        assert_eq!(spec.size(Plan::Premium), expected);
        assert!(spec.config().is_empty());
    }

    #[test]
    fn the_default_disk_grows_only_with_a_large_memory() {
        let disk = |memory: &str| {
            let spec = spec(json!({ "plan": "startup", "memory": memory }));
            spec.size(Plan::Startup).disk_mib
        };
        assert_eq!(["128Mi", "4Gi", "8Gi"].map(disk), [16384, 16384, 32768]);
    }

    #[test]
    fn settings_have_the_names_and_values_of_config_set() {
        let spec = spec(json!({
            "plan": "startup",
            "allowList": ["10.0.0.0/8", "::1"],
            "settings": {
                "functions": true,
                "timeout": 0,
                "pubsubBufferLimit": "1mb 0 0",
                "allowedSubcommands": ["command|info"],
                "reportedVersion": "7.4.0",
                "searchTimeout": 900,
            },
        }));

        let expected = [
            ("allow-list", "10.0.0.0/8 ::1"),
            ("client-output-buffer-limit", "pubsub 1mb 0 0"),
            ("functions", "yes"),
            ("allowed-subcommands", "command|info"),
            ("reported-version", "7.4.0"),
            ("search-timeout", "900"),
            ("timeout", "0"),
        ];
        let expected = expected.map(|(name, value)| (name, value.to_string()));
        assert_eq!(spec.config(), BTreeMap::from(expected));
    }
}
