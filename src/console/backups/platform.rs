//! The platform on which the controller of scheduled backups verifies and prunes a service's
//! backups. The controller's record is saved in the database's settings.
//!
//! Invariant: an archive that cannot be read, or that another directory writes, is never changed.

use std::sync::Arc;

use tokio::sync::{OwnedMutexGuard, Semaphore};

use pontoon_backup::findings;
use pontoon_backup::history::{History, Timeline};
use pontoon_backup::inventory::Inventory;
use pontoon_backup::retention::Period;
use pontoon_common::time::stamp;
use pontoon_console_provisioning::{Error, now_ms};
use pontoon_control::model::Service;
use pontoon_reconciler::backups::{
    Event, LastBackups, OpenArchive, Platform, Record, Retention, RetentionOf,
};

use crate::backups::{Backups, GRACE_MS, UNVERIFIED};
use crate::timelines::RESTORED;
use crate::{damage, replaced};

/// The per-service setting that is present while pruning is due.
pub(crate) const PRUNE_DUE: &str = "prune-due";

/// Only one service is verified at a time, because that competes with the nodes on this host.
static VERIFICATIONS: Semaphore = Semaphore::const_new(1);

impl Backups {
    /// Reads the controller's record. A full backup is named after its timeline and number.
    pub(crate) fn progress(&self, id: &str) -> anyhow::Result<Record> {
        // Unreadable outcomes of verifications must not stop the archiving of the log.
        let verified_ms = self.verified_ms(id).ok().flatten();
        Ok(Record {
            last: Some(LastBackups {
                base_ms: self.stored_time_ms("base", id)?,
                archived_ms: self.stored_time_ms("archived", id)?,
            }),
            unverified: self.store.setting(&format!("{UNVERIFIED}/{id}"))?,
            verified_ms: verified_ms.map_or(0, i64::cast_unsigned),
            is_prune_due: self.store.setting(&format!("{PRUNE_DUE}/{id}"))?.is_some(),
        })
    }

    /// Whether a restore or a fork is reading the service's archives.
    pub(crate) fn is_being_read(&self, service: &Service) -> bool {
        !service.restore.is_empty() || self.pending_forks.has_source(&service.id)
    }
}

/// A service, as it was when one of its jobs started.
#[derive(Clone)]
pub(crate) struct Host {
    pub backups: Arc<Backups>,
    pub service: Service,
}

impl Platform for Host {
    type Error = Error;
    /// The cluster ID and the newest manifest's number; `None` if the archive must not be changed.
    type Timeline = Option<(String, u64)>;
    type Archive = OpenArchive;
    type Guard = OwnedMutexGuard<()>;

    fn record(&self) -> Result<Record, Error> {
        Ok(self.backups.progress(&self.service.id)?)
    }

    /// [`Record::verified_ms`] follows from the outcomes that [`Host::load`] records.
    async fn change(&self, change: impl Fn(&mut Record)) -> Result<(), Error> {
        // Do not recreate a setting of a deleted service, because nothing would remove it.
        if self.backups.services.reread(&self.service)?.is_none() {
            return Ok(());
        }
        let before = self.record()?;
        let mut after = before.clone();
        change(&mut after);

        let store = &self.backups.store;
        let id = &self.service.id;
        if after.is_prune_due {
            store.set(&format!("{PRUNE_DUE}/{id}"), "1")?;
        } else {
            store.unset(&format!("{PRUNE_DUE}/{id}"))?;
        }
        // Read the name again, because a full backup may have been taken during that write.
        if after.unverified != before.unverified && self.record()?.unverified == before.unverified {
            store.unset(&format!("{UNVERIFIED}/{id}"))?;
        }
        Ok(())
    }

    async fn report(&self, event: Event, text: String) {
        let kind = match event {
            Event::Verified => "proof",
            Event::Pruned => "backup",
        };
        self.backups
            .events
            .note(Some(&self.service.id), kind, &text);
    }

    fn loaders(&self) -> &Semaphore {
        &VERIFICATIONS
    }

    async fn load(&self, name: &str) -> Result<Option<(u64, u64)>, Error> {
        let id = &self.service.id;
        let loaded = self.backups.verify_newest_backup(id).await;

        // If another full backup was taken meanwhile, it is unknown which one was verified.
        if self.record()?.unverified.as_deref() == Some(name) {
            let outcome = loaded.as_ref().map(|_| now_ms()).map_err(Error::to_string);
            self.backups.record_verification(id, name, outcome)?;
        }
        loaded
    }

    async fn retention(&self) -> Result<RetentionOf<Self>, Error> {
        let backups = &self.backups;
        let id = &self.service.id;
        let days = backups.retention_days(&backups.services.service(id)?)?;
        let mut retention = Retention {
            days: days.unwrap_or(0),
            period: Period::of_days(days.unwrap_or(0), pontoon_backup::now_ms()),
            history: History {
                current: backups.services.cluster_of(id).unwrap_or_default(),
                ..History::default()
            },
            timelines: Vec::new(),
            unreadable: None,
        };
        // Nothing is deleted if the service's plan was removed from the catalog.
        if days.is_none() {
            return Ok(retention);
        }

        for (cluster, seen) in backups.store.timelines(id)?.into_iter().rev() {
            // Every manifest is read and authenticated again.
            backups.manifest_cache.forget(&cluster);
            let location = Some((cluster.clone(), seen));
            let archive = self.open(&location).await.unwrap_or_else(|error| {
                retention.unreadable = Some(error);
                None
            });

            let timeline = self.describe(cluster, archive.as_ref(), &retention.history.current)?;
            retention.history.timelines.push(timeline);
            retention.timelines.push(archive.and(location));
        }
        Ok(retention)
    }

