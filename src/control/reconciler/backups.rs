//! The controller of scheduled backups: decides when a cluster is backed up, when a full backup is
//! verified, when the archives are pruned, and when a failure is reported and retried.
//!
//! A host makes a pass every few seconds: it calls [`Controller::collect`], describes its cluster
//! in a [`Spec`], and starts the jobs that [`Controller::due`] returns. The steps of a backup are
//! in [`pontoon_backup::job`], and those of the other jobs are [`verify`] and [`prune`].
//!
//! Invariants:
//! - Everything outside the [`Record`] can be lost without harm.
//! - At most one job of each kind runs, and a verification never delays the archiving of the log.

mod activity;
mod jobs;
mod platform;
#[cfg(test)]
mod tests;

use std::time::{Duration, Instant};

use pontoon_backup::events::{BACKUP_FAILED, PRUNE_FAILED, VERIFY_FAILED};
use pontoon_backup::schedule::{
    Base, LOG_INTERVAL_MS, is_base_due, retry_delay, verify_retry_delay,
};

use activity::PAUSE;
pub use activity::{Activity, Failure};
pub use jobs::{prune, verify};
pub use platform::{Archive, Event, OpenArchive, Platform, Retention, RetentionOf};

/// What a cluster's users want, and what its state allows.
#[derive(Default)]
pub struct Spec {
    /// The hour of the daily full backup, in UTC.
    pub hour: Option<u8>,
    pub is_backup_requested: bool,
    pub is_log_requested: bool,
    /// A node is about to purge entries that are not archived.
    pub archive_due: bool,
    /// A node has a complete log segment that is not archived yet.
    pub segment_due: bool,
    /// A further full backup would have to wait for those of other clusters.
    pub are_bases_busy: bool,
    pub may_back_up: bool,
    pub may_verify: bool,
    pub may_prune: bool,
}

/// The progress that outlasts a restart. Times are Unix milliseconds.
#[derive(Debug, Clone, Default)]
pub struct Record {
    /// `None` if the archive is known to have no full backup.
    pub last: Option<LastBackups>,
    /// The host's name for the newest full backup, until that has been verified.
    pub unverified: Option<String>,
    /// When a full backup last passed its verification, or 0.
    pub verified_ms: u64,
    pub is_prune_due: bool,
}

/// When the last full backup started, and when the log was last archived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LastBackups {
    pub base_ms: u64,
    pub archived_ms: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Job {
    /// Archive the log, and take a full backup as specified.
    Backup(Base),
    Verify,
    Prune,
}

/// The running jobs of one cluster, and their recent failures. Dropping it aborts the jobs.
#[derive(Default)]
pub struct Controller {
    pub backup: Activity,
    pub verification: Activity,
    pruning: Activity,
    last_backup: Option<Job>,
    backup_finished: Option<Instant>,
    /// The full backup whose verification was last attempted.
    verifying: Option<String>,
}

impl Controller {
    /// Returns the jobs to start. `now_ms` is the wall-clock time at `now`.
    pub fn due(&mut self, spec: &Spec, record: &Record, now: Instant, now_ms: u64) -> Vec<Job> {
        let mut jobs = Vec::new();
        if spec.may_back_up && !self.backup.is_running() {
            jobs.extend(self.due_backup(spec, record, now, now_ms).map(Job::Backup));
        }

        let is_backing_up = self.backup.is_running() || !jobs.is_empty();
        if spec.may_prune && record.is_prune_due && !is_backing_up && self.pruning.is_ready(now) {
            jobs.push(Job::Prune);
        }

        if spec.may_verify && record.unverified.is_some() && !self.verification.is_running() {
            if self.verifying != record.unverified {
                self.verifying.clone_from(&record.unverified);
                self.verification.start_over();
                self.pruning.start_over();
            }
            if self.verification.is_ready(now) {
                jobs.push(Job::Verify);
            }
        }
        jobs
    }

