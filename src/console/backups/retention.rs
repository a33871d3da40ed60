//! Deletes a service's backups after its plan's retention period, or later after a downgrade.
//!
//! Invariant: whatever could be restored just before a downgrade can be restored for the whole
//! grace period after it.

use serde::{Deserialize, Serialize};

use pontoon_backup as backup;
use pontoon_backup::history::{Fate, History, Timeline};
use pontoon_backup::inventory::Inventory;
use pontoon_backup::retention::{self, Period};
use pontoon_backup::{Repository, events, findings};
use pontoon_common::time::stamp;
use pontoon_console_provisioning::catalog::Plan;
use pontoon_console_provisioning::limits::HISTORY_DAYS_MAX;
use pontoon_console_provisioning::restore_target::PointInTime;
use pontoon_console_provisioning::{Error, now_ms};
use pontoon_control::deletion::Retention;
use pontoon_control::model::Service;

use crate::backups::{Backups, DAY_MS, GRACE_DAYS, GRACE_MS};
use crate::timelines::RESTORED;
use crate::{damage, replaced};

/// The per-service setting that stores the [`Hold`].
const HOLD: &str = "history-hold";
/// The per-timeline setting with the service of a removed shard, and the time of the removal.
pub(crate) const REMOVED_SHARD: &str = "removed-shard";

/// A retention hold: after a downgrade, the previous plan's longer retention period (`days`) still
/// applies until `until_ms`.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Hold {
    pub days: u32,
    pub until_ms: i64,
}

/// The archive of a timeline that the service may prune.
struct OwnArchive {
    repository: Repository,
    inventory: Inventory,
}

impl Backups {
    /// Returns the retention hold from the service's last downgrade, unless it has expired.
    pub(crate) fn hold(&self, id: &str) -> anyhow::Result<Option<Hold>> {
        let hold = self.store.json::<Hold>(&format!("{HOLD}/{id}"))?;
        Ok(hold.filter(|hold| now_ms() < hold.until_ms))
    }

    /// Returns the number of days of backups to keep because of a recent downgrade, or 0. The
    /// number includes the grace period, because the oldest backup ages by that much before the
    /// hold expires.
    pub fn held_days(&self, id: &str) -> anyhow::Result<u32> {
        Ok(self.hold(id)?.map_or(0, |hold| hold.days + GRACE_DAYS))
    }

    /// Returns the number of days for which the service's backups are currently kept. Returns
    /// `None` if its plan was removed from the catalog, in which case nothing is deleted.
    fn retention_days(&self, service: &Service) -> anyhow::Result<Option<u32>> {
        let held = self.held_days(&service.id)?;
        let plan = self.services.catalog.plan(&service.plan);
        Ok(plan.map(|plan| plan.history_days.max(held)))
    }

    /// Returns the backup retention of the service's plan, in days. If the plan is no longer in the
    /// catalog, returns the service's age, up to `HISTORY_DAYS_MAX`.
    pub fn history_days(&self, service: &Service) -> u32 {
        let age = u32::try_from((now_ms() - service.created_ms) / DAY_MS + 1);
        let everything = age.unwrap_or(0).min(HISTORY_DAYS_MAX);
        let plan = self.services.catalog.plan(&service.plan);
        plan.map_or(everything, |plan| plan.history_days)
    }

    /// If the plan `new` has a shorter backup retention, keeps the current retention for the grace
    /// period and returns true. Call this before storing the new plan, so that pruning never
    /// applies the shorter retention early.
    pub fn hold_history(&self, service: &Service, new: &Plan) -> anyhow::Result<bool> {
        let days = self.history_days(service);
        if new.history_days >= days {
            return Ok(false);
        }

        let earlier = self.hold(&service.id)?;
        // The hold from an earlier downgrade protects its `days` plus the days since that
        // downgrade. The new hold must cover all of them.
        let kept = earlier.map_or(0, |hold| {
            let elapsed_ms = now_ms() - (hold.until_ms - GRACE_MS);
            hold.days + u32::try_from(elapsed_ms / DAY_MS + 1).unwrap_or(0)
        });

        let hold = Hold {
            days: days.max(kept).min(HISTORY_DAYS_MAX),
            until_ms: now_ms() + GRACE_MS,
        };
        self.store
            .set_json(&format!("{HOLD}/{}", service.id), &hold)?;
        Ok(true)
    }

