//! The operator's persistent state for a cache, such as its cluster ID and its list of nodes. It is
//! stored in the ConfigMap `NAME-state`.
//!
//! Invariants: each change is a single write that is conditional on the ConfigMap's
//! `resourceVersion`. A change is therefore atomic, and a replica that has lost the Lease cannot
//! overwrite a newer state. Node IDs only increase, even across restores.

use std::collections::BTreeMap;

use anyhow::{Context as _, ensure};
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::ResourceExt;
use serde::{Deserialize, Serialize};
use serde_json::json;

use pontoon_control::durability::AsyncLoss;
use pontoon_control::plan::Plan;
use pontoon_kube::Cache;
use pontoon_kube::launch::{Member, Origin};
use pontoon_kube::names::{label, slice};
use pontoon_kube::spec::RestoreInPlace;
use pontoon_kube::status::RestoreReport;

use crate::context::{Context, names};
use crate::owned::{self, Kind};
use crate::shards::{JointCopy, JointRestore, Layout, RestorePart};
use crate::{encryption, region};

const VERSION: u32 = 1;
pub(crate) const KEY: &str = "state.json";
/// The annotation on a PersistentVolumeClaim that stores its [`Volume`] as JSON.
pub(crate) const VOLUME: &str = "pontoon.dev/volume";
/// The annotation on a PersistentVolumeClaim that stores [`State::namespace`].
pub(crate) const NAMESPACE: &str = "pontoon.dev/namespace";
/// The annotation on a claim that is retained after a restore. It stores a [`KeptVolume`] as JSON.
pub(crate) const KEPT: &str = "pontoon.dev/kept";

/// The recorded state of a cache.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct State {
    version: u32,
    /// The ID of the current cluster.
    pub cluster: String,
    /// Whether this cluster has had a primary.
    pub has_served: bool,
    /// The last primary that was seen.
    pub primary: Option<u64>,
    /// The last loss of asynchronous writes that was reported. Only a later loss causes an event.
    pub reported_loss: AsyncLoss,
    pub nodes: Vec<NodeRecord>,
    last_id: u64,
    pub stopped: bool,
    /// The memory limit of a data node. A lower limit in the spec is adopted only once the data
    /// fits.
    pub memory_mib: u64,
    /// The smallest memory limit that would fit the data, as last measured on a primary; 0 if
    /// unknown.
    pub needed_mib: u64,
    /// The namespace in the addresses of the cluster's nodes. If it differs from the cache's own
    /// namespace, the cache is a copy.
    pub namespace: String,
    /// Volumes of replaced clusters whose log is not completely in the archive, oldest first.
    pub kept: Vec<KeptVolume>,
    /// The last value of the restart annotation.
    pub restart: String,
    /// The cluster that a restore in progress replaces. Its volumes are kept until the new one
    /// serves.
    pub previous: Option<Previous>,
    /// The nodes of `previous` whose volumes must be archived before any node starts.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub unarchived_nodes: Vec<u64>,
    /// The last restore.
    pub restore: Option<RestoreReport>,
    /// The value of `spec.restoreInPlace` that failed. It is not retried until the user changes it.
    pub failed_request: Option<RestoreInPlace>,
    /// At shard 0, the shards that exist.
    #[serde(skip_serializing_if = "Layout::is_default")]
    pub layout: Layout,
    /// At shard 0, the restore or the copy of all shards that is in progress.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub joint_restore: Option<JointRestore>,
    /// This shard's part in it. Meanwhile, only its verdict ends `previous`, and no backup starts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub restore_part: Option<RestorePart>,
    /// Set while this shard of a new cache waits until all shards have loaded their backups.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub first_load: Option<crate::shards::FirstLoad>,
    /// At shard 0, the unfinished restores of other shards that release 0.4.0 has requested. They
    /// are kept as they are, so that an earlier operator can finish them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub shard_restores: Vec<serde_json::Value>,
    /// Why the last restore of all shards has failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub shard_failure: Option<String>,
    /// Set until the restored shards are known to cover all slots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slot_check: Option<crate::shards::SlotCheck>,
    /// The pair of regions that the cache belongs to.
    #[serde(skip_serializing_if = "region::Record::is_default")]
    pub region: region::Record,
    /// The keys of the encrypted volumes.
    #[serde(skip_serializing_if = "encryption::Record::is_default")]
    pub encryption: encryption::Record,
    /// The cluster that `settings` were applied to.
    pub configured: String,
    pub settings: BTreeMap<String, AppliedSetting>,
}

