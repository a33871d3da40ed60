//! The one way in which a cache's data is replaced, whether from a backup, a surviving volume or
//! another region: a new cluster loads the data beside the previous one, whose volumes are kept.
//!
//! `restore` and `region::copy` choose the source. A single cluster takes effect when its first node
//! serves. In a copy, and in a restore of all shards, each waits for the verdict of `shards::restore`
//! instead.
//!
//! Invariants:
//! - The new cluster starts with one node. The planner then adds the others.
//! - The previous cluster's volumes are kept until the new one takes effect, so a replacement that
//!   fails can be rolled back.

use pontoon_kube::launch::exit;
use pontoon_kube::names::reason;

use crate::advice::WORDING;
use crate::context::names;
use crate::reconcile::Pass;
use crate::state::{NodeRecord, Previous};

impl Pass<'_> {
    /// Sets the current cluster aside, so that the caller can start the next one. `can_return` is
    /// whether the current nodes could serve again.
    pub(crate) fn set_cluster_aside(&mut self, can_return: bool) {
        let is_kept =
            |node: &&NodeRecord| can_return || self.observed.objects[&node.id].loss.is_none();
        let current = Previous {
            cluster: self.state.cluster.clone(),
            nodes: self.state.nodes.iter().filter(is_kept).cloned().collect(),
            namespace: std::mem::replace(
                &mut self.state.namespace,
                names(self.cache).namespace.into(),
            ),
            is_requested: can_return,
        };

        // If an earlier replacement is unfinished, the cluster to keep is the one that it replaced.
        self.state.previous.get_or_insert(current);
    }

    /// Records that the cluster has its first primary, node `id`. Returns the event's reason and text.
    pub(crate) fn complete_cluster(&mut self, id: u64) -> (&'static str, String) {
        let event = if self.state.is_restoring() {
            (reason::RESTORED, self.finish_restore())
        } else if self.state.is_copying() {
            (reason::COPIED, self.finish_copy())
        } else {
            return (reason::SERVING, format!("node {id} is the primary"));
        };

        self.state.release_previous();
        event
    }

    /// Returns to the previous cluster if the replacement has failed or is no longer wanted, and
    /// reports whether it has. Kubernetes keeps retrying a load that has nothing to return to.
    pub(crate) async fn roll_back_if_due(&mut self) -> anyhow::Result<bool> {
        if self.state.is_copying() {
            self.undo_copy(self.load_failure()).await
        } else if self.state.is_restoring() && self.state.unarchived_nodes.is_empty() {
            self.undo_restore(self.load_failure()).await
        } else {
            Ok(false)
        }
    }

    /// Why the pod that loads the data has given up, if it has.
    fn load_failure(&self) -> Option<String> {
        // A recovery may have changed its volume already, so it is retried even if memory ran out.
        let is_recovery = self.state.nodes.iter().any(NodeRecord::has_data);
        let source = if self.state.is_copying() {
            "the source's data"
        } else {
            "the backup"
        };

        let objects = self.observed.objects.values();
        objects
            .filter_map(|objects| objects.exit())
            .find_map(|exit| {
                if exit.reason.as_deref() == Some("OOMKilled") && !is_recovery {
                    return Some(format!("{source} does not fit; raise spec.memory"));
                }
                let message = exit.message.as_deref().unwrap_or("see the pod's log");
                (exit.exit_code == exit::RESTORE_FAILED).then(|| WORDING.explain(message.trim()))
            })
    }
}
