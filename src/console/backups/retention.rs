//! Deletes a service's backups after its plan's retention period, or later after a downgrade.
//!
//! Invariant: whatever could be restored just before a downgrade can be restored for the whole
//! grace period after it.

use serde::{Deserialize, Serialize};

use pontoon_backup::{self as backup, events, retention, writer};
use pontoon_common::time::stamp;
use pontoon_control::model::Service;

use super::{DAY_MS, GRACE_DAYS, GRACE_MS, PointInTime, replaced};
use crate::catalog::Plan;
use crate::limits::HISTORY_DAYS_MAX;
use crate::{Console, Error, now_ms};

/// The per-service setting that stores the [`Hold`].
const HOLD: &str = "history-hold";

/// A retention hold: after a downgrade, the previous plan's longer retention period (`days`) still
/// applies until `until_ms`.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Hold {
    pub days: u32,
    pub until_ms: i64,
}

impl Console {
    /// Returns the retention hold from the service's last downgrade, unless it has expired.
    pub(crate) fn hold(&self, id: &str) -> anyhow::Result<Option<Hold>> {
        let hold = self.store.json::<Hold>(&format!("{HOLD}/{id}"))?;
        Ok(hold.filter(|hold| now_ms() < hold.until_ms))
    }

    /// Returns the number of days of backups to keep because of a recent downgrade, or 0. The
    /// number includes the grace period, because the oldest backup ages by that much before the
    /// hold expires.
    pub(crate) fn held_days(&self, id: &str) -> anyhow::Result<u32> {
        Ok(self.hold(id)?.map_or(0, |hold| hold.days + GRACE_DAYS))
    }

    /// Returns the number of days for which the service's backups are currently kept. Returns
    /// `None` if its plan was removed from the catalog, in which case nothing is deleted.
    fn retention_days(&self, service: &Service) -> anyhow::Result<Option<u32>> {
        let held = self.held_days(&service.id)?;
        let plan = self.catalog.plan(&service.plan);
        Ok(plan.map(|plan| plan.history_days.max(held)))
    }

    /// Returns the backup retention of the service's plan, in days. If the plan is no longer in the
    /// catalog, returns the service's age, up to `HISTORY_DAYS_MAX`.
    pub(crate) fn history_days(&self, service: &Service) -> u32 {
        let age = u32::try_from((now_ms() - service.created_ms) / DAY_MS + 1);
        let everything = age.unwrap_or(0).min(HISTORY_DAYS_MAX);
        let plan = self.catalog.plan(&service.plan);
        plan.map_or(everything, |plan| plan.history_days)
    }

    /// If the plan `new` has a shorter backup retention, keeps the current retention for the grace
    /// period and returns true. Call this before storing the new plan, so that pruning never
    /// applies the shorter retention early.
    pub(crate) fn hold_history(&self, service: &Service, new: &Plan) -> anyhow::Result<bool> {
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

    /// Deletes the backups and timelines that the retention period no longer needs.
    pub(super) async fn prune(&self, id: &str) -> Result<(), Error> {
        let _guard = self.lock_for_pruning(id).await?;
        // Read the plan again: it may have changed during the backup verification that precedes
        // pruning, or while waiting for the lock.
        let Some(days) = self.retention_days(&self.service(id)?)? else {
            return Ok(());
        };
        let from = retention::start_ms(days, backup::now_ms());
        let current = self.cluster_of(id);

        for (age, (cluster, seen)) in self.store.timelines(id)?.into_iter().enumerate() {
            let repository = self.open_repository(id, &cluster, false).await?;
            match writer::claim(&repository, &self.cluster_dir(id)?).await {
                // The service's directory is a copy of another one, whose cluster owns the archive
                // and may still need it.
                Err(backup::Error::Content(_)) => continue,
                claimed => claimed?,
            }

            let chain = repository.chain(seen).await?;
            let end = chain.iter().map(|m| m.part.last_time_ms).max().unwrap_or(0);
            self.manifest_cache.forget(&cluster);

            let replaced_ms = self.replaced_ms(id, &cluster)?.unwrap_or(end).cast_signed();
            if current.as_ref() != Some(&cluster) && now_ms() < replaced_ms + GRACE_MS {
                continue;
            }

            if age > 0 && end < from {
                // Queue the archive for the task that removes the archives of deleted services,
                // because that task resumes after an interruption.
                self.store.bury_timeline(id, &cluster, now_ms())?;
                self.store.unset(&replaced::setting(id, &cluster))?;
                let text = format!("deleted the expired backups up to {}", stamp(end));
                self.note(Some(id), "backup", &text);
            } else if repository.prune(seen, from).await? > 0 {
                self.note(Some(id), "backup", &events::pruned(from));
            }
        }
        Ok(())
    }

    /// Whether the service offers point-in-time restore.
    pub(crate) fn has_history(&self, service: &Service) -> anyhow::Result<bool> {
        let plan = self.catalog.plan(&service.plan);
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
    use crate::testing::console_with_one;

    #[tokio::test(flavor = "multi_thread")]
    async fn history_survives_downgrades_until_the_grace_period_ends() {
        let dir = tempfile::tempdir().unwrap();
        let console = console_with_one(dir.path());
        let service = || console.service("s-1").unwrap();
        let change = |id: &str| {
            let plan = console.catalog.plan(id).unwrap();
            console.hold_history(&service(), plan).unwrap();
            console.store.set_plan("s-1", id, plan.memory_mib).unwrap();
            console.retention_days(&service()).unwrap()
        };
        let is_offered = || {
            console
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
        console
            .store
            .set_json("history-hold/s-1", &expired)
            .unwrap();
        assert_eq!(console.retention_days(&service()).unwrap(), Some(0));
        assert!(!is_offered());
    }
}
