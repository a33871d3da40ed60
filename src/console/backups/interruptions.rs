//! Keeps background jobs apart from the operations that stop, replace or remove their service.
//!
//! Invariants:
//! - No backup starts during a restore. A restore, and the removal of a shard, first wait for the
//!   running backup. One that outlasts the wait records nothing for a replaced or removed cluster.
//! - A failure that such an operation causes is not reported as a problem.
//! - The jobs of a removed shard do not go on for a later shard with the same ID.

use futures_util::future::join_all;
use tokio::sync::OwnedMutexGuard;

use pontoon_console_provisioning::Error;
use pontoon_control::model::{DesiredState, Service};

use crate::backups::{Backups, FINAL_ARCHIVE_TIMEOUT};
use crate::timelines::RESTORED;

/// The state of a service when one of its jobs started.
pub(crate) struct JobStart<'a> {
    backups: &'a Backups,
    service: &'a Service,
    last_restore: Option<String>,
}

impl<'a> JobStart<'a> {
    pub(crate) fn now(backups: &'a Backups, service: &'a Service) -> JobStart<'a> {
        JobStart {
            backups,
            service,
            last_restore: backups.last_restore(&service.id),
        }
    }

    /// Whether a restore, a power-off, a deletion or the shard's removal has overlapped the job.
    pub(crate) fn was_interrupted(&self) -> bool {
        let backups = self.backups;
        match backups.services.reread(self.service) {
            Ok(Some(now)) => {
                let is_stopping =
                    now.wanted != DesiredState::On && now.wanted != self.service.wanted;
                is_stopping
                    || backups.is_restoring(&now.id)
                    || backups.last_restore(&now.id) != self.last_restore
            }
            Ok(None) => true,
            Err(_) => false,
        }
    }
}

impl Backups {
    /// Waits for the running backups of `shards`, and starts none until the guards are dropped.
    /// The wait is limited, because a backup may be queued behind those of other services.
    pub async fn pause_backups(&self, shards: &[Service]) -> Vec<OwnedMutexGuard<()>> {
        let mut waits = Vec::new();
        for shard in shards {
            let lock = self.locks.of(&shard.id);
            waits.push(tokio::time::timeout(FINAL_ARCHIVE_TIMEOUT, lock));
        }
        let guards = join_all(waits).await;
        guards.into_iter().flatten().collect()
    }

    /// Whether a requested or automatic restore is under way. The reconciler of each shard
    /// publishes that before any of its nodes is stopped.
    pub(crate) fn is_restoring(&self, id: &str) -> bool {
        let status = self.services.status_cache.status(id);
        let Some(status) = status.filter(|status| status.is_restoring) else {
            return false;
        };

        // The status outlasts the restore until the reconciler's next pass.
        let is_automatic = status.overview.service.restore.is_empty();
        let stored = self.services.service(id);
        is_automatic || stored.is_ok_and(|service| !service.restore.is_empty())
    }

    pub(crate) fn ensure_not_restoring(&self, id: &str) -> Result<(), Error> {
        if self.is_restoring(id) {
            return Err(Error::Conflict(
                "a restore is in progress; try again when it has finished".into(),
            ));
        }
        Ok(())
    }

    /// Fails if the service `id` has been removed, or a restore has replaced its `cluster`.
    pub(crate) fn ensure_current(&self, id: &str, cluster: &str) -> Result<(), Error> {
        self.services.service(id)?;
        let current = self.services.cluster_of(id);
        if current.is_some_and(|current| current != cluster) {
            return Err(Error::Conflict(
                "a restore has replaced the service's data during the backup; try again".into(),
            ));
        }
        Ok(())
    }

    fn last_restore(&self, id: &str) -> Option<String> {
        self.store.setting(&format!("{RESTORED}/{id}")).ok()?
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use pontoon_backup::schedule::Base;
    use pontoon_console_provisioning::service::unobserved;
    use pontoon_console_service_state::status_cache::CachedStatus;

    use super::*;
    use crate::testing::backups_with_one;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_restore_waits_for_the_running_backup_and_admits_no_other() {
        let dir = tempfile::tempdir().unwrap();
        let backups = backups_with_one(dir.path());
        backups.store.set_restore("s-1", "index=7").unwrap();
        let service = backups.services.service("s-1").unwrap();
        let start = JobStart::now(&backups, &service);
        let running = backups.locks.of("s-1").await;

        backups.services.status_cache.publish(CachedStatus {
            overview: unobserved(service.clone()),
            is_restoring: true,
        });
        assert!(start.was_interrupted());
        // Without the wait, the restore would fail at once, because there is no backup.
        assert!(backups.restore_now(&service).now_or_never().is_none());

        drop(running);
        let refusal = backups.back_up("s-1", Base::No).await.unwrap_err();
        assert!(refusal.to_string().starts_with("a restore is in progress"));

        backups.store.end_restore("s-1", "index=7").unwrap();
        assert!(!backups.is_restoring("s-1"));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_operation_interrupts_only_the_jobs_that_started_before_it() {
        let dir = tempfile::tempdir().unwrap();
        let backups = backups_with_one(dir.path());

        for wanted in [None, Some(DesiredState::Off), Some(DesiredState::Gone)] {
            let service = backups.services.service("s-1").unwrap();
            let start = JobStart::now(&backups, &service);
            assert!(!start.was_interrupted());

            match wanted {
                Some(wanted) => assert!(backups.store.want("s-1", wanted).unwrap()),
                None => backups.begin_timeline("s-1").unwrap(),
            }
            assert!(start.was_interrupted());
        }
    }
}