    /// Ties the archives of `shard`, which is about to be removed, to the service `id`'s retention.
    pub fn retain_removed_shard(&self, id: &str, shard: &str) -> anyhow::Result<()> {
        for (cluster, _) in self.store.timelines(shard)? {
            let setting = format!("{REMOVED_SHARD}/{cluster}");
            self.store.set_json(&setting, &(id, now_ms()))?;
        }
        Ok(())
    }

    /// Whether `cluster` is a removed shard's timeline that its service still needs at `at_ms`.
    pub(crate) fn needs_removed_shard(&self, cluster: &str, at_ms: i64) -> anyhow::Result<bool> {
        let setting = format!("{REMOVED_SHARD}/{cluster}");
        let Some((id, removed_ms)) = self.store.json::<(String, u64)>(&setting)? else {
            return Ok(false);
        };

        let retention = match self.store.service(&id)? {
            Some(service) => self
                .retention_days(&service)?
                .map_or(Retention::Frozen, Retention::Days),
            None if self.store.timelines(&id)?.is_empty() => Retention::Ended,
            None => Retention::Frozen,
        };
        Ok(retention.needs_removed_shard(removed_ms, at_ms.cast_unsigned()))
    }

    /// Deletes the backups and timelines that the retention period no longer needs.
    pub(crate) async fn prune(&self, id: &str) -> Result<(), Error> {
        // The lock is not held while full backups are read, because that would delay the log.
        drop(self.lock_for_pruning(id).await?);
        let Some(days) = self.retention_days(&self.services.service(id)?)? else {
            return Ok(());
        };
        let period = Period::of_days(days, backup::now_ms());

        let mut history = History {
            current: self.services.cluster_of(id).unwrap_or_default(),
            ..History::default()
        };
        let mut archives = Vec::new();
        let mut result = Ok(());
        for (cluster, seen) in self.store.timelines(id)?.into_iter().rev() {
            // An archive that cannot be read stays, and does not block the pruning of the others.
            let opened = self.open_for_pruning(id, &cluster, seen).await;
            let archive = opened.unwrap_or_else(|error| {
                result = Err(error);
                None
            });
            let timeline =
                self.describe_timeline(id, cluster, archive.as_ref(), &history.current)?;
            history.timelines.push(timeline);
            archives.push(archive);
        }

        let is_secured = match archives.last_mut() {
            Some(Some(last)) if history.has_expirable(period) => {
                retention::is_secured(&last.repository, &mut last.inventory).await?
            }
            _ => false,
        };

        let fates = history.fates(period, is_secured);
        for (archive, fate) in archives.into_iter().zip(fates) {
            if let Some(archive) = archive {
                result = result.and(self.apply(id, archive, fate, days, period).await);
            }
        }
        result
    }

    /// Opens a timeline's archive and reads every manifest again. Returns `None` if the service's
    /// directory is a copy of another one, whose cluster owns the archive and may still need it.
    async fn open_for_pruning(
        &self,
        id: &str,
        cluster: &str,
        seen: u64,
    ) -> Result<Option<OwnArchive>, Error> {
        self.manifest_cache.forget(cluster);
        let repository = self.open_repository(id, cluster, false).await?;
        if !self.try_claim(id, &repository).await? {
            return Ok(None);
        }

        let mut inventory = Inventory::read(&repository, seen).await?;
        let verified = self.verified_backups(id, cluster)?;
        findings::import_verified(&repository, &mut inventory, &verified).await?;
        Ok(Some(OwnArchive {
            repository,
            inventory,
        }))
    }

    fn describe_timeline(
        &self,
        id: &str,
        cluster: String,
        archive: Option<&OwnArchive>,
        current: &str,
    ) -> anyhow::Result<Timeline> {
        let coverage = archive.and_then(|archive| archive.inventory.coverage());
        let replaced_ms = self.replaced_ms(id, &cluster)?;
        let replaced_ms = replaced_ms.or(coverage.map(|range| range.to_ms));
        let replaced_ms = replaced_ms.filter(|_| cluster != current);

        let grace_end = replaced_ms.map_or(0, |ms| ms + GRACE_MS.cast_unsigned());
        Ok(Timeline {
            cluster,
            coverage,
            until_ms: replaced_ms.unwrap_or(0),
            kept_until_ms: if archive.is_some() {
                grace_end
            } else {
                u64::MAX
            },
            is_inherited: false,
        })
    }

