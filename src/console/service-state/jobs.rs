//! The long jobs of each service, such as restores and imports, with their states and outcomes.
//!
//! The code that carries out a job records it here, and the pages show all jobs in the same way.
//!
//! Invariants:
//! - The records survive a restart of the console. A job that does not is then marked as failed.
//! - A failure to record a job is logged, and never fails the job itself.

use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use pontoon_console_db::{JOBS, Store};
use pontoon_console_provisioning::{limits, now_ms};
use pontoon_control::shards::service_of;

use crate::changes::Changes;

/// Maximum number of recorded jobs per service. Beyond that, the oldest record is dropped.
const JOBS_MAX: usize = 32;
/// How long a success is shown, unless a user dismisses it.
const SUCCESS_RETENTION_MS: i64 = 24 * 3600 * 1000;
/// How long any other outcome is shown.
const FAILURE_RETENTION_MS: i64 = 7 * SUCCESS_RETENTION_MS;

/// What a job does. A service runs one job of each kind at a time.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum JobKind {
    /// A restore in place, or a recovery.
    Restore,
    /// The creation of the service with this ID from the backups, also of a deleted service.
    Fork(String),
    Backup,
    /// The second part of a full backup.
    Verification,
    Import,
    Export,
    Resharding,
    PlanChange,
    Upgrade,
    Encryption,
    KeyRotation,
}

impl JobKind {
    /// The title of a job whose start was not recorded.
    fn title(&self) -> &'static str {
        match self {
            JobKind::Restore => "Restore",
            JobKind::Fork(_) => "Fork",
            JobKind::Backup | JobKind::Verification => "Backup",
            JobKind::Import => "Import",
            JobKind::Export => "Export",
            JobKind::Resharding => "Change of the number of shards",
            JobKind::PlanChange => "Plan change",
            JobKind::Upgrade => "Upgrade",
            JobKind::Encryption => "Change of the disks' encryption",
            JobKind::KeyRotation => "Rotation of the disk key",
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum JobState {
    Running,
    Finished,
    FinishedWithWarnings,
    /// A user has stopped the job, or another job has replaced it.
    Stopped,
    Failed,
}

/// The record of one job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    pub kind: JobKind,
    /// A noun phrase, such as "Restore to log index 7".
    pub title: String,
    pub state: JobState,
    /// The outcome or, while the job runs, the service's latest problem. It may be empty.
    pub text: String,
    /// What the user should know about the job, whatever its outcome.
    pub warning: Option<String>,
    pub started_ms: i64,
    pub ended_ms: Option<i64>,
}

impl Job {
    fn new(kind: JobKind, title: &str) -> Job {
        Job {
            kind,
            title: title.into(),
            state: JobState::Running,
            text: String::new(),
            warning: None,
            started_ms: now_ms(),
            ended_ms: None,
        }
    }

    pub fn is_running(&self) -> bool {
        self.state == JobState::Running
    }

    fn end(&mut self, state: JobState, text: &str) {
        self.state = match state {
            JobState::Finished if self.warning.is_some() => JobState::FinishedWithWarnings,
            state => state,
        };
        self.text = displayable(text);
        self.ended_ms = Some(now_ms());
    }

    fn has_expired(&self) -> bool {
        let retention_ms = match self.state {
            JobState::Finished => SUCCESS_RETENTION_MS,
            _ => FAILURE_RETENTION_MS,
        };
        self.ended_ms.is_some_and(|ms| ms + retention_ms < now_ms())
    }
}

/// Removes secrets from `text`, and limits its length like that of an event.
fn displayable(text: &str) -> String {
    let mut text = pontoon_common::secret::redact(text);
    text.truncate(text.floor_char_boundary(limits::EVENT_LEN_MAX));
    text
}

/// The jobs of all services. The ID of a shard stands for its whole service.
pub struct Jobs {
    store: Arc<Store>,
    changes: Changes,
    /// Held while a service's records are read, changed and written.
    updating: Mutex<()>,
}

impl Jobs {
    pub(crate) fn new(store: Arc<Store>, changes: Changes) -> Jobs {
        let jobs = Jobs {
            store,
            changes,
            updating: Mutex::default(),
        };

        for (id, _) in jobs.store.settings(JOBS).unwrap_or_default() {
            for kind in [JobKind::Backup, JobKind::Export] {
                let text = "the console restarted meanwhile; try again";
                jobs.end_if_running(&id, &kind, JobState::Failed, text);
            }
        }
        jobs
    }

    /// A service's running jobs and recent outcomes, oldest first.
    pub fn of(&self, id: &str) -> Vec<Job> {
        // Records that another release has written may be unreadable, and are then replaced.
        let stored = self.store.json::<Vec<Job>>(&setting(id));
        let mut jobs = stored.ok().flatten().unwrap_or_default();
        jobs.retain(|job| !job.has_expired());
        jobs
    }

