//! Deletes the backups that a cache's retention period no longer needs.
//!
//! Invariant: a timeline is marked as expired before its deletion starts, so that no restore
//! chooses it and an interrupted deletion is resumed.

use tokio::sync::{Semaphore, SemaphorePermit};

use pontoon_backup::history::Fate;
use pontoon_backup::inventory::Inventory;
use pontoon_backup::retention::{self, Period};
use pontoon_backup::{Repository, events, findings, now_ms, repair};
use pontoon_kube::names::reason;

use super::error::Error;
use super::ledger::Stored;
use super::record::Timeline;
use super::task::TaskContext;

/// Limits the number of caches whose backups are pruned concurrently.
pub(super) static PERMITS: Semaphore = Semaphore::const_new(2);

pub(super) async fn prune(
    task: TaskContext,
    _permit: SemaphorePermit<'static>,
) -> Result<(), Error> {
    let stored = task
        .update(|s| s.record.follow(&task.cache.spec, None))
        .await?;
    let now = now_ms();
    let period = Period::of_days(stored.record.retention_days, now);
    task.shared.forget_manifests();

    let mut secured = None;
    if let Some(last) = stored.record.timelines.last()
        && last.coverage.is_some()
        && !last.is_inherited
        && stored.record.history().has_expirable(period)
    {
        let (repository, mut inventory) = open(&task, &stored, last).await?;
        if retention::is_secured(&repository, &mut inventory).await? {
            secured = Some(last.source.clone());
        }
    }
    let stored = task
        .update(|s| s.record.expire(now, secured.as_ref()))
        .await?;

    let mut has_deleted = false;
    let mut failure = None;
    // Pass `false` for `is_secured`, because the timelines that expire were already marked above.
    let fates = stored.record.history().fates(period, false);
    // Continue after an error: an unreachable former store must not block the other timelines.
    for (timeline, fate) in stored.record.timelines.iter().zip(fates).rev() {
        let deleted = if timeline.is_expired {
            delete_timeline(&task, &stored, timeline).await
        } else if fate == Fate::Prune && timeline.coverage.is_some() {
            prune_timeline(&task, &stored, timeline, period).await
        } else {
            Ok(false)
        };
        match deleted {
            Ok(deleted) => has_deleted |= deleted,
            Err(error) => failure = Some(error),
        }
    }

    // Backup jobs repair only the current timeline.
    for timeline in stored.record.timelines.iter().rev().skip(1) {
        if let Err(error) = repair_timeline(&task, &stored, timeline).await {
            let timeline = &timeline.source.timeline;
            tracing::warn!(timeline, %error, "{}", events::REPAIR_FAILED);
        }
    }

    if has_deleted {
        task.note(reason::BACKUP, events::pruned(period.from_ms))
            .await;
    }
    if let Some(error) = failure {
        return Err(error);
    }

    // If a verification finished meanwhile, more backups may have expired, so pruning stays due.
    let verified_ms = stored.record.verified_ms;
    let done = |s: &mut Stored| s.record.is_prune_due = s.record.verified_ms != verified_ms;
    task.update(done).await.map(drop)
}

/// Opens the archive of a timeline that the cache has written.
async fn open(
    task: &TaskContext,
    stored: &Stored,
    timeline: &Timeline,
) -> Result<(Repository, Inventory), Error> {
    let repository = task.access(stored).open(&timeline.source).await?;
    let mut inventory = Inventory::read(&repository, timeline.source.seen).await?;

    // A verification pod of an earlier release does not record its result in the archive.
    if timeline.unverified.is_none() {
        findings::import_verified(&repository, &mut inventory, &[timeline.base_number]).await?;
    }
    Ok((repository, inventory))
}

/// Repairs the archive of a timeline, if the cache has written it and still needs it.
async fn repair_timeline(
    task: &TaskContext,
    stored: &Stored,
    timeline: &Timeline,
) -> Result<(), Error> {
    if timeline.is_expired || timeline.is_inherited || timeline.coverage.is_none() {
        return Ok(());
    }

    let repository = task.access(stored).open(&timeline.source).await?;
    if let Some(text) = repair::run(&repository, repair::TIME_SLICE).await? {
        task.warn(reason::PROBLEM, text).await;
    }
    Ok(())
}

/// Deletes an expired timeline. Returns whether any backup was deleted.
async fn delete_timeline(
    task: &TaskContext,
    stored: &Stored,
    timeline: &Timeline,
) -> Result<bool, Error> {
    let source = &timeline.source;
    let warning = task.access(stored).delete(timeline).await?;
    task.update(|s| s.record.forget(source)).await?;

    let has_deleted = warning.is_none() && source.seen > 0;
    if let Some(warning) = warning {
        task.warn(reason::PROBLEM, warning).await;
    }
    Ok(has_deleted)
}

/// Deletes the backups of a timeline that `period` does not need. Returns whether there were any.
async fn prune_timeline(
    task: &TaskContext,
    stored: &Stored,
    timeline: &Timeline,
    period: Period,
) -> Result<bool, Error> {
    let source = &timeline.source;
    let (repository, mut inventory) = open(task, stored, timeline).await?;
    let anchor = retention::find_anchor(&repository, &mut inventory, period).await?;
    if let Some(damage) = inventory.damage() {
        let text = events::damaged(&source.timeline, &damage);
        task.warn(reason::PROBLEM, text).await;
    }

    let deleted = retention::prune(&repository, &inventory, anchor).await?;
    let remaining = Inventory::read(&repository, source.seen).await?;
    let now = now_ms();
    let update = |timeline: &mut Timeline| timeline.update_from(&remaining.manifests, now);
    task.update(|s| s.record.change(source, update)).await?;
    Ok(deleted > 0)
}
