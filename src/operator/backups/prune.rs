//! Deletes the backups that a cache's retention period no longer needs.
//!
//! Invariant: a timeline is marked as expired before its deletion starts, so that no restore
//! chooses it and an interrupted deletion is resumed.

use tokio::sync::{Semaphore, SemaphorePermit};

use pontoon_backup::{events, now_ms};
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
    let now = now_ms();
    let expire = |stored: &mut Stored| {
        stored.record.follow(&task.cache.spec, None);
        stored.record.expire(now);
    };
    let stored = task.update(expire).await?;

    if let Some(from) = stored.record.clone().expire(now) {
        task.shared.forget_manifests();
        let mut has_deleted = false;
        let mut failure = None;
        // Continue after an error: an unreachable former store must not block the other timelines.
        for timeline in stored.record.timelines.iter().rev() {
            match prune_timeline(&task, &stored, timeline, from).await {
                Ok(deleted) => has_deleted |= deleted,
                Err(error) => failure = Some(error),
            }
        }

        if has_deleted {
            task.note(reason::BACKUP, events::pruned(from)).await;
        }
        if let Some(error) = failure {
            return Err(error);
        }
    }

    // If a verification finished meanwhile, more backups may have expired, so pruning stays due.
    let verified_ms = stored.record.verified_ms;
    let done = |s: &mut Stored| s.record.is_prune_due = s.record.verified_ms != verified_ms;
    task.update(done).await.map(drop)
}

/// Deletes an expired timeline entirely, or else the backups in it that are not needed to restore
/// to the time `from` or later. Returns whether any backup was deleted.
async fn prune_timeline(
    task: &TaskContext,
    stored: &Stored,
    timeline: &Timeline,
    from: u64,
) -> Result<bool, Error> {
    let access = task.access(stored);
    let source = &timeline.source;
    if timeline.is_expired {
        let warning = access.delete(timeline).await?;
        task.update(|s| s.record.forget(source)).await?;
        let has_deleted = warning.is_none() && source.seen > 0;
        if let Some(warning) = warning {
            task.warn(reason::PROBLEM, warning).await;
        }
        return Ok(has_deleted);
    }

    if timeline.is_inherited || now_ms() < timeline.kept_until_ms {
        return Ok(false);
    }

    let repository = access.open(source).await?;
    let deleted = repository.prune(source.seen, from).await?;
    let chain = repository.chain(source.seen).await?;
    let now = now_ms();
    let pruned = |s: &mut Stored| s.record.change(source, |t| t.update_from(&chain, now));
    task.update(pruned).await?;
    Ok(deleted > 0)
}
