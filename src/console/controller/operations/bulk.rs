//! Operations on many keys at once: deleting by pattern, and exporting.
//!
//! Invariant: patterns and example keys are data, so even reading a status requires the operator
//! role.

use pontoon_console_provisioning::Error;
use pontoon_console_service_admin::exports::{Download, ExportStatus};
use pontoon_console_service_admin::key_deletion::job::{DeletionState, KeyDeletion};
use pontoon_console_service_state::jobs::{JobKind, JobState};

use super::Operations;

impl Operations {
    /// Starts counting the keys that match a pattern. This deletes nothing.
    pub async fn count_for_deletion(
        &self,
        id: &str,
        db: u32,
        pattern: &str,
    ) -> Result<KeyDeletion, Error> {
        self.authorize_change(id)?;
        self.check_not_standby(id, "data")?;
        let permit = self.acquire_query_permit(id).await?;
        let deletions = &self.console.admin.key_deletions;
        let deletion = deletions.count(&self.who, id, db, pattern).await?;
        drop(permit);
        deletions.settled(id, &deletion).await
    }

    /// The running and recent deletions of a service, newest first.
    pub fn key_deletions(&self, id: &str) -> Result<Vec<KeyDeletion>, Error> {
        self.authorize_read(id)?;
        Ok(self.console.admin.key_deletions.list(id))
    }

    /// The progress or outcome of one deletion.
    pub fn key_deletion(&self, id: &str, deletion: &str) -> Result<KeyDeletion, Error> {
        self.authorize_read(id)?;
        self.console.admin.key_deletions.get(id, deletion)
    }

    /// Starts deleting what was counted.
    pub async fn confirm_key_deletion(
        &self,
        id: &str,
        deletion: &str,
    ) -> Result<KeyDeletion, Error> {
        self.authorize_change(id)?;
        self.check_not_standby(id, "data")?;
        let deletions = &self.console.admin.key_deletions;
        deletions.confirm(&self.who, id, deletion).await?;
        deletions.settled(id, deletion).await
    }

    /// Stops a count or a deletion. Keys that were already deleted stay deleted.
    pub async fn cancel_key_deletion(
        &self,
        id: &str,
        deletion: &str,
    ) -> Result<KeyDeletion, Error> {
        self.authorize_change(id)?;
        let before = self.console.admin.key_deletions.cancel(id, deletion)?;
        if before.state == DeletionState::Deleting {
            let db = before.db;
            let text = format!("cancellation of the deletion in database {db} requested");
            self.note(Some(id), "data", &text);
        }
        self.console.admin.key_deletions.settled(id, deletion).await
    }

    /// Starts preparing an RDB file of all data, or of the data of one `shard`.
    pub async fn start_export(&self, id: &str, shard: Option<u16>) -> Result<ExportStatus, Error> {
        self.authorize_read(id)?;
        let exports = &self.console.admin.exports;
        exports.start(&self.console.services, id, shard).await
    }

    /// Reports whether an export is ready.
    pub async fn poll_export(&self, id: &str, export: &str) -> Result<ExportStatus, Error> {
        self.authorize_read(id)?;
        self.console.admin.exports.poll(id, export).await
    }

    /// Starts the download of an export. Records an event, and another one if it is cut off.
    pub async fn download_export(&self, id: &str, export: &str) -> Result<Download, Error> {
        self.authorize_read(id)?;
        let on_start = |len: u64| {
            let text = format!("download of an RDB export started ({len} bytes)");
            self.note(Some(id), "data", &text);
            self.start_job(id, JobKind::Export, "Download of an export");
        };

        let caller = Operations::new(self.console.clone(), self.who.clone());
        let service = id.to_string();
        let on_end = move |sent: anyhow::Result<()>| {
            let (state, text) = match sent {
                Ok(()) => (JobState::Finished, "the whole file was sent".into()),
                Err(error) => {
                    let text = format!("download of an RDB export is incomplete: {error}");
                    caller.note(Some(&service), "data", &text);
                    (JobState::Failed, text)
                }
            };
            let jobs = &caller.console.services.jobs;
            jobs.end(&service, JobKind::Export, state, &text);
        };
        let exports = &self.console.admin.exports;
        exports.download(id, export, on_start, on_end).await
    }
}