    async fn open(&self, timeline: &Self::Timeline) -> Result<Option<OpenArchive>, Error> {
        let Some((cluster, seen)) = timeline else {
            return Ok(None);
        };
        let id = &self.service.id;
        let repository = self.backups.open_repository(id, cluster, false).await?;
        // The service's directory may be a copy of another one, which still needs the archive.
        if !self.backups.try_claim(id, &repository).await? {
            return Ok(None);
        }

        let mut inventory = Inventory::read(&repository, *seen).await?;
        let verified = self.backups.verified_backups(id, cluster)?;
        findings::import_verified(&repository, &mut inventory, &verified).await?;
        Ok(Some(OpenArchive {
            repository,
            inventory,
        }))
    }

    async fn lock(&self, retention: &RetentionOf<Self>) -> Result<Option<Self::Guard>, Error> {
        let backups = &self.backups;
        let id = &self.service.id;
        let guard = backups.locks.of(id).await;

        // The plan may have changed meanwhile, or a restore may have started a grace period.
        let service = backups.services.service(id)?;
        let has_same_days = backups.retention_days(&service)? == Some(retention.days);
        let still_applies = (has_same_days || retention.timelines.is_empty())
            && backups.stored_time_ms(RESTORED, id)? < retention.period.now_ms;
        Ok((still_applies && !backups.is_being_read(&service)).then_some(guard))
    }

    async fn report_damage(&self, archive: &OpenArchive) -> Result<(), Error> {
        let id = &self.service.id;
        let cluster = archive.repository.service();
        Ok(self
            .backups
            .report_damage(id, cluster, &archive.inventory)?)
    }

    async fn expire(&self, retention: &RetentionOf<Self>, at: usize) -> Result<(), Error> {
        let Some((cluster, _)) = &retention.timelines[at] else {
            return Ok(());
        };
        let store = &self.backups.store;
        let id = &self.service.id;

        // Queue the archive for the task that removes the archives of deleted services, because
        // that task resumes after an interruption.
        store.bury_timeline(id, cluster, now_ms())?;
        store.unset(&replaced::setting(id, cluster))?;
        store.unset(&damage::setting(id, cluster))?;

        let coverage = retention.history.timelines[at].coverage;
        let end = stamp(coverage.map_or(0, |range| range.to_ms));
        let text = format!("deleted the expired backups up to {end}");
        self.report(Event::Pruned, text).await;
        Ok(())
    }
}

impl Host {
    fn describe(
        &self,
        cluster: String,
        archive: Option<&OpenArchive>,
        current: &str,
    ) -> anyhow::Result<Timeline> {
        let coverage = archive.and_then(|archive| archive.inventory.coverage());
        let replaced_ms = self.backups.replaced_ms(&self.service.id, &cluster)?;
        let replaced_ms = replaced_ms.or(coverage.map(|range| range.to_ms));
        let replaced_ms = replaced_ms.filter(|_| cluster != current);

        let grace_end = replaced_ms.map_or(0, |ms| ms + GRACE_MS.cast_unsigned());
        Ok(Timeline {
            cluster,
            coverage,
            until_ms: replaced_ms.unwrap_or(0),
            kept_until_ms: archive.map_or(u64::MAX, |_| grace_end),
            is_inherited: false,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::backups_with_one;

    fn host(dir: &std::path::Path) -> Host {
        let backups = backups_with_one(dir);
        let service = backups.services.service("s-1").unwrap();
        Host { backups, service }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn pruning_gives_way_to_a_restore() {
        let dir = tempfile::tempdir().unwrap();
        let host = host(dir.path());
        let store = &host.backups.store;
        let retention = host.retention().await.unwrap();

        store.set_restore("s-1", "index=7").unwrap();
        assert!(host.lock(&retention).await.unwrap().is_none());
        store.end_restore("s-1", "index=7").unwrap();
        assert!(host.lock(&retention).await.unwrap().is_some());

        // The restore has started a grace period, of which `retention` does not know.
        host.backups.begin_timeline("s-1").unwrap();
        assert!(host.lock(&retention).await.unwrap().is_none());
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn unreadable_verifications_do_not_stop_the_schedule() {
        let dir = tempfile::tempdir().unwrap();
        let host = host(dir.path());
        host.backups.store.set("verifications/s-1", "{").unwrap();
        assert_eq!(host.record().unwrap().verified_ms, 0);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_record_is_saved_in_the_settings_of_earlier_releases() {
        let dir = tempfile::tempdir().unwrap();
        let host = host(dir.path());
        let store = &host.backups.store;
        store.set("unproven/s-1", "c-one 1").unwrap();

        host.change(|record| record.is_prune_due = true)
            .await
            .unwrap();
        assert!(store.setting("prune-due/s-1").unwrap().is_some());
        assert_eq!(host.record().unwrap().unverified.unwrap(), "c-one 1");

        host.change(|record| *record = Record::default())
            .await
            .unwrap();
        assert_eq!(store.setting("prune-due/s-1").unwrap(), None);
        assert_eq!(store.setting("unproven/s-1").unwrap(), None);
    }
}
