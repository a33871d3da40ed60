//! The backup schedule: decides when backups are due, limits how many run at once, and verifies and
//! prunes them afterwards.
//!
//! Each service runs one backup at a time, and the total across all services is also limited. A
//! slow full backup never blocks the log archiving of another service.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::OwnedMutexGuard;

use pontoon_backup::events::{self, LastFailure};
use pontoon_backup::schedule::{
    LastBackups, Situation, due_job, is_base_due, retry_delay, verify_retry_delay,
};
use pontoon_console_provisioning::task_failures::TaskFailures;
use pontoon_console_provisioning::{Error, now_ms};
use pontoon_console_service_admin::users::Users;
use pontoon_control::model::{DesiredState, Overview, Service};

use crate::backups::{Backups, UNVERIFIED};
use crate::interruptions::JobStart;
use crate::replaced;
use crate::retention::REMOVED_SHARD;

/// How often the schedule is checked.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// The per-service setting that requests pruning, because a backup has run out of space.
pub(crate) const PRUNE_DUE: &str = "prune-due";

impl Backups {
    /// Whether the service's daily full backup is due.
    pub(crate) fn is_base_due(&self, service: &Service) -> anyhow::Result<bool> {
        let last_ms = self.stored_time_ms("base", &service.id)?;
        let now_ms = now_ms().cast_unsigned();
        Ok(is_base_due(service.backup_hour, last_ms, now_ms))
    }

    /// Makes a full backup of the service due at once.
    pub fn schedule_full_backup(&self, id: &str) -> anyhow::Result<()> {
        self.store.set(&format!("base/{id}"), "0")
    }

    /// Reads a Unix time in milliseconds from a per-service setting. Returns 0 if it is not set.
    fn stored_time_ms(&self, setting: &str, id: &str) -> anyhow::Result<u64> {
        let text = self.store.setting(&format!("{setting}/{id}"))?;
        Ok(text.and_then(|text| text.parse().ok()).unwrap_or(0))
    }

