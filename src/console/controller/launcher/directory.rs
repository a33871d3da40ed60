//! Keeps the shards in the database equal to those in a service's directory, if they can change
//! without this console. A standby's supervisor takes the shards of its source, and `pontoon cluster
//! reshard` changes those of the cluster that has started the console.
//!
//! Invariants:
//! - While the console itself changes or restores the shards, the database decides instead.
//! - A new copy is recorded before the shards that it has added or removed, so that the replaced
//!   timelines count as being from before that change.

use std::sync::Arc;

use pontoon_console_provisioning::now_ms;
use pontoon_control::shards::{id_of, service_of};
use pontoon_supervisor::{Cluster, region, shards};

use super::Launcher;
use crate::resharding::{self, describe_count, forget_shards};

impl Launcher {
    /// The number of shards in the directory of the service to which `id` belongs, if the database
    /// must follow that.
    pub(crate) fn count_in_directory(&self, id: &str) -> anyhow::Result<Option<u16>> {
        let context = &self.context;
        let id = service_of(id);
        if !context.services.may_reshard_itself(id)? || context.store.resharding(id)?.is_some() {
            return Ok(None);
        }

        // The loss of a directory or a file must not remove any shard.
        let root = context.backups.cluster_dir(id).ok();
        let root = root.filter(|root| Cluster::at(root).exists());
        Ok(root.and_then(|root| shards::count(&root).ok()))
    }

    /// Adopts the shards in the directory of the service `id`. If a promotion has interrupted a
    /// change of their number, finishes that.
    pub(crate) fn follow_directory(self: &Arc<Self>, id: &str) -> anyhow::Result<()> {
        if !self.follow_shards(id)? {
            return Ok(());
        }

        if resharding::in_progress(&self.context.services, id)?.is_some() {
            self.observers.start(self.context.clone(), id);
        }
        self.resume_resharding(id)
    }

    /// Returns whether the database has followed the directory, or already agreed with it.
    fn follow_shards(self: &Arc<Self>, id: &str) -> anyhow::Result<bool> {
        let context = &self.context;
        let _guard = self.resharding.lock_shards();
        let Some(count) = self.count_in_directory(id)? else {
            return Ok(false);
        };
        let known = context.store.shards(id)?;
        let known_count = u16::try_from(known.len())?;
        if count == known_count {
            return Ok(true);
        }

        let is_restoring = known.iter().any(|shard| !shard.restore.is_empty());
        let is_stopping = self.has_stopping_shard(id, known_count..count);
        if known.is_empty() || is_restoring || is_stopping || self.has_unrecorded_copy(id)? {
            return Ok(false);
        }

        context.store.mark_resharded(id, now_ms())?;
        for number in 0..count {
            // A plan without history can go back only to a full backup of these shards.
            context.backups.schedule_full_backup(&id_of(id, number))?;
        }

        forget_shards(context, &known, count)?;
        for shard in known.iter().skip(count.into()) {
            context.services.status_cache.wake(&shard.id);
        }
        for number in known_count..count {
            let dir = context.backups.cluster_dir(&id_of(id, number))?;
            let port = Cluster::at(dir).spec()?.port;
            let added = context.store.adopt_shard(id, number, port)?;
            self.start_shard(context.store.existing_service(&added)?)?;
        }

        let text = describe_count(count);
        context.events.note(Some(id), "reshard", &text);
        Ok(true)
    }

    /// Whether the service `id` is switching to a new copy, or its reconciler has yet to notice one.
    fn has_unrecorded_copy(&self, id: &str) -> anyhow::Result<bool> {
        let root = self.context.backups.cluster_dir(id)?;
        if region::interrupted_switch(&root)?.is_some() {
            return Ok(true);
        }

        let current = Cluster::at(root).spec()?.cluster_id;
        let recorded = self.context.services.pairs.cluster(id)?;
        Ok(recorded.is_some_and(|recorded| recorded != current))
    }
}
