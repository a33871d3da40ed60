//! How long a service's backups are kept: for its plan's retention period, or longer after a
//! downgrade.
//!
//! Invariant: whatever could be restored just before a downgrade can be restored for the whole
//! grace period after it.

use serde::{Deserialize, Serialize};

use pontoon_console_provisioning::catalog::Plan;
use pontoon_console_provisioning::limits::HISTORY_DAYS_MAX;
use pontoon_console_provisioning::restore_target::PointInTime;
use pontoon_console_provisioning::{Error, now_ms};
use pontoon_control::deletion::Retention;
use pontoon_control::model::Service;

use crate::backups::{Backups, DAY_MS, GRACE_DAYS, GRACE_MS};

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
    pub(crate) fn retention_days(&self, service: &Service) -> anyhow::Result<Option<u32>> {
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