/// A node that the operator has decided to run.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct NodeRecord {
    pub id: u64,
    pub witness: bool,
    pub origin: Origin,
    pub volume: Volume,
    /// The node that this one replaces, and whose machine it may therefore share.
    pub replaces: Option<u64>,
    /// The machine that its pod last ran on.
    #[serde(default)]
    pub machine: String,
}

/// The size, storage class and encryption of a node's claim.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Volume {
    pub disk_mib: u64,
    pub storage_class: Option<String>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_encrypted: bool,
}

/// A cluster that a restore in progress is replacing.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Previous {
    pub cluster: String,
    pub nodes: Vec<NodeRecord>,
    /// The value of [`State::namespace`] for this cluster, which is put back if the restore fails.
    #[serde(default)]
    pub namespace: String,
    /// Whether `spec.restoreInPlace` requested the restore. If so, removing that field can cancel
    /// it. For a copy of another region, whether the cache can return to this cluster.
    #[serde(default)]
    pub is_requested: bool,
}

/// A volume of a cluster that a restore has replaced.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct KeptVolume {
    pub cluster: String,
    pub node: NodeRecord,
    /// When it is deleted, in Unix milliseconds.
    pub until_ms: u64,
}

/// A setting from the spec that has been applied.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AppliedSetting {
    pub value: String,
    /// The value to return to when the setting is removed from the spec.
    pub original: String,
}

impl NodeRecord {
    /// Whether the node's volume is expected to hold data: the node has been part of a running
    /// cluster, or is being recovered from that volume.
    pub(crate) fn has_data(&self) -> bool {
        matches!(self.origin, Origin::Existing | Origin::Recover { .. })
    }
}

impl State {
    /// The state of `cache` as the watch last saw it.
    pub(crate) fn watched(ctx: &Context, cache: &Cache) -> Option<State> {
        let object = ctx.watched(cache, Kind::ConfigMap, &names(cache).state())?;
        serde_json::from_str(object.data["data"][KEY].as_str()?).ok()
    }

    /// Whether the cluster must not serve, because the restore of all shards may be rolled back.
    pub(crate) fn is_held(&self) -> bool {
        self.first_load.is_some() || self.restore_part.as_ref().is_some_and(RestorePart::is_held)
    }

    /// At shard 0, the copy of another region that is in progress.
    pub(crate) fn joint_copy(&self) -> Option<&JointCopy> {
        self.joint_restore.as_ref()?.copy.as_ref()
    }

    /// Gives up the cluster that a restore has replaced, unless other shards may still fail.
    pub(crate) fn release_previous(&mut self) {
        self.previous.take_if(|_| self.restore_part.is_none());
    }

    /// Goes back to the previous cluster, if there is one and `is_due` holds for it. Returns whether
    /// it has.
    pub(crate) fn roll_back_if(&mut self, is_due: impl FnOnce(&Previous) -> bool) -> bool {
        let Some(previous) = self.previous.take_if(|previous| is_due(previous)) else {
            return false;
        };

        self.cluster = previous.cluster;
        self.nodes = previous.nodes;
        self.namespace = previous.namespace;
        self.memory_mib = self.memory_mib.max(self.needed_mib);
        self.has_served = true;
        self.primary = None;
        true
    }

    /// Starts a new cluster whose only node loads its data from `origin`.
    pub(crate) fn start_from(&mut self, origin: Origin, volume: &Volume) {
        self.start_cluster();
        self.add_node(false, origin, volume, None);
    }

    /// Starts a new cluster without nodes.
    pub(crate) fn start_cluster(&mut self) {
        self.cluster = format!("c-{:012x}", rand::random::<u64>() >> 16);
        self.has_served = false;
        self.primary = None;
        self.nodes.clear();
    }

    /// Starts a new, empty cluster with the nodes of a plan.
    pub(crate) fn bootstrap(&mut self, plan: Plan, volume: &Volume) {
        self.start_cluster();
        self.add_node(false, Origin::Bootstrap, volume, None);
        for position in 2..=plan.nodes() {
            self.add_node(plan.is_witness(position), Origin::Join, volume, None);
        }
    }

    /// Adds a node under a new ID, and returns that ID.
    pub(crate) fn add_node(
        &mut self,
        witness: bool,
        origin: Origin,
        volume: &Volume,
        replaces: Option<u64>,
    ) -> u64 {
        self.last_id += 1;
        self.nodes.push(NodeRecord {
            id: self.last_id,
            witness,
            origin,
            volume: volume.clone(),
            replaces,
            machine: String::new(),
        });
        self.last_id
    }

    pub(crate) fn node(&self, id: u64) -> Option<&NodeRecord> {
        self.nodes.iter().find(|node| node.id == id)
    }

    pub(crate) fn kept_volume(&self, id: u64) -> Option<&KeptVolume> {
        self.kept.iter().find(|kept| kept.node.id == id)
    }