    fn due_backup(&self, spec: &Spec, record: &Record, now: Instant, now_ms: u64) -> Option<Base> {
        let has_paused = self.backup_finished.is_none_or(|at| now >= at + PAUSE);
        let is_backing_off = !self.backup.is_ready(now);
        if has_paused || !is_backing_off {
            if spec.is_backup_requested {
                return Some(Base::Now);
            }
            if spec.is_log_requested {
                return Some(Base::No);
            }
        }

        if is_backing_off {
            // Entries that are about to be purged are archived even while full backups fail.
            let is_urgent = record.last.is_some() && spec.archive_due && has_paused;
            return is_urgent.then_some(Base::Never);
        }

        let Some(last) = record.last else {
            return Some(Base::No);
        };
        if !spec.are_bases_busy && is_base_due(spec.hour, last.base_ms, now_ms) {
            return Some(Base::Due);
        }

        let is_asked = (spec.archive_due || spec.segment_due) && has_paused;
        // The difference is absolute, so that a clock that was set back does not suspend archiving.
        let is_time = now_ms.abs_diff(last.archived_ms) >= LOG_INTERVAL_MS;
        (is_asked || is_time).then_some(Base::No)
    }

    /// Runs `work` as `job`, and calls `done` once its result can be collected.
    pub fn start<E: Into<Failure>>(
        &mut self,
        job: Job,
        work: impl Future<Output = Result<(), E>> + Send + 'static,
        done: impl FnOnce() + Send + 'static,
    ) {
        if let Job::Backup(_) = job {
            self.last_backup = Some(job);
        }
        self.activity(job).start(work, done);
    }

    /// Collects the results of the finished jobs, and returns the failures to report.
    pub fn collect(&mut self, now: Instant) -> Vec<String> {
        let mut failures = Vec::new();
        for job in [Job::Prune, Job::Verify]
            .into_iter()
            .chain(self.last_backup)
        {
            if let Some((result, took)) = self.activity(job).take_result() {
                failures.extend(self.finish(job, result, took, now));
            }
        }
        failures
    }

    pub(crate) fn finish(
        &mut self,
        job: Job,
        result: Result<(), Failure>,
        took: Duration,
        now: Instant,
    ) -> Option<String> {
        match job {
            Job::Backup(base) => {
                self.backup_finished = Some(now);
                // The success of a log-only job does not show that full backups work again, and
                // its failure must not postpone the full backup that may be the only remedy.
                if base == Base::Never {
                    return None;
                }

                // Long attempts that keep failing would otherwise load the nodes without a break.
                let is_costly = took > PAUSE && self.backup.failure().is_some();
                let result = match result {
                    Err(Failure::Transient(error)) if is_costly => Err(Failure::Lasting(error)),
                    result => result,
                };
                let delay = retry_delay(took);
                self.backup.record(result, BACKUP_FAILED, delay, now)
            }
            Job::Verify => {
                self.pruning.retry_now();
                let delay = verify_retry_delay(took);
                self.verification.record(result, VERIFY_FAILED, delay, now)
            }
            // Pruning that had to give way is still due, and must not be repeated at once. It does
            // not show that an earlier failure has ended.
            Job::Prune if matches!(result, Ok(()) | Err(Failure::Interrupted)) => {
                self.pruning.pause(now);
                None
            }
            Job::Prune => {
                let delay = verify_retry_delay(took);
                self.pruning.record(result, PRUNE_FAILED, delay, now)
            }
        }
    }

    /// Ends all delays, because a change of the configuration may have fixed the failures.
    pub fn retry_now(&mut self) {
        for activity in [&mut self.backup, &mut self.verification, &mut self.pruning] {
            activity.retry_now();
        }
    }

    /// Aborts the jobs that change an archive, and waits until they have stopped.
    pub async fn stop_writers(&mut self) {
        self.backup.stop().await;
        self.pruning.stop().await;
    }

    fn activity(&mut self, job: Job) -> &mut Activity {
        match job {
            Job::Backup(_) => &mut self.backup,
            Job::Verify => &mut self.verification,
            Job::Prune => &mut self.pruning,
        }
    }
}
