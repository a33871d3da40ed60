//! The platform on which the controller of scheduled backups verifies and prunes a cache's backups.
//!
//! Invariant: a timeline is marked as expired before its deletion starts, so that no restore
//! chooses it and an interrupted deletion is resumed.

use tokio::sync::Semaphore;

use pontoon_backup::inventory::Inventory;
use pontoon_backup::retention::Period;
use pontoon_backup::{events, findings, now_ms, repair};
use pontoon_kube::names::reason;
use pontoon_reconciler::backups::{
    self as controller, Event, OpenArchive, Platform, Record, Retention, RetentionOf,
};

use super::error::Error;
use super::ledger::Stored;
use super::record::Timeline;
use super::task::TaskContext;
use super::verify::{self, Unverified};

/// Limits the number of concurrent verification pods.
static PODS: Semaphore = Semaphore::const_new(2);

/// Prunes unless a backup job has started meanwhile. Those wait for all of the pruning, because
/// they may rotate an archive's key or start another timeline.
pub(super) async fn prune(task: TaskContext) -> Result<(), Error> {
    let Ok(_writing) = task.shared.writing.try_lock() else {
        return Ok(());
    };
    controller::prune(&task).await
}

impl Platform for TaskContext {
    type Error = Error;
    type Timeline = Timeline;
    type Archive = OpenArchive;
    type Guard = ();

    fn record(&self) -> Result<Record, Error> {
        Ok(self.stored()?.record.progress(None))
    }

    async fn change(&self, change: impl Fn(&mut Record)) -> Result<(), Error> {
        let change = |stored: &mut Stored| {
            let mut progress = stored.record.progress(None);
            change(&mut progress);
            stored.record.set_progress(&progress);
        };
        self.update(change).await.map(drop)
    }

    async fn report(&self, event: Event, text: String) {
        let reason = match event {
            Event::Verified => reason::VERIFIED,
            Event::Pruned => reason::BACKUP,
        };
        self.note(reason, text).await;
    }

    fn loaders(&self) -> &Semaphore {
        &PODS
    }

    async fn load(&self, name: &str) -> Result<Option<(u64, u64)>, Error> {
        let backup = Unverified::of(&self.stored()?.record);
        let Some(backup) = backup.filter(|backup| backup.started_ms.to_string() == name) else {
            return Ok(None);
        };
        let verified = verify::load(self, &backup).await?;
        Ok(Some((verified.index, verified.keys)))
    }

    async fn retention(&self) -> Result<RetentionOf<Self>, Error> {
        let follow = |stored: &mut Stored| stored.record.follow(&self.cache.spec, None);
        let stored = self.update(follow).await?;
        self.shared.forget_manifests();

        let days = stored.record.retention_days;
        Ok(Retention {
            days,
            period: Period::of_days(days, now_ms()),
            history: stored.record.history(),
            timelines: stored.record.timelines.clone(),
            unreadable: None,
        })
    }

    async fn open(&self, timeline: &Timeline) -> Result<Option<OpenArchive>, Error> {
        if timeline.is_inherited || timeline.coverage.is_none() {
            return Ok(None);
        }
        let stored = self.stored()?;
        let repository = self.access(&stored).open(&timeline.source).await?;
        let mut inventory = Inventory::read(&repository, timeline.source.seen).await?;

        // A verification pod of an earlier release does not record its result in the archive.
        if timeline.unverified.is_none() {
            findings::import_verified(&repository, &mut inventory, &[timeline.base_number]).await?;
        }
        Ok(Some(OpenArchive {
            repository,
            inventory,
        }))
    }

    async fn lock(&self, retention: &RetentionOf<Self>) -> Result<Option<()>, Error> {
        let stored = self.stored()?;
        let still_applies = stored.record.retention_days == retention.days
            && stored.record.cluster == retention.history.current;
        Ok((still_applies && !self.is_fork_reading()).then_some(()))
    }

    async fn report_damage(&self, archive: &OpenArchive) -> Result<(), Error> {
        if let Some(damage) = archive.inventory.damage() {
            let text = events::damaged(archive.repository.service(), &damage);
            self.warn(reason::PROBLEM, text).await;
        }
        Ok(())
    }

    async fn record_files(&self, timeline: &Timeline, archive: &OpenArchive) -> Result<(), Error> {
        let now = now_ms();
        let list =
            |timeline: &mut Timeline| timeline.update_from(&archive.inventory.manifests, now);
        let change = |stored: &mut Stored| stored.record.change(&timeline.source, list);
        self.update(change).await.map(drop)
    }

    /// Decides again for all timelines, because a conflicting write may reveal a newer record.
    async fn expire(&self, retention: &RetentionOf<Self>, _at: usize) -> Result<(), Error> {
        let secured = retention.timelines.last().map(|last| &last.source);
        let expire = |stored: &mut Stored| stored.record.expire(retention.period.now_ms, secured);
        self.update(expire).await.map(drop)
    }

    async fn clean_up(&self, period: Period) -> Result<(), Error> {
        let stored = self.stored()?;
        let mut result = Ok(());
        for (age, timeline) in stored.record.timelines.iter().rev().enumerate() {
            if timeline.is_expired {
                result = result.and(delete_timeline(self, &stored, timeline, period).await);
                continue;
            }

            // Backup jobs repair only the current timeline.
            if age > 0
                && let Err(error) = repair_timeline(self, &stored, timeline).await
            {
                let timeline = &timeline.source.timeline;
                tracing::warn!(timeline, %error, "{}", events::REPAIR_FAILED);
            }
        }
        result
    }
}

/// Repairs the archive of a timeline, if the cache has written it.
async fn repair_timeline(
    task: &TaskContext,
    stored: &Stored,
    timeline: &Timeline,
) -> Result<(), Error> {
    if timeline.is_inherited || timeline.coverage.is_none() {
        return Ok(());
    }

    let repository = task.access(stored).open(&timeline.source).await?;
    if let Some(text) = repair::run(&repository, repair::TIME_SLICE).await? {
        task.warn(reason::PROBLEM, text).await;
    }
    Ok(())
}

async fn delete_timeline(
    task: &TaskContext,
    stored: &Stored,
    timeline: &Timeline,
    period: Period,
) -> Result<(), Error> {
    let source = &timeline.source;
    let warning = task.access(stored).delete(timeline).await?;
    task.update(|s| s.record.forget(source)).await?;

    if let Some(warning) = warning {
        task.warn(reason::PROBLEM, warning).await;
    } else if source.seen > 0 {
        let text = events::pruned(period.from_ms);
        task.report(Event::Pruned, text).await;
    }
    Ok(())
}