    /// Retains the volumes with data of the cluster that a restore is replacing, until `until_ms`.
    /// Returns whether any was not retained already.
    pub(crate) fn keep_previous_volumes(&mut self, until_ms: u64) -> bool {
        let Some(previous) = &self.previous else {
            return false;
        };

        let is_new = |node: &&NodeRecord| self.kept_volume(node.id).is_none();
        let data_nodes = previous.nodes.iter().filter(|n| !n.witness && n.has_data());
        let keep = |node: &NodeRecord| KeptVolume {
            cluster: previous.cluster.clone(),
            node: node.clone(),
            until_ms,
        };
        let added: Vec<_> = data_nodes.filter(is_new).map(keep).collect();

        self.kept.extend_from_slice(&added);
        !added.is_empty()
    }

    /// Whether node `id`'s volume must be kept: it belongs to a current node, belongs to the
    /// cluster that a restore is replacing, or is retained after a restore.
    pub(crate) fn keeps_volume(&self, id: u64) -> bool {
        let previous = self.previous.iter().flat_map(|previous| &previous.nodes);
        self.nodes.iter().chain(previous).any(|node| node.id == id)
            || self.kept_volume(id).is_some()
    }

    /// Whether the only node is restoring a backup or recovering its volume.
    pub(crate) fn is_restoring(&self) -> bool {
        let restores =
            |origin: &Origin| matches!(origin, Origin::Restore(_) | Origin::Recover { .. });
        self.nodes.iter().any(|node| restores(&node.origin))
    }

    /// Whether the only node is taking a copy of another region.
    pub(crate) fn is_copying(&self) -> bool {
        let copies = |node: &NodeRecord| matches!(node.origin, Origin::Standby(_));
        self.nodes.iter().any(copies)
    }

    pub(crate) fn members(&self) -> Vec<Member> {
        let member = |&NodeRecord { id, witness, .. }: &NodeRecord| Member { id, witness };
        self.nodes.iter().map(member).collect()
    }

    /// Rebuilds a lost state from the cache's claims, so that an empty cluster never replaces one
    /// that has data. The cluster is that of the newest claim that is not a [`KeptVolume`].
    pub(crate) fn from_claims<'a>(
        claims: impl Iterator<Item = &'a PersistentVolumeClaim>,
    ) -> State {
        let record = |claim: &PersistentVolumeClaim| {
            let node = NodeRecord {
                id: claim.labels().get(label::NODE)?.parse().ok()?,
                witness: claim.labels().get(label::COMPONENT)? == "witness",
                origin: Origin::Existing,
                volume: serde_json::from_str(claim.annotations().get(VOLUME)?).ok()?,
                replaces: None,
                machine: String::new(),
            };
            Some((claim.annotations().get(slice::CLUSTER)?.clone(), node))
        };

        let mut found = Vec::new();
        let mut kept = Vec::<KeptVolume>::new();
        for claim in claims {
            match claim
                .annotations()
                .get(KEPT)
                .map(|text| serde_json::from_str(text))
            {
                Some(Ok(volume)) => kept.push(volume),
                _ => found.extend(record(claim)),
            }
        }
        kept.sort_by_key(|volume| volume.until_ms);
        if found.is_empty() {
            found.extend(kept.pop().map(|volume| (volume.cluster, volume.node)));
        }

        found.sort_by_key(|(_, node)| node.id);
        let Some((cluster, newest)) = found.last().cloned() else {
            return State::default();
        };
        let (nodes, older): (Vec<_>, Vec<_>) = found.into_iter().partition(|(c, _)| *c == cluster);
        let records =
            |found: Vec<(String, NodeRecord)>| found.into_iter().map(|(_, n)| n).collect();
        State {
            previous: older.last().cloned().map(|(cluster, _)| Previous {
                cluster,
                nodes: records(older),
                namespace: String::new(),
                is_requested: false,
            }),
            cluster,
            has_served: true,
            nodes: records(nodes),
            last_id: kept
                .iter()
                .map(|volume| volume.node.id)
                .fold(newest.id, u64::max),
            kept,
            ..State::default()
        }
    }
}

/// The state as it is in the ConfigMap.
#[derive(Debug, Clone, Default)]
pub(crate) struct Stored {
    pub state: State,
    /// `None` if the ConfigMap does not exist.
    resource_version: Option<String>,
}