    /// Locks a service's archive once no restore or fork is reading it.
    pub(crate) async fn lock_for_pruning(&self, id: &str) -> Result<OwnedMutexGuard<()>, Error> {
        loop {
            let guard = self.locks.of(id).await;
            if self.services.service(id)?.restore.is_empty() && !self.pending_forks.has_source(id) {
                return Ok(guard);
            }
            drop(guard);
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Runs the console's periodic maintenance, which belongs to no single service. Never returns.
pub async fn schedule(backups: Arc<Backups>, users: Arc<Users>) {
    let mut failures = TaskFailures::default();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let removed = remove_expired_archives(&backups).await;
        let expired = users.revoke_expired_passwords().await;
        let backed_up = backups.back_up_database().await;

        for (context, result) in [
            ("cannot remove the archives of deleted services", removed),
            ("cannot expire old passwords", expired),
            ("cannot back up the console database", backed_up),
        ] {
            if let Some(text) = failures.record(context, result) {
                backups.events.note(None, "problem", &text);
            }
        }
    }
}

/// Takes and verifies the scheduled backups of a service, until the service is deleted.
pub async fn keep(backups: Arc<Backups>, id: String) {
    let service = loop {
        match backups.store.service(&id) {
            Ok(Some(service)) => break service,
            Ok(None) => return,
            Err(error) => tracing::warn!(service = id, %error, "cannot start the backups yet"),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    };

    let rules = backups.rules.clone();
    let copied = service.clone();
    tokio::spawn(async move { rules.keep_copied(&copied).await });

    if let Err(error) = backups.remove_unfinished(&id).await {
        // A warning is enough: pruning removes unfinished files once they are a day old, and the
        // next backup reports a broken archive.
        tracing::warn!(service = id, %error, "cannot remove unfinished backup files yet");
    }

    // These run concurrently, so that a slow verification does not delay archiving.
    tokio::join!(
        keep_archived(&backups, &service),
        keep_verified(&backups, &service),
        backups.repair_archives(&id),
        replaced::keep_archived(&backups, &service)
    );

    backups.locks.forget(&id);
    backups.locks.forget(&replaced::lock_name(&id));
}

async fn keep_archived(backups: &Backups, original: &Service) {
    let mut backoff = None;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        match backups.services.reread(original) {
            Ok(Some(service)) if service.wanted == DesiredState::On => {
                poll_schedule(backups, &service, &mut backoff).await;
            }
            Ok(None) => return,
            _ => {}
        }
    }
}

async fn keep_verified(backups: &Backups, original: &Service) {
    let mut failure = None;
    loop {
        match backups.services.reread(original) {
            // Skip a service that is being deleted: its nodes are about to be removed, and its
            // backups are not pruned during the grace period.
            Ok(Some(service)) if service.wanted == DesiredState::Gone => {}
            Ok(Some(service)) => {
                verify_and_prune(backups, &service, &mut failure).await;
                prune_if_due(backups, &service.id).await;
            }
            Ok(None) => return,
            Err(_) => {}
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Prunes if a backup has run out of space. Pruning normally follows a new full backup, but there
/// may be no room for one until old backups are deleted.
async fn prune_if_due(backups: &Backups, id: &str) {
    let setting = format!("{PRUNE_DUE}/{id}");
    if !matches!(backups.store.setting(&setting), Ok(Some(_))) {
        return;
    }

    // Clear the request even if pruning fails. The next backup that runs out of space sets it
    // again.
    backups.store.forget_task(&setting);
    if let Err(error) = backups.prune(id).await {
        tracing::warn!(service = id, %error, "{}", events::PRUNE_FAILED);
    }
}

/// Runs the backup job that is due, if any. `backoff` holds the last failure and the time of the
/// next attempt.
async fn poll_schedule(
    backups: &Backups,
    service: &Service,
    backoff: &mut Option<(LastFailure, Instant)>,
) {
    let has_primary = |overview: &Overview| overview.nodes.iter().any(|n| n.role == "primary");
    let Some(overview) = backups
        .services
        .status_cache
        .overview(&service.id)
        .filter(has_primary)
    else {
        return;
    };

    let started = Instant::now();
    let is_backing_off = backoff.as_ref().is_some_and(|(_, until)| started < *until);
    let job = JobStart::now(backups, service);
    match run_due_job(backups, service, &overview, is_backing_off).await {
        Err(_) if job.was_interrupted() => *backoff = None,
        // During a backoff, a job only archives the log, so its result does not show whether full
        // backups work again.
        _ if is_backing_off => {}
        Ok(()) => *backoff = None,
        // A restart or a change of plan may have removed the node that the backup was reading
        // from. Retry without a backoff, and report a problem only if the retry fails too.
        Err(Error::Conflict(_)) if backoff.is_none() => {
            *backoff = Some((LastFailure::default(), started));
        }
        // The retry can lose its source node too, because a change of plan removes several nodes.
        Err(Error::Conflict(_)) if has_lost_a_node(backups, &service.id, &overview).await => {}
        Err(error) => {
            let (last, until) = backoff.get_or_insert((LastFailure::default(), started));
            if let Some(text) = last.record(format!("{}: {error}", events::BACKUP_FAILED)) {
                backups.events.note(Some(&service.id), "problem", &text);
            }

            // Every attempt at a full backup loads the nodes and the store, so retries are delayed.
            // If only the source node stopped, another one is tried at once.
            if let Error::Failed(_) = error {
                *until = Instant::now() + retry_delay(started.elapsed());
            }
        }
    }
}

/// Whether any node listed in `earlier` has since been removed from the service.
async fn has_lost_a_node(backups: &Backups, id: &str, earlier: &Overview) -> bool {
    /// How long to wait for the overview to show a removal, which happens only after the node has
    /// stopped.
    const OVERVIEW_TIMEOUT: Duration = Duration::from_secs(3);

    let lacks_a_node = |now: Overview| {
        let remains = |id| now.nodes.iter().any(|node| node.id == id);
        !earlier.nodes.iter().all(|node| remains(node.id))
    };

    let mut changes = backups.services.changes.subscribe();
    let removed = async {
        while !backups
            .services
            .status_cache
            .overview(id)
            .is_some_and(lacks_a_node)
        {
            changes.changed().await.ok()?;
        }
        Some(())
    };
    tokio::time::timeout(OVERVIEW_TIMEOUT, removed).await == Ok(Some(()))
}

/// A failed verification. The backup may still be intact: the store may have been unreachable, or
/// the disk full.
struct VerifyFailure {
    /// The backup's timeline and number, as in the setting [`UNVERIFIED`].
    base: String,
    last: LastFailure,
    /// When the verification is retried.
    until: Instant,
}

impl VerifyFailure {
    fn is_backing_off(&self, base: &str, now: Instant) -> bool {
        self.base == base && now < self.until
    }
}

/// The timeline and number of the full backup that awaits verification, if any.
fn unverified_backup(backups: &Backups, id: &str) -> Option<String> {
    let base = backups.store.setting(&format!("{UNVERIFIED}/{id}"));
    base.ok().flatten()
}

/// If the newest full backup is still unverified, verifies it and then deletes expired backups.
/// Only one service is verified at a time.
async fn verify_and_prune(
    backups: &Backups,
    service: &Service,
    failure: &mut Option<VerifyFailure>,
) {
    static VERIFYING: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    let id = service.id.as_str();
    let is_backing_off = |base: String| {
        let failure = failure.as_ref();
        failure.is_some_and(|f| f.is_backing_off(&base, Instant::now()))
    };
    if unverified_backup(backups, id).is_none_or(is_backing_off) {
        return;
    }

    let guard = VERIFYING.lock().await;
    // Read the setting again: a newer full backup may have been taken while waiting for the lock.
    let Some(base) = unverified_backup(backups, id) else {
        return;
    };
    let started = Instant::now();
    let verified = backups.verify_newest_backup(id).await;
    // Release the lock before pruning, which may have to wait for a restore and must not delay the
    // verifications of other services.
    drop(guard);

    let is_verified = verified.is_ok();
    let outcome = verified
        .as_ref()
        .map(|()| now_ms())
        .map_err(Error::to_string);
    // If another full backup was taken meanwhile, it is unknown which one was verified.
    if unverified_backup(backups, id).as_ref() == Some(&base)
        && let Err(error) = backups.record_verification(id, &base, outcome)
    {
        tracing::error!(service = id, %error, "cannot record a backup verification");
    }

    // Pruning is safe after a failure too, because it relies only on verified backups. It also
    // reports the damage that the verification has found, and makes a new full backup due.
    let job = JobStart::now(backups, service);
    let pruned = backups.prune(id).await;

    // A full backup that was taken meanwhile still needs its own verification.
    if is_verified && unverified_backup(backups, id).as_ref() == Some(&base) {
        backups.store.forget_task(&format!("{UNVERIFIED}/{id}"));
    }

    // If verification and pruning both failed, they have the same cause, so only the verification
    // failure is reported.
    let (context, result) = match verified {
        // Unlike a verification, pruning needs the service's directory.
        Ok(()) if job.was_interrupted() => return,
        Ok(()) => (events::PRUNE_FAILED, pruned),
        failed => (events::VERIFY_FAILED, failed),
    };
    let Err(error) = result else {
        return;
    };
    if backups.services.is_gone(service) {
        return;
    }

    // A failure is reported once for each full backup.
    let previous = failure.take().filter(|previous| previous.base == base);
    let mut last = previous.map(|previous| previous.last).unwrap_or_default();
    if let Some(text) = last.record(format!("{context}: {error}")) {
        backups.events.note(Some(id), "problem", &text);
    }

    let until = Instant::now() + verify_retry_delay(started.elapsed());
    *failure = Some(VerifyFailure { base, last, until });
}

async fn run_due_job(
    backups: &Backups,
    service: &Service,
    overview: &Overview,
    is_backing_off: bool,
) -> Result<(), Error> {
    let id = service.id.as_str();
    // Decide under the lock, because a backup that is running may leave nothing due.
    let _guard = backups.locks.of(id).await;
    let now = now_ms().cast_unsigned();
    let situation = Situation {
        now,
        hour: service.backup_hour,
        last: Some(LastBackups {
            base_ms: backups.stored_time_ms("base", id)?,
            archived_ms: backups.stored_time_ms("archived", id)?,
        }),
        archive_due: overview.archive_due,
        segment_due: overview.segment_due,
        are_bases_busy: backups.locks.bases.available_permits() == 0,
        is_backing_off,
        ..Situation::default()
    };
    let Some(base) = due_job(&situation) else {
        return Ok(());
    };

    backups.ensure_running(id)?;
    let added = backups.archive(id, base).await?;
    if added.iter().any(|file| file.kind == "base") {
        backups.store.set(&format!("base/{id}"), &now.to_string())?;
    }
    Ok(())
}

/// Removes the archives of deleted services whose grace period has ended.
async fn remove_expired_archives(backups: &Backups) -> Result<(), Error> {
    // The region of a deleted service is no longer known, so every store is tried.
    let stores = backups.region_stores().map(|(url, _)| url);
    let mut stores: Vec<&String> = stores.chain([&backups.archives.url]).collect();
    let mut result = Ok(());

    for id in backups.store.graves(now_ms())? {
        if backups.pending_forks.has_source(&id) {
            // The service is being restored from these archives.
            continue;
        }
        if backups.needs_removed_shard(&id, now_ms())? {
            continue;
        }

        let mut is_deleted = true;
        for (cluster, _) in backups.store.timelines(&id)? {
            // A failing store is skipped for the rest of this pass. The timeline stays in the
            // database, so the next pass tries again.
            let mut working_stores = Vec::new();
            for url in stores {
                match backups.remove_own_archive(url, &cluster).await {
                    Ok(is_removed) => {
                        is_deleted &= is_removed;
                        working_stores.push(url);
                    }
                    Err(error) => result = Err(error),
                }
            }
            stores = working_stores;

            if result.is_ok() {
                backups.store.forget_timeline(&id, &cluster)?;
                backups.forget_ownership(&cluster)?;
                backups.manifest_cache.forget(&cluster);
            }
        }

        if result.is_ok() {
            backups.store.unset(&format!("{REMOVED_SHARD}/{id}"))?;
            backups.store.forget_grave(&id)?;
            if is_deleted {
                let text = format!("deleted the expired backups of {id}");
                backups.events.note(None, "backup", &text);
            }
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use pontoon_console_provisioning::service::unobserved;
    use pontoon_console_service_state::status_cache::CachedStatus;
    use pontoon_console_service_state::webhooks::KINDS;
    use pontoon_control::model::Node;

    use super::*;
    use crate::testing::backups_with_one;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_pending_verification_resumes_and_its_failure_is_reported() {
        let dir = tempfile::tempdir().unwrap();
        let backups = backups_with_one(dir.path());
        let store = &backups.store;
        store.archived("s-1", "c-one", 1).unwrap();
        store.set("unproven/s-1", "c-one 1").unwrap();

        let mut changes = backups.services.changes.subscribe();
        // The verification fails: there is no archive, and the test binary has no such command.
        tokio::spawn(keep(backups.clone(), "s-1".into()));
        let message = async {
            loop {
                let events = store.events("o-1", Some("s-1"), 9).unwrap();
                if let Some(event) = events.into_iter().find(|e| e.kind == "problem") {
                    return event.text;
                }
                changes.changed().await.unwrap();
            }
        };
        let message = tokio::time::timeout(Duration::from_secs(60), message).await;
        let message = message.unwrap();

        assert!(message.starts_with("cannot verify the newest full backup: "));
        let base = unverified_backup(&backups, "s-1");
        assert_eq!(base.as_deref(), Some("c-one 1"), "it is tried again");
        assert!(KINDS.contains(&"problem"));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_backup_of_a_shard_that_was_removed_meanwhile_is_no_problem() {
        let dir = tempfile::tempdir().unwrap();
        let backups = backups_with_one(dir.path());
        let store = &backups.store;
        let added = store.begin_restore("s-1", "newest", 2, |_| Ok(Some(7101)));
        let shard = backups.services.service(&added.unwrap()[0]).unwrap();
        let mut overview = unobserved(shard.clone());
        overview.nodes.push(Node {
            role: "primary".into(),
            ..Node::default()
        });
        backups.services.status_cache.publish(CachedStatus {
            overview,
            is_restoring: false,
        });

        store.remove_shards("s-1", 1, 0).unwrap();
        poll_schedule(&backups, &shard, &mut None).await;
        assert_eq!(backups.events.counts_of("main").get("problem"), None);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn jobs_do_not_go_on_for_a_later_shard_with_the_same_id() {
        let dir = tempfile::tempdir().unwrap();
        let backups = backups_with_one(dir.path());
        let mut service = backups.services.service("s-1").unwrap();
        assert!(keep_verified(&backups, &service).now_or_never().is_none());

        service.created_ms -= 1;
        assert!(keep_verified(&backups, &service).now_or_never().is_some());
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn pruning_waits_for_a_restore() {
        let dir = tempfile::tempdir().unwrap();
        let backups = backups_with_one(dir.path());
        let may_prune = || backups.lock_for_pruning("s-1").now_or_never().is_some();
        backups.store.set_restore("s-1", "index=7").unwrap();
        assert!(!may_prune());
        backups.store.end_restore("s-1", "index=7").unwrap();
        assert!(may_prune());
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_removed_shard_follows_the_current_retention_of_its_service() {
        let dir = tempfile::tempdir().unwrap();
        let backups = backups_with_one(dir.path());
        let store = &backups.store;
        store.archived("s-1", "c-old", 1).unwrap();
        backups.retain_removed_shard("s-1", "s-1").unwrap();
        store.bury_timeline("s-1", "c-old", 0).unwrap();

        let hold = crate::retention::Hold {
            days: 30,
            until_ms: i64::MAX,
        };
        store.set_json("history-hold/s-1", &hold).unwrap();
        remove_expired_archives(&backups).await.unwrap();
        assert_eq!(store.graves(1).unwrap(), ["c-old"]);
    }

    #[test]
    fn a_failed_verification_delays_only_that_of_the_same_backup() {
        let now = Instant::now();
        let failure = VerifyFailure {
            base: "c-one 1".into(),
            last: LastFailure::default(),
            until: now + verify_retry_delay(Duration::ZERO),
        };
        assert!(failure.is_backing_off("c-one 1", now));
        assert!(!failure.is_backing_off("c-one 1", now + verify_retry_delay(Duration::ZERO)));
        assert!(!failure.is_backing_off("c-one 5", now));
    }
}
