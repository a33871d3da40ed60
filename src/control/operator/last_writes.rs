//! Archives the writes between the request for a restore in place and the stop of the nodes, so
//! that the latest state and an undo have them.
//!
//! Invariant: meanwhile, neither the restored nor the previous nodes start. If the previous ones
//! run again after a failed restore, they may discard archived entries that were never committed.
//! Their next backup detects that, and starts another archive.

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;

use pontoon_backup::now_ms;
use pontoon_kube::names::{label, reason};

use crate::backups::GRACE_MS;
use crate::deletion::is_overdue;
use crate::nodes::labelled;
use crate::reconcile::Pass;

impl Pass<'_> {
    /// The nodes whose volumes a requested restore from backups must archive first.
    pub(crate) fn nodes_to_archive(&self) -> Vec<u64> {
        // For one shard without a primary, the user has chosen the archive instead of a volume.
        let is_joint = self.state.restore_part.is_some() && self.cache.shard().is_some();
        let is_wanted = is_joint || self.observed.primary().is_some();
        let backups = &self.memory.backups;
        let has_archive = self.cache.spec.backup.is_some()
            && backups
                .archived_to(self.ctx, self.cache, &self.state.cluster)
                .is_some();
        if !is_wanted || !has_archive || self.state.previous.is_some() || self.is_copy() {
            return Vec::new();
        }

        let is_readable = |id: &u64| {
            let objects = &self.observed.objects[id];
            objects.loss.is_none() && !objects.machine_is_down
        };
        let members = self.state.nodes.iter().filter(|node| node.has_data());
        members.map(|node| node.id).filter(is_readable).collect()
    }

    /// Stops the previous nodes, and then archives their volumes in the background.
    pub(crate) async fn archive_last_writes(&mut self) -> anyhow::Result<()> {
        self.doing = Some("archiving the last writes".into());
        self.is_busy = true;
        self.remove_leftovers().await?;

        let backups = &mut self.memory.backups;
        let Some(finished) = backups.last_writes.try_join_next() else {
            // An earlier operator may have left archiving pods, which the backup tasks delete.
            let mut pods = self.ctx.stores.pods.state_filter(|pod| {
                pod.metadata.namespace == self.cache.metadata.namespace
                    && pod.labels().get(label::VERIFIES) == self.cache.metadata.name.as_ref()
                    && pod
                        .labels()
                        .get(label::COMPONENT)
                        .is_some_and(|kind| kind == "archiving")
            });
            pods.extend(labelled(&self.ctx.stores.pods, self.cache));
            let pods = Vec::from_iter(pods.iter().map(|pod| Pod::clone(pod)));
            if backups.last_writes.is_empty() && pods.iter().all(is_overdue) {
                backups.archive_replaced(self.ctx, self.cache, &self.state.unarchived_nodes, pods);
            }
            return Ok(());
        };

        if let Err(error) = finished.unwrap_or_else(|panic| Err(panic.into())) {
            self.state.keep_previous_volumes(now_ms() + GRACE_MS);
            let text = format!(
                "the backups may lack the last writes before the restore, so the previous volumes \
                 are kept for seven days, for spec.restoreInPlace.node: {error:#}"
            );
            self.ctx.warn(self.cache, reason::PROBLEM, text).await;
        }
        self.state.unarchived_nodes.clear();
        self.save().await
    }
}