impl Stored {
    /// Reads the state ConfigMap from the watch's in-memory copy. Asks the API server instead if
    /// `live` is set or the watch has no copy.
    pub(crate) async fn load(ctx: &Context, cache: &Cache, live: bool) -> anyhow::Result<Stored> {
        let name = names(cache).state();
        let object = match ctx.watched(cache, Kind::ConfigMap, &name) {
            Some(watched) if !live => Some((*watched).clone()),
            _ => ctx.fetch(cache, Kind::ConfigMap, &name).await?,
        };
        let Some(object) = object else {
            return Ok(Stored::default());
        };
        ctx.own(cache, Kind::ConfigMap, &object.metadata).await?;

        let text = object.data["data"][KEY].as_str().unwrap_or_default();
        let state: State = serde_json::from_str(text).with_context(|| {
            format!("the ConfigMap {name} is corrupt; delete it, and it is rebuilt from the claims")
        })?;
        ensure!(
            state.version == VERSION,
            "the ConfigMap {name} has version {}, and this operator reads version {VERSION}; \
             upgrade the operator",
            state.version
        );
        Ok(Stored {
            state,
            resource_version: object.metadata.resource_version,
        })
    }

    pub(crate) fn exists(&self) -> bool {
        self.resource_version.is_some()
    }

    /// Writes `state` if it differs from what is stored.
    pub(crate) async fn save(
        &mut self,
        ctx: &Context,
        cache: &Cache,
        state: &mut State,
    ) -> anyhow::Result<()> {
        state.version = VERSION;
        if self.exists() && self.state == *state {
            return Ok(());
        }

        let mut metadata = owned::metadata(cache, &names(cache).state());
        metadata["resourceVersion"] = json!(self.resource_version);
        let data = json!({ KEY: serde_json::to_string_pretty(state)? });
        let object = json!({ "metadata": metadata, "data": data });
        let written = ctx.create(cache, Kind::ConfigMap, object).await?;
        self.state = state.clone();
        self.resource_version = written.metadata.resource_version;
        Ok(())
    }
}

#[cfg(test)]
pub(crate) mod testing {
    use super::Volume;

    pub(crate) const VOLUME_OF_1_GIB: Volume = Volume {
        disk_mib: 1024,
        storage_class: None,
        is_encrypted: false,
    };
}

#[cfg(test)]
mod tests {
    use super::testing::*;
    use super::*;

    #[test]
    fn a_new_cluster_never_reuses_a_node_id() {
        let mut state = State::default();
        state.bootstrap(Plan::Premium, &VOLUME_OF_1_GIB);
        let first = state.cluster.clone();
        state.bootstrap(Plan::Business, &VOLUME_OF_1_GIB);
        assert_ne!(state.cluster, first);

        let nodes = state
            .nodes
            .iter()
            .map(|n| (n.id, n.witness, n.origin.clone()));
        let expected = [
            (4, false, Origin::Bootstrap),
            (5, false, Origin::Join),
            (6, true, Origin::Join),
        ];
        assert_eq!(nodes.collect::<Vec<_>>(), expected);
    }

    #[test]
    fn the_data_volumes_of_a_failed_restore_outlive_the_next_one() {
        let mut state = State::default();
        state.bootstrap(Plan::Business, &VOLUME_OF_1_GIB);
        let mut nodes = state.nodes.clone();
        nodes.remove(0);
        for node in &mut nodes {
            node.origin = Origin::Existing;
        }
        state.previous = Some(Previous {
            cluster: state.cluster.clone(),
            nodes,
            namespace: String::new(),
            is_requested: false,
        });
        state.start_cluster();

        assert!(state.keep_previous_volumes(7));
        assert!(!state.keep_previous_volumes(8));
        state.previous = None;
        assert_eq!(
            [1, 2, 3].map(|id| state.keeps_volume(id)),
            [false, true, false]
        );
    }

    #[test]
    fn a_lost_state_is_rebuilt_from_the_claims_of_the_newest_cluster() {
        let claim = |id: u64, cluster: &str| -> PersistentVolumeClaim {
            let labels = json!({ label::NODE: id.to_string(), label::COMPONENT: "data" });
            let volume = json!(VOLUME_OF_1_GIB).to_string();
            let annotations = json!({ slice::CLUSTER: cluster, VOLUME: volume });
            let metadata = json!({ "labels": labels, "annotations": annotations });
            serde_json::from_value(json!({ "metadata": metadata })).unwrap()
        };

        let claims = [claim(10, "c-new"), claim(2, "c-old"), claim(9, "c-new")];
        let mut state = State::from_claims(claims.iter());
        assert_eq!(state.cluster, "c-new");
        assert!(state.nodes.iter().all(NodeRecord::has_data));
        assert!(state.node(2).is_none() && state.keeps_volume(2));
        assert_eq!(
            state.add_node(false, Origin::Join, &VOLUME_OF_1_GIB, None),
            11
        );
        assert_eq!(State::from_claims([].iter()), State::default());
    }
}
