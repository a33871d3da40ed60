//! Checks that the shards of a restored cache have the keys of all slots.
//!
//! Invariant: a restore of all shards is reported as finished only after this check. If that fails,
//! the cache is not ready, and no slot moves, until it is restored again.

use serde::{Deserialize, Serialize};

use pontoon_backup::shards::coverage::{self, RestoredShard};
use pontoon_kube::names::reason;
use pontoon_kube::status::RestoreReport;

use super::is_derived;
use crate::reconcile::Pass;

/// A check that has not succeeded.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum SlotCheck {
    Due,
    Failed(String),
}

impl Pass<'_> {
    /// Runs the check once all shards have been restored.
    pub(crate) async fn check_restored_slots(&mut self) -> anyhow::Result<()> {
        if self.state.slot_check != Some(SlotCheck::Due) {
            return Ok(());
        }
        let Some(reports) = self.finished_restores() else {
            return Ok(());
        };
        self.state.slot_check = None;

        // A cache without shards, a failed restore and a pod of an earlier release report no slots.
        let decode = |report: &RestoreReport| RestoredShard::decode(report.slots.as_ref()?);
        let restored: Option<Vec<_>> = reports.iter().map(decode).collect();
        match restored.as_deref().map(coverage::check) {
            None => {}
            Some(Ok(_)) => {
                self.state.layout.expect_slot_map();
                if let Some(text) = restored.as_deref().and_then(coverage::stale_copy_warning) {
                    self.ctx.warn(self.cache, reason::PROBLEM, text).await;
                }
            }
            Some(Err(error)) => {
                let text = format!("the restored shards do not cover all slots: {error}");
                self.state.slot_check = Some(SlotCheck::Failed(text.clone()));
                self.warn_of_failure(text).await;
            }
        }
        self.save().await
    }

    /// Makes the check due if the restore that is starting covers the whole cache.
    pub(crate) fn plan_slot_check(&mut self, is_whole: bool) {
        self.state.slot_check = (is_whole && !is_derived(self.cache)).then_some(SlotCheck::Due);
    }

    /// The reports of all shards by number; `None` while one is being restored.
    fn finished_restores(&self) -> Option<Vec<RestoreReport>> {
        if !self.state.has_served || !self.state.shard_restores.is_empty() {
            return None;
        }

        let mut reports = vec![self.state.restore.clone().unwrap_or_default()];
        for shard in self.ctx.shards_of(self.cache).iter().skip(1) {
            let status = shard.as_ref()?.status.as_ref()?;
            let report = status.restore.clone().unwrap_or_default();
            if report.index.is_none() && status.phase != "Running" {
                return None;
            }
            reports.push(report);
        }
        Some(reports)
    }
}