    /// Records the start of a job, which replaces the record of the previous one of its kind.
    pub fn start(&self, id: &str, kind: JobKind, title: &str) {
        self.start_with_warning(id, kind, title, None);
    }

    /// Like [`Jobs::start`]. A job with a `warning` never counts as a plain success.
    pub fn start_with_warning(&self, id: &str, kind: JobKind, title: &str, warning: Option<&str>) {
        self.update(id, |jobs| {
            jobs.retain(|job| job.kind != kind);
            jobs.push(Job {
                warning: warning.map(displayable),
                ..Job::new(kind, title)
            });
        });
    }

    /// Turns the job of the kind `from` into its next part.
    pub fn continue_as(&self, id: &str, from: &JobKind, to: JobKind) {
        self.update(id, |jobs| {
            if let Some(mut job) = take(jobs, from) {
                take(jobs, &to);
                job.kind = to;
                jobs.push(job);
            }
        });
    }

    /// Records the outcome of a job, even if its start was not recorded.
    pub fn end(&self, id: &str, kind: JobKind, state: JobState, text: &str) {
        self.update(id, |jobs| {
            let running = take(jobs, &kind).filter(Job::is_running);
            let mut job = running.unwrap_or_else(|| Job::new(kind.clone(), kind.title()));
            job.end(state, text);
            jobs.push(job);
        });
    }

    /// Like [`Jobs::end`], but does nothing unless such a job is running.
    pub fn end_if_running(&self, id: &str, kind: &JobKind, state: JobState, text: &str) {
        self.update(id, |jobs| {
            let found = jobs.iter_mut().find(|j| j.kind == *kind && j.is_running());
            if let Some(job) = found {
                job.end(state, text);
            }
        });
    }

    /// Shows a service's latest problem with its running jobs. An empty `text` clears it.
    pub(crate) fn set_problem(&self, id: &str, text: &str) {
        self.update(id, |jobs| {
            for job in jobs.iter_mut().filter(|job| job.is_running()) {
                job.text = displayable(text);
            }
        });
    }

    /// Removes the records that match `is_removed`.
    pub fn remove(&self, id: &str, is_removed: impl Fn(&Job) -> bool) {
        self.update(id, |jobs| jobs.retain(|job| !is_removed(job)));
    }

    fn update(&self, id: &str, change: impl FnOnce(&mut Vec<Job>)) {
        let _guard = self.updating.lock();
        let before = self.of(id);
        let mut jobs = before.clone();
        change(&mut jobs);
        jobs.drain(..jobs.len().saturating_sub(JOBS_MAX));

        if jobs != before {
            if let Err(error) = self.save(service_of(id), &jobs) {
                tracing::error!(service = id, %error, "cannot record the state of a job");
            }
            self.changes.notify();
        }
    }

    fn save(&self, id: &str, jobs: &[Job]) -> anyhow::Result<()> {
        // Nothing would remove the records of a service that is gone for good.
        if self.store.service(id)?.is_none() && self.store.tombstone(id)?.is_none() {
            return Ok(());
        }
        self.store.set_json(&setting(id), &jobs)
    }
}

fn setting(id: &str) -> String {
    format!("{JOBS}/{}", service_of(id))
}

fn take(jobs: &mut Vec<Job>, kind: &JobKind) -> Option<Job> {
    let at = jobs.iter().position(|job| job.kind == *kind)?;
    Some(jobs.remove(at))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::open_with_one;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_restart_fails_only_the_jobs_that_do_not_resume() {
        let dir = tempfile::tempdir().unwrap();
        let (services, _) = open_with_one(dir.path());
        services.jobs.start("s-1", JobKind::Backup, "Full backup");
        services.jobs.start("s-1", JobKind::Restore, "Restore");

        let restarted = Jobs::new(services.store.clone(), Changes::default());
        let states: Vec<_> = restarted.of("s-1").iter().map(|job| job.state).collect();
        assert_eq!(states, [JobState::Failed, JobState::Running]);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_records_are_limited_and_belong_to_a_service() {
        let dir = tempfile::tempdir().unwrap();
        let (services, _) = open_with_one(dir.path());
        for number in 0..=JOBS_MAX {
            let kind = JobKind::Fork(number.to_string());
            services.jobs.end("s-1", kind, JobState::Failed, "no space");
        }
        assert_eq!(services.jobs.of("s-1").len(), JOBS_MAX);

        services.jobs.start("s-none", JobKind::Import, "Import");
        assert!(services.jobs.of("s-none").is_empty());
    }
}
