//! The console's response to a damaged archive: it reports the damage, makes a new full backup due,
//! and offers the last point that can still be restored.
//!
//! Invariant: the console restores less than the latest archived state only if a user has chosen
//! that point.

use std::sync::Arc;
use std::time::Duration;

use pontoon_backup::chain::{self, Unreachable};
use pontoon_backup::inventory::Inventory;
use pontoon_backup::target::Target;
use pontoon_backup::{events, repair};
use pontoon_console_provisioning::Error;
use pontoon_console_provisioning::restore_target::{PointInTime, RestoreTarget};

use crate::backups::Backups;

/// The name of the setting that lists the damaged files of `timeline` that pruning has reported.
pub(crate) fn setting(id: &str, timeline: &str) -> String {
    format!("damage/{timeline}/{id}")
}

impl Backups {
    /// Repairs all archives of a service. Backup jobs repair only the current timeline, and only
    /// while the service is powered on.
    pub(crate) async fn repair_archives(&self, id: &str) {
        // Repair one service at a time, because all services do this when the console starts.
        static REPAIRING: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
        let _guard = REPAIRING.lock().await;

        for (cluster, _) in self.store.timelines(id).unwrap_or_default() {
            let repaired = async {
                let repository = self.open_repository(id, &cluster, false).await?;
                Ok::<_, Error>(repair::run(&repository, Duration::MAX).await?)
            };
            match repaired.await {
                Ok(Some(text)) => self.events.note(Some(id), "problem", &text),
                Ok(None) => {}
                Err(error) => tracing::warn!(service = id, %error, "{}", events::REPAIR_FAILED),
            }
        }
    }

    /// Reads the damage that a restore, fork or verification has recorded in a timeline's archive,
    /// and makes a full backup due if the service needs one. Returns the text of an event if there
    /// is damage.
    pub async fn review_damage(&self, id: &str, cluster: &str) -> Option<String> {
        let seen = self.newest_manifest(id, cluster)?;
        // Ignore an unreadable archive, because the preceding operation has already reported it.
        let inventory = self.remains(id, cluster, seen).await.ok()?;
        self.respond_to_damage(id, cluster, &inventory)
    }

    /// Like [`Backups::review_damage`], but raises the event itself, once for the same damage.
    pub(crate) fn report_damage(
        &self,
        id: &str,
        cluster: &str,
        inventory: &Inventory,
    ) -> anyhow::Result<()> {
        let Some(text) = self.respond_to_damage(id, cluster, inventory) else {
            return Ok(());
        };

        let numbers = inventory.lost.keys().chain(inventory.damaged.keys());
        let numbers: Vec<u64> = numbers.copied().collect();
        let reported: Vec<u64> = self.store.json(&setting(id, cluster))?.unwrap_or_default();
        if numbers.iter().any(|number| !reported.contains(number)) {
            self.events.note(Some(id), "problem", &text);
            self.store.set_json(&setting(id, cluster), &numbers)?;
        }
        Ok(())
    }

    fn respond_to_damage(&self, id: &str, cluster: &str, inventory: &Inventory) -> Option<String> {
        if inventory.needs_full_backup()
            && self.services.cluster_of(id).as_deref() == Some(cluster)
            && let Err(error) = self.schedule_full_backup(id)
        {
            // The next job that archives the log takes the full backup anyway.
            tracing::warn!(service = id, %error, "cannot bring the next full backup forward");
        }
        Some(events::damaged(cluster, &inventory.damage()?))
    }

    /// The number of the newest manifest that was written to a timeline of the service.
    fn newest_manifest(&self, id: &str, cluster: &str) -> Option<u64> {
        let mut timelines = self.store.timelines(id).ok()?.into_iter();
        timelines.find_map(|(name, seen)| (name == cluster).then_some(seen))
    }

    /// The inventory of the service's current timeline, from the cache if that is up to date.
    async fn current_inventory(&self, id: &str) -> Option<Arc<Inventory>> {
        let (cluster, seen) = self.store.timelines(id).ok()?.into_iter().next()?;
        if self
            .services
            .cluster_of(id)
            .is_some_and(|current| current != cluster)
        {
            return None;
        }

        match self.cached_inventory(&cluster, seen) {
            Some(cached) => Some(cached),
            None => self.remains(id, &cluster, seen).await.ok().map(Arc::new),
        }
    }

    /// Why the latest archived state cannot be restored, if damage is known to prevent that.
    pub(crate) async fn restore_obstacle(&self, id: &str) -> Option<Unreachable> {
        chain::choose(&*self.current_inventory(id).await?, Target::Newest).err()
    }

    /// Whether `moment` is the last point before damage, which every plan may restore.
    pub(crate) async fn is_before_damage(&self, id: &str, moment: &PointInTime) -> bool {
        let PointInTime::Index(index) = moment else {
            return false;
        };
        let inventory = self.current_inventory(id).await;
        inventory.is_some_and(|inventory| chain::is_offered(&inventory, *index))
    }

    /// The target for a confirmed recovery from the archive, which was offered up to index `last`.
    pub fn recovery_target(&self, id: &str, last: u64) -> RestoreTarget {
        let cluster = self.services.cluster_of(id).unwrap_or_default();
        let is_whole = self.newest_manifest(id, &cluster).is_none_or(|seen| {
            let cached = self.cached_inventory(&cluster, seen);
            cached.is_some_and(|inventory| chain::choose(&inventory, Target::Newest).is_ok())
        });

        if is_whole {
            return RestoreTarget::NEWEST;
        }
        RestoreTarget {
            moment: PointInTime::Index(last),
            shift_expiry: false,
        }
    }

    /// Why the full backup `number` of a timeline is unusable, if it is known to be.
    pub(crate) fn known_damage(&self, timeline: &str, number: u64) -> Option<String> {
        let inventory = self.cached_inventory(timeline, 0)?;
        inventory.damaged.get(&number).cloned()
    }
}
