//! Copies all shards of another region, by the steps of `restore`. A cache without shards counts as
//! one shard.
//!
//! Shard 0 copies first, because only its copy shows how many shards the source has. The others wait
//! for that without nodes. One that the source lacks never gets any, and `follow` deletes it.
//!
//! Invariant: no copied shard starts its node before all shards have their copies.

use serde::{Deserialize, Serialize};

use pontoon_kube::launch::{CopiedPart, CopiedSource, Origin, RegionCopy};
use pontoon_kube::names::reason;
use pontoon_reconciler::restore::Stage;

use super::{JointRestore, is_derived};
use crate::reconcile::Pass;

/// What the shards must know about a copy.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct JointCopy {
    /// Whether the shards return to their previous data if the copy fails.
    pub can_return: bool,
    /// Until when each shard keeps a volume whose log is not archived, in Unix milliseconds.
    pub kept_until_ms: Option<u64>,
    /// Known once shard 0 has its copy.
    pub source: Option<CopiedSource>,
}

impl Pass<'_> {
    /// At shard 0, records a copy, and starts a new cluster that takes it.
    pub(crate) fn begin_joint_copy(&mut self, copy: JointCopy) {
        let (joint, part) = JointRestore::of_copy(copy);
        self.state.joint_restore = Some(joint);
        self.state.restore_part = Some(part);

        self.state.start_cluster();
        self.add_copying_node(CopiedPart::First);
    }

    pub(super) fn add_copying_node(&mut self, part: CopiedPart) {
        let origin = Origin::Standby(RegionCopy {
            generation: self.state.region.generation,
            peer: self.state.region.peer.clone(),
            part,
        });
        self.state.add_node(false, origin, &self.volume(), None);
    }

    /// At another shard, replaces the cluster with one that has no nodes yet.
    pub(super) async fn make_room_for_copy(&mut self, copy: &JointCopy) -> anyhow::Result<()> {
        let remark = copy.kept_until_ms.and_then(|ms| self.keep_volume_until(ms));
        self.set_cluster_aside(copy.can_return);
        self.state.start_cluster();

        let remark = remark.unwrap_or_default();
        let text = format!("taking a copy from the other region{remark}");
        self.commit(reason::COPYING, text).await
    }

    /// Starts this shard's copy, or notices that it is complete. Returns false if the pass must end,
    /// because the shard has a new node, or has left the copy.
    pub(super) fn advance_copy(&mut self, copy: &JointCopy) -> bool {
        self.doing = Some("taking a copy from the other region".into());
        // The planner, which otherwise stops and starts the nodes, waits until the copy has ended.
        self.state.stopped = self.cache.spec.stopped == Some(true);

        // The source may be lost too. The user's restore then replaces the unfinished copy.
        if self.restore_request().is_some() && self.cache.shard().is_none() {
            self.state.joint_restore = None;
            self.state.restore_part = None;
            return false;
        }
        let part = self.state.restore_part.as_ref();
        if part.is_none_or(|part| part.stage != Stage::Loading) {
            return true;
        }

        let number = self.own_number();
        let is_loaded = match copy.source {
            Some(source) if number >= source.shards => true,
            Some(CopiedSource { generation, .. }) if self.state.nodes.is_empty() => {
                self.add_copying_node(CopiedPart::Other { number, generation });
                return false;
            }
            _ => self.endpoints.is_loaded,
        };
        if let Some(part) = self.state.restore_part.as_mut().filter(|_| is_loaded) {
            part.stage = Stage::Loaded;
        }

        // A pod of release 0.5.0 reports nothing, and copies only a source without shards.
        let reported = self.endpoints.restored.as_ref().and_then(|r| r.source);
        if is_loaded
            && !is_derived(self.cache)
            && let Some(joint) = &mut self.state.joint_restore
        {
            let source = reported.unwrap_or(CopiedSource {
                shards: 1,
                generation: 0,
            });
            joint.sources = source.shards;
            joint.copy.get_or_insert_default().source = Some(source);
        }
        true
    }
}
