//! Ends the jobs that have no last step of their own, such as a plan change. Such a job is over
//! when the observed state of all shards matches the desired state.
//!
//! Invariant: a status that was observed before the change was requested never ends the job.

use pontoon_console_service_state::jobs::{Job, JobKind, JobState};
use pontoon_control::encryption::{EncryptionState, EncryptionStatus};
use pontoon_control::model::{Health, Service};

use crate::control_loop::LoopContext;
use crate::resharding::describe_count;

/// The title of the job that changes a service to `goal` shards.
pub(crate) fn resharding_title(goal: u16) -> String {
    format!("Change of the number of shards to {goal}")
}

impl LoopContext {
    /// Brings the jobs of the service `id` up to date with its published status.
    pub(crate) fn follow_jobs(&self, id: &str) -> anyhow::Result<()> {
        let jobs = &self.services.jobs;
        let mut running = jobs.of(id);
        running.retain(Job::is_running);

        let encryption = self.services.encryptions.status(id)?;
        let is_listed = running.iter().any(|job| job.kind == JobKind::KeyRotation);
        if has_outdated_key(&encryption) && !is_listed {
            self.start_key_rotation(id);
        }

        for job in running {
            if let Some((state, text)) = self.outcome(id, &job, &encryption)? {
                jobs.end_if_running(id, &job.kind, state, &text);
            }
        }
        Ok(())
    }

    /// Records a rotation of the disk key, which no request to the console starts.
    pub(crate) fn start_key_rotation(&self, id: &str) {
        let jobs = &self.services.jobs;
        jobs.start(id, JobKind::KeyRotation, "Rotation of the disk key");
    }

    fn outcome(
        &self,
        id: &str,
        job: &Job,
        encryption: &EncryptionStatus,
    ) -> anyhow::Result<Option<(JobState, String)>> {
        let is_encryption_settled = matches!(
            encryption.state,
            EncryptionState::Off | EncryptionState::Encrypted
        );

        let text = match job.kind {
            JobKind::PlanChange if self.is_settled(id)? => "all nodes have the new plan".into(),
            JobKind::Upgrade if self.is_settled(id)? => "all nodes run the new release".into(),
            JobKind::Encryption if is_encryption_settled && self.is_settled(id)? => {
                format!("all disks are now {encryption}")
            }
            JobKind::KeyRotation if is_encryption_settled => {
                format!("all disks are now {encryption}")
            }
            JobKind::Verification if self.backups.is_verified_since(id, job.started_ms)? => {
                "the backup was taken and verified".into()
            }
            JobKind::Resharding if self.store.resharding(id)?.is_none() => {
                let count = self.services.shard_count(id)?;
                // A restore, or becoming a standby, ends a change before it has reached its goal.
                let is_restoring = !self.store.existing_service(id)?.restore.is_empty();
                if is_restoring || job.title != resharding_title(count) {
                    let text = "a restore or a standby's source now decides the number of shards";
                    return Ok(Some((JobState::Stopped, text.into())));
                }
                describe_count(count)
            }
            _ => return Ok(None),
        };
        Ok(Some((JobState::Finished, text)))
    }

    /// Whether all shards of a service run with its current plan and release.
    fn is_settled(&self, id: &str) -> anyhow::Result<bool> {
        let is_remote = self.services.remotes.of(id).is_some();
        let is_settled = |shard: &Service| {
            let overview = self.services.status_cache.overview(&shard.id);
            overview.is_some_and(|overview| {
                // The operator keeps a cache running, and explains why, if it cannot change it.
                let is_blocked = is_remote && !overview.doing.is_empty();
                let seen = &overview.service;
                let is_current = (&seen.plan, seen.memory_mib, &seen.release)
                    == (&shard.plan, shard.memory_mib, &shard.release);
                is_current && overview.health == Health::Running && !is_blocked
            })
        };
        Ok(self.store.shards(id)?.iter().all(is_settled))
    }
}

/// Whether a disk is known to use another key than the current one. After a start, the state is
/// `rotating` for a moment only because the keys are not known yet.
fn has_outdated_key(status: &EncryptionStatus) -> bool {
    let mut keys = status.disks.iter().filter_map(|disk| disk.key_id.as_ref());
    let current = status.key_id.as_ref();
    status.state == EncryptionState::Rotating
        && current.is_some_and(|current| keys.any(|key| key != current))
}
