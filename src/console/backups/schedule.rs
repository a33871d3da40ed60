//! Hosts the controller of scheduled backups ([`pontoon_reconciler::backups`]) for each service,
//! and runs the console's other periodic work on its archives.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::Notify;
use tokio::time::MissedTickBehavior;

use pontoon_backup::job::are_bases_busy;
use pontoon_backup::schedule::{Base, is_base_due};
use pontoon_console_provisioning::task_failures::TaskFailures;
use pontoon_console_provisioning::{Error, now_ms};
use pontoon_console_service_admin::users::Users;
use pontoon_control::model::{DesiredState, Overview, Service};
use pontoon_reconciler::backups::{Controller, Failure, Job, LastBackups, Spec, prune, verify};

use crate::backups::Backups;
use crate::interruptions::JobStart;
use crate::platform::Host;
use crate::replaced;
use crate::retention::REMOVED_SHARD;

/// How often the schedule is checked.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_secs(10);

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
    pub(crate) fn stored_time_ms(&self, setting: &str, id: &str) -> anyhow::Result<u64> {
        let text = self.store.setting(&format!("{setting}/{id}"))?;
        Ok(text.and_then(|text| text.parse().ok()).unwrap_or(0))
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

    tokio::join!(
        control(&backups, &service),
        backups.repair_archives(&id),
        replaced::keep_archived(&backups, &service)
    );

    backups.locks.forget(&id);
    backups.locks.forget(&replaced::lock_name(&id));
}

/// Makes a pass of the controller at each poll and after each job, until the service is deleted.
async fn control(backups: &Arc<Backups>, original: &Service) {
    let mut controller = Controller::default();
    let finished = Arc::new(Notify::new());
    let mut poll = tokio::time::interval(POLL_INTERVAL);
    poll.set_missed_tick_behavior(MissedTickBehavior::Delay);
    poll.reset();
    let mut is_poll = false;

    loop {
        let was_backing_up = controller.backup.is_running();
        for text in controller.collect(Instant::now()) {
            backups.events.note(Some(&original.id), "problem", &text);
        }
        if was_backing_up && !controller.backup.is_running() {
            // Let the next poll fall at the end of the controller's pause, not shortly before it.
            poll.reset();
        }

        match backups.services.reread(original) {
            // Skip a service that is being deleted: its nodes are about to be removed, and its
            // backups are not pruned during the grace period.
            Ok(Some(service)) if service.wanted == DesiredState::Gone => {}
            Ok(Some(service)) => {
                let backups = backups.clone();
                let host = Host { backups, service };
                if let Err(error) = start_jobs(&mut controller, &host, is_poll, &finished) {
                    tracing::warn!(service = original.id, %error, "cannot check the backups");
                }
            }
            Ok(None) => return controller.stop_writers().await,
            Err(_) => {}
        }

        is_poll = tokio::select! {
            _ = poll.tick() => true,
            () = finished.notified() => false,
        };
    }
}

/// Starts the jobs that are due. A backup starts only at a poll.
fn start_jobs(
    controller: &mut Controller,
    host: &Host,
    is_poll: bool,
    finished: &Arc<Notify>,
) -> anyhow::Result<()> {
    let Host { backups, service } = host;
    let has_primary = |overview: &Overview| overview.nodes.iter().any(|n| n.role == "primary");
    let overview = backups.services.status_cache.overview(&service.id);
    let overview = overview.filter(has_primary);
    let spec = Spec {
        hour: service.backup_hour,
        archive_due: overview.as_ref().is_some_and(|o| o.archive_due),
        segment_due: overview.as_ref().is_some_and(|o| o.segment_due),
        are_bases_busy: are_bases_busy(),
        may_back_up: is_poll && service.wanted == DesiredState::On && overview.is_some(),
        may_verify: true,
        may_prune: !backups.is_being_read(service),
        ..Spec::default()
    };

    let record = backups.progress(&service.id)?;
    for job in controller.due(&spec, &record, Instant::now(), now_ms().cast_unsigned()) {
        let finished = finished.clone();
        let work = run(host.clone(), job, record.last);
        controller.start(job, work, move || finished.notify_one());
    }
    Ok(())
}

/// Runs a job that was found to be due after the backups `last`.
async fn run(host: Host, job: Job, last: Option<LastBackups>) -> Result<(), Failure> {
    let Host { backups, service } = &host;
    let start = JobStart::now(backups, service);
    let result = match job {
        Job::Backup(base) => back_up(backups, service, base, last).await,
        Job::Verify => verify(&host).await,
        Job::Prune => prune(&host).await,
    };

    result.map_err(|error| match (job, error) {
        _ if backups.services.is_gone(service) => Failure::Interrupted,
        // Unlike the other jobs, a verification needs neither the nodes nor their directory.
        (Job::Backup(_) | Job::Prune, _) if start.was_interrupted() => Failure::Interrupted,
        // A restart or a change of plan may have removed the node that the backup was reading from.
        (Job::Backup(_), Error::Conflict(text)) => Failure::Transient(text),
        (_, error) => Failure::Lasting(error.to_string()),
    })
}

async fn back_up(
    backups: &Backups,
    service: &Service,
    base: Base,
    last: Option<LastBackups>,
) -> Result<(), Error> {
    let id = service.id.as_str();
    let _guard = backups.locks.of(id).await;
    // A requested backup that has held the lock may have left nothing due.
    if backups.progress(id)?.last != last && !backups.is_base_due(service)? {
        return Ok(());
    }

    backups.ensure_running(id)?;
    let started_ms = now_ms().to_string();
    let added = backups.archive(id, base).await?;
    if added.iter().any(|file| file.kind == "base") {
        backups.store.set(&format!("base/{id}"), &started_ms)?;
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

    use pontoon_console_service_state::webhooks::KINDS;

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
        let kind = async {
            loop {
                let events = store.events("o-1", Some("s-1"), 9).unwrap();
                let start = "cannot verify the newest full backup: ";
                if let Some(event) = events.into_iter().find(|e| e.text.starts_with(start)) {
                    return event.kind;
                }
                changes.changed().await.unwrap();
            }
        };
        let kind = tokio::time::timeout(Duration::from_secs(60), kind).await;

        assert_eq!(kind.unwrap(), "problem");
        let base = backups.progress("s-1").unwrap().unverified;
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
        let last = backups.progress(&shard.id).unwrap().last;
        let host = Host {
            backups: backups.clone(),
            service: shard,
        };

        store.remove_shards("s-1", 1, 0).unwrap();
        let result = run(host, Job::Backup(Base::Due), last).await;
        assert!(matches!(result, Err(Failure::Interrupted)), "{result:?}");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn jobs_do_not_go_on_for_a_later_shard_with_the_same_id() {
        let dir = tempfile::tempdir().unwrap();
        let backups = backups_with_one(dir.path());
        let mut service = backups.services.service("s-1").unwrap();
        assert!(control(&backups, &service).now_or_never().is_none());

        service.created_ms -= 1;
        assert!(control(&backups, &service).now_or_never().is_some());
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
}