    /// Carries out the `fate` of an archive, which was decided for a retention of `days`.
    async fn apply(
        &self,
        id: &str,
        archive: OwnArchive,
        fate: Fate,
        days: u32,
        period: Period,
    ) -> Result<(), Error> {
        let OwnArchive {
            repository,
            mut inventory,
        } = archive;
        let cluster = repository.service();
        if fate == Fate::Keep {
            return Ok(());
        }

        let mut anchor = None;
        if fate == Fate::Prune {
            anchor = retention::find_anchor(&repository, &mut inventory, period).await?;
            self.report_damage(id, cluster, &inventory)?;
        }

        // The plan may have changed meanwhile, or a restore may have started a grace period.
        let _guard = self.lock_for_pruning(id).await?;
        let restored_ms = self
            .store
            .json::<u64>(&format!("{RESTORED}/{id}"))
            .ok()
            .flatten();
        if restored_ms >= Some(period.now_ms)
            || self.retention_days(&self.services.service(id)?)? != Some(days)
        {
            return Ok(());
        }

        if fate == Fate::Expire {
            // Queue the archive for the task that removes the archives of deleted services, because
            // that task resumes after an interruption.
            self.store.bury_timeline(id, cluster, now_ms())?;
            self.store.unset(&replaced::setting(id, cluster))?;
            self.store.unset(&damage::setting(id, cluster))?;
            let end = inventory.coverage().map_or(0, |range| range.to_ms);
            let text = format!("deleted the expired backups up to {}", stamp(end));
            self.events.note(Some(id), "backup", &text);
            return Ok(());
        }

        let current = Inventory::read(&repository, inventory.newest).await?;
        let deleted = retention::prune(&repository, &current, anchor).await?;
        // Bring the cached inventory up to date, because the lists of backups come from it.
        Inventory::read(&repository, current.newest).await?;
        if deleted > 0 {
            self.events
                .note(Some(id), "backup", &events::pruned(period.from_ms));
        }
        Ok(())
    }

    /// Whether the service offers point-in-time restore.
    pub fn has_history(&self, service: &Service) -> anyhow::Result<bool> {
        let plan = self.services.catalog.plan(&service.plan);
        Ok(plan.is_some_and(|plan| plan.history_days > 0) || self.hold(&service.id)?.is_some())
    }

    /// Fails if `moment` requires point-in-time restore and the service does not offer it.
    pub(crate) fn check_offered(
        &self,
        service: &Service,
        moment: &PointInTime,
    ) -> Result<(), Error> {
        if *moment == PointInTime::Newest || self.has_history(service)? {
            return Ok(());
        }

        let example = |sizes: Vec<&Plan>| {
            let plan = sizes.into_iter().find(|plan| plan.history_days > 0)?;
            Some(format!("{} ({})", plan.name, plan.history))
        };
        let plans: Vec<String> = self
            .services
            .catalog
            .tiers()
            .into_iter()
            .filter_map(example)
            .collect();
        Err(Error::Invalid(format!(
            "this plan can restore only the latest state, the newest full backup and what a recent \
             restore replaced; point-in-time restore is available with {}",
            plans.join(", ")
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::backups_with_one;

    #[tokio::test(flavor = "multi_thread")]
    async fn history_survives_downgrades_until_the_grace_period_ends() {
        let dir = tempfile::tempdir().unwrap();
        let backups = backups_with_one(dir.path());
        let service = || backups.services.service("s-1").unwrap();
        let change = |id: &str| {
            let plan = backups.services.catalog.plan(id).unwrap();
            backups.hold_history(&service(), plan).unwrap();
            backups.store.set_plan("s-1", id, plan.memory_mib).unwrap();
            backups.retention_days(&service()).unwrap()
        };
        let is_offered = || {
            backups
                .check_offered(&service(), &PointInTime::Index(1))
                .is_ok()
        };

        assert!(!is_offered());
        assert_eq!(change("premium-4"), Some(13));
        assert_eq!(change("premium"), Some(13));
        assert_eq!(change("startup"), Some(20));
        assert_eq!(change("hobbyist"), Some(21));
        assert!(is_offered());

        let expired = Hold {
            days: 13,
            until_ms: now_ms(),
        };
        backups
            .store
            .set_json("history-hold/s-1", &expired)
            .unwrap();
        assert_eq!(backups.retention_days(&service()).unwrap(), Some(0));
        assert!(!is_offered());
    }
}
