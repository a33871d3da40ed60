//! Operations that list and dismiss a service's long jobs, and the job that takes a backup.

use pontoon_backup::schedule::Base;
use pontoon_console_provisioning::Error;
use pontoon_console_provisioning::backup::Backup;
use pontoon_console_service_state::jobs::{Job, JobKind, JobState};

use super::Operations;

impl Operations {
    /// A service's running jobs and recent outcomes, oldest first.
    pub fn jobs(&self, id: &str) -> Result<Vec<Job>, Error> {
        self.service(id)?;
        Ok(self.console.services.jobs.of(id))
    }

    /// Stops showing the outcome of the job that started at `started_ms`.
    pub fn dismiss_job(&self, id: &str, started_ms: i64) -> Result<(), Error> {
        self.authorize_shard_change(id)?;
        let is_dismissed = |job: &Job| !job.is_running() && job.started_ms == started_ms;
        self.console.services.jobs.remove(id, is_dismissed);
        Ok(())
    }

    pub(super) fn start_job(&self, id: &str, kind: JobKind, title: &str) {
        self.console.services.jobs.start(id, kind, title);
    }

    /// Archives a service's log now. Also takes a full backup if `full` is set or there is none
    /// yet. The backup continues if the caller stops waiting.
    ///
    /// # Errors
    /// Fails if no node responds, or the backup fails.
    pub async fn back_up(&self, id: &str, full: bool) -> Result<Vec<Backup>, Error> {
        self.authorize_change(id)?;
        let (what, title, base) = if full {
            ("full backup", "Full backup", Base::Now)
        } else {
            ("log archiving", "Archiving of the log", Base::No)
        };
        self.note(Some(id), "backup", &format!("{what} requested"));
        self.start_job(id, JobKind::Backup, title);

        let console = self.console.clone();
        let id = id.to_string();
        let task = tokio::spawn(async move {
            let result = console.backups.back_up_service(&id, base).await;
            let jobs = &console.services.jobs;
            match &result {
                Ok(_) if full => jobs.continue_as(&id, &JobKind::Backup, JobKind::Verification),
                Ok(_) => {
                    let text = "all writes up to the request are archived";
                    jobs.end(&id, JobKind::Backup, JobState::Finished, text);
                }
                Err(error) => jobs.end(&id, JobKind::Backup, JobState::Failed, &error.to_string()),
            }
            result
        });
        task.await.map_err(anyhow::Error::from)?
    }
}
