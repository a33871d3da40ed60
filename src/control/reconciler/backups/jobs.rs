//! The steps of a verification, and of the pruning that follows it. Both futures may be dropped at
//! any point.
//!
//! Invariants:
//! - A backup awaits its verification until pruning is recorded as due, and pruning stays due until
//!   it has completed.
//! - Full backups are read without the lock. Nothing is deleted without it, or before the platform
//!   has confirmed that the retention period still applies.

use tokio::sync::Semaphore;

use pontoon_backup::history::Fate;
use pontoon_backup::{events, now_ms};

use super::Record;
use super::platform::{Archive, Event, Platform, RetentionOf};
use crate::has_bug;

/// Limits the number of clusters whose backups are pruned concurrently.
static PRUNINGS: Semaphore = Semaphore::const_new(2);

/// Verifies the newest full backup, if that is still unverified.
pub async fn verify<P: Platform>(platform: &P) -> Result<(), P::Error> {
    let _permit = platform.loaders().acquire().await;
    // Read the record only now, because a newer full backup may have been taken during the wait.
    let Some(name) = platform.record()?.unverified else {
        return Ok(());
    };
    let loaded = platform.load(&name).await;

    let finish = |record: &mut Record| {
        // Pruning is safe after a failure too, because it relies only on verified backups. It also
        // reports the damage that the verification has found.
        record.is_prune_due = true;
        if let Ok(Some(_)) = loaded {
            record.verified_ms = now_ms();
        }
        // A full backup that was taken meanwhile still needs its own verification.
        if loaded.is_ok() && record.unverified.as_ref() == Some(&name) {
            record.unverified = None;
        }
    };
    platform.change(finish).await?;

    if let Some((index, keys)) = loaded? {
        let text = events::verified(index, keys);
        platform.report(Event::Verified, text).await;
    }
    Ok(())
}

/// Deletes the backups and timelines that the retention period no longer needs. If this has to give
/// way to other work, it succeeds and stays due.
pub async fn prune<P: Platform>(platform: &P) -> Result<(), P::Error> {
    let Ok(_permit) = PRUNINGS.try_acquire() else {
        return Ok(());
    };
    let verified_ms = platform.record()?.verified_ms;
    let retention = platform.retention().await?;
    let period = retention.period;
    if platform.lock(&retention).await?.is_none() {
        return Ok(());
    }

    let is_secured = is_secured(platform, &retention).await? || has_bug("expires-unsecured");
    let fates = retention.history.fates(period, is_secured);

    let mut deleted = 0;
    let mut has_given_way = false;
    let mut result = Ok(());
    // Continue after an error: an unreachable former store must not block the other timelines.
    for (at, fate) in fates.into_iter().enumerate().rev() {
        match apply(platform, &retention, at, fate).await {
            Ok(Some(count)) => deleted += count,
            Ok(None) => has_given_way = true,
            Err(error) => result = Err(error),
        }
    }
    if deleted > 0 {
        let text = events::pruned(period.from_ms);
        platform.report(Event::Pruned, text).await;
    }

    let cleaned = platform.clean_up(period).await;
    retention.unreadable.map_or(result.and(cleaned), Err)?;

    // If a verification has finished meanwhile, more backups may have expired.
    let finish = |record: &mut Record| {
        record.is_prune_due = has_given_way || record.verified_ms != verified_ms;
    };
    platform.change(finish).await
}

/// Whether the last timeline can stand in for those that are about to expire.
async fn is_secured<P: Platform>(
    platform: &P,
    retention: &RetentionOf<P>,
) -> Result<bool, P::Error> {
    let is_wanted = retention.history.has_expirable(retention.period);
    let Some(last) = retention.timelines.last().filter(|_| is_wanted) else {
        return Ok(false);
    };
    let Some(mut archive) = platform.open(last).await? else {
        return Ok(false);
    };
    let is_secured = archive.is_secured().await?;
    Ok(is_secured && platform.record()?.unverified.is_none())
}

/// Carries out the `fate` of the timeline at the position `at`. Returns the number of files that
/// were deleted, or `None` if the platform has refused the lock.
async fn apply<P: Platform>(
    platform: &P,
    retention: &RetentionOf<P>,
    at: usize,
    fate: Fate,
) -> Result<Option<usize>, P::Error> {
    let timeline = &retention.timelines[at];
    let mut pruning = None;
    if fate == Fate::Prune
        && let Some(mut archive) = platform.open(timeline).await?
    {
        let anchor = archive.find_anchor(retention.period).await?;
        platform.report_damage(&archive).await?;
        pruning = Some((archive, anchor));
    } else if fate != Fate::Expire {
        return Ok(Some(0));
    }

    let guard = platform.lock(retention).await?;
    if guard.is_none() && !has_bug("ignores-lock") {
        return Ok(None);
    }

    let Some((mut archive, anchor)) = pruning else {
        platform.expire(retention, at).await?;
        return Ok(Some(0));
    };
    let deleted = archive.delete_before(anchor).await?;
    platform.record_files(timeline, &archive).await?;
    Ok(Some(deleted))
}
