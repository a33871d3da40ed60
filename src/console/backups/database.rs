//! Backs up the console's own database. The last copy of each day is kept for a week.
//!
//! Invariant: a change of access is backed up early. Restoring an older copy would revive removed
//! members and tokens, and give newer services to the main organization.

use std::sync::atomic::Ordering;

use pontoon_backup as backup;
use pontoon_backup::{Repository, repair};
use pontoon_console_provisioning::{Error, now_ms};

use crate::backups::Backups;

/// The time between two backups, without and with a change of access.
const INTERVAL_MS: i64 = 600_000;
const EARLY_INTERVAL_MS: i64 = 15_000;
/// The setting with the time of the last backup.
const LAST_BACKUP: &str = "database-kept";

impl Backups {
    /// Backs up the database if that is due.
    pub(crate) async fn back_up_database(&self) -> Result<(), Error> {
        let interval = if self.events.access_changed.load(Ordering::SeqCst) {
            EARLY_INTERVAL_MS
        } else {
            INTERVAL_MS
        };
        let last = self.store.setting(LAST_BACKUP)?;
        let last = last.and_then(|text| text.parse::<i64>().ok());
        let now = now_ms();
        if last.is_some_and(|at| now - at < interval) {
            return Ok(());
        }

        // A change during the upload sets the flag again.
        let had_changed = self.events.access_changed.swap(false, Ordering::SeqCst);
        let result = self.upload_database(now).await;
        if result.is_err() {
            self.events
                .access_changed
                .fetch_or(had_changed, Ordering::SeqCst);
        }
        result
    }

    async fn upload_database(&self, now: i64) -> Result<(), Error> {
        let url = &self.archives.url;
        let key = &self.archives.key;
        let repository = Repository::open(url, key, backup::CONSOLE, true).await?;

        std::fs::create_dir_all(&self.archives.scratch).map_err(anyhow::Error::from)?;
        let dir = tempfile::tempdir_in(&self.archives.scratch).map_err(anyhow::Error::from)?;
        let copy = dir.path().join("console.db");
        self.store.copy(&copy)?;
        let plain = std::fs::read(&copy).map_err(anyhow::Error::from)?;

        let name = backup::generation(now.cast_unsigned());
        repository.keep(&name, &plain).await?;
        self.store.set(LAST_BACKUP, &now.to_string())?;

        if let Some(text) = repair::run(&repository, repair::TIME_SLICE).await? {
            self.events.note(None, "problem", &text);
        }
        Ok(())
    }
}
