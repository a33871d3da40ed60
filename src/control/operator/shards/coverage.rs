//! Checks that the shards of a restored cache have the keys of all slots.
//!
//! Invariant: a restore of all shards is reported as finished only after this check. If it fails
//! for a new cache, that is not ready, and no slot moves, until it is restored again.

use serde::{Deserialize, Serialize};

use pontoon_backup::shards::coverage::RestoredShard;
use pontoon_reconciler::restore::check_slots;

use pontoon_kube::status::RestoreReport;

use crate::reconcile::Pass;
use crate::state::State;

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

        let Some(restored) = decode(&reports) else {
            return self.save().await;
        };
        match check_slots(self, &restored).await {
            Ok(_) => self.state.layout.expect_slot_map(),
            Err(error) => {
                let text = format!("{error:#}");
                self.state.slot_check = Some(SlotCheck::Failed(text.clone()));
                self.warn_of_failure(text).await;
            }
        }
        self.save().await
    }

    /// The reports of all shards by number; `None` while one is being restored.
    fn finished_restores(&self) -> Option<Vec<RestoreReport>> {
        if !self.state.has_served || !self.state.shard_restores.is_empty() {
            return None;
        }

        let mut reports = vec![self.state.restore.clone().unwrap_or_default()];
        for shard in self.ctx.shards_of(self.cache).iter().skip(1) {
            let shard = shard.as_ref()?;
            let status = shard.status.as_ref()?;
            let mut report = status.restore.clone().unwrap_or_default();
            if report.index.is_none() && status.phase != "Running" {
                return None;
            }

            // An older definition prunes the slots from the status, which would skip the check.
            if report.slots.is_none() {
                report.slots = State::watched(self.ctx, shard)?
                    .restore
                    .and_then(|r| r.slots);
            }
            reports.push(report);
        }
        Some(reports)
    }
}

/// A cache without shards, a failed restore and a pod of an earlier release report no slots.
pub(super) fn decode(reports: &[RestoreReport]) -> Option<Vec<RestoredShard>> {
    let decode = |report: &RestoreReport| RestoredShard::decode(report.slots.as_ref()?);
    reports.iter().map(decode).collect()
}
