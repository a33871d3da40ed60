//! Hosts the controller of scheduled backups ([`pontoon_reconciler::backups`]) for a cache, and
//! finds the backup that a restore needs.
//!
//! The modules `record`, `choose` and `report` hold the logic and do no I/O. `job`, `platform`,
//! `verify`, `rules`, `restore` and `collect` do the I/O. `ledger` stores the backup record (the
//! list of a cache's archives and their state) in a Secret.
//!
//! Invariants: a reconcile pass only starts background tasks and collects their results. Only one
//! task at a time changes a cache's archive. All state outside the backup record can be lost
//! without harm, as it is when the operator restarts.

mod access;
mod choose;
mod collect;
mod error;
mod forks;
mod job;
mod key_copy;
mod ledger;
mod platform;
mod record;
mod report;
mod restore;
mod rules;
mod shard_key;
mod task;
#[cfg(test)]
mod tests;
mod verify;
pub(crate) mod volumes;

use std::sync::Arc;
use std::time::Instant;

use kube::ResourceExt;
use tokio::task::JoinSet;

use pontoon_admin_client::topology::statuses;
use pontoon_backup::job::are_bases_busy;
use pontoon_backup::now_ms;
use pontoon_kube::Cache;
use pontoon_kube::launch::Restore;
use pontoon_kube::names::reason;
use pontoon_kube::spec::Point;
use pontoon_kube::status::BackupReport;
use pontoon_reconciler::backups::{self as controller, Activity, Controller, Spec};

pub(crate) use collect::collect;
pub(crate) use error::RestoreError;
pub(crate) use record::GRACE_MS;
pub(crate) use report::Archiving;
pub(crate) use restore::{shards_at, source_of};
pub(crate) use shard_key::key_for_shard;

use crate::context::Context;
use crate::observe::Cluster;
use crate::state::State;
use error::Error;
use job::{Job, Requests};
use ledger::{Stored, destination};
use record::Record;
use rules::RulesCopy;
use task::{Shared, TaskContext};
use verify::Unverified;

/// The background backup tasks of one cache, and their state. Dropping it aborts the tasks.
#[derive(Default)]
pub(crate) struct Backups {
    uid: Option<String>,
    generation: Option<i64>,
    /// The cluster that the running jobs belong to.
    cluster_id: String,
    shared: Arc<Shared>,
    /// When this process first saw the cache's cluster running; `None` while it is not running.
    running_since_ms: Option<u64>,
    /// The task that updates the backup record from the spec, and saves the users and settings.
    upkeep: Activity,
    /// The task that copies a generated master key.
    key_copy: Activity,
    /// The task that deletes a verification pod which is no longer needed.
    sweep: Activity,
    controller: Controller,
    /// Whether the removal of a node is waiting for the log to be archived.
    pub(crate) is_removal_waiting: bool,
    /// Whether a copy from another region is waiting for the log to be archived before it replaces
    /// the data.
    pub(crate) is_copy_waiting: bool,
    /// The task that archives the volumes which a restore is replacing.
    pub(crate) last_writes: JoinSet<anyhow::Result<()>>,
}

impl Backups {
    /// Starts the backup tasks that are due, and returns `status.backup` and the Archiving
    /// condition. `cluster` is `None` while the cache is stopped, not yet created or being
    /// restored.
    pub(crate) async fn reconcile(
        &mut self,
        ctx: &Arc<Context>,
        cache: &Arc<Cache>,
        cluster: Option<&Cluster>,
    ) -> (Option<BackupReport>, Archiving) {
        let task = self.task_context(ctx, cache);

        // `cluster` is also `None` if this reconcile pass failed early. That must not abort a
        // running full backup, so check the spec too.
        let is_stopped = cluster.is_none() && cache.spec.stopped == Some(true);
        let is_replaced = cluster.is_some_and(|cluster| cluster.id != self.cluster_id);
        if let Some(cluster) = cluster {
            self.cluster_id.clone_from(&cluster.id);
        }
        if is_stopped || is_replaced || cache.spec.backup.is_none() {
            self.controller.stop_writers().await;
        }

        self.collect_results(&task).await;
        let stored = match self.shared.ledger.get(ctx, cache) {
            Ok(stored) => stored,
            Err(error) => return (None, Archiving::off("RecordUnreadable", error.to_string())),
        };

        let now = now_ms();
        let instant = Instant::now();
        let empty = Record::default();
        let record = stored.as_ref().map_or(&empty, |stored| &stored.record);
        self.running_since_ms = cluster.map(|_| self.running_since_ms.unwrap_or(now));

        if (stored.is_some() || cache.spec.backup.is_some()) && self.upkeep.is_ready(instant) {
            let upkeep = upkeep(task.clone(), cluster.cloned());
            self.upkeep.start(upkeep, || ());
        }
        if let Some(copy) = stored.as_deref().and_then(key_copy::of)
            && copy.metadata.name != *self.shared.key_copy.lock()
            && self.key_copy.is_ready(instant)
        {
            let saving = key_copy::save(task.clone(), copy);
            self.key_copy.start(saving, || ());
        }
        self.start_sweep(&task, record, instant);

        let cluster_id = cluster.map_or(&record.cluster, |cluster| &cluster.id);
        let Some(destination) = destination(cache, cluster_id) else {
            let message = "no backups are taken, because spec.backup is not set";
            return (None, Archiving::off("NoBackupStore", message));
        };
        let destination = record.branched(destination);
        let timeline = record.current(&destination);
        if let Some(cluster) = cluster {
            self.start_jobs(&task, cluster, record, timeline, now);
        }

        let archiving = if cache.spec.stopped == Some(true) {
            Archiving::off("Stopped", "the cache is stopped")
        } else if let Some((reason, message)) = self.failure() {
            Archiving::off(reason, message)
        } else {
            let since_ms = self.running_since_ms.unwrap_or(now);
            Archiving::of(timeline, record.verified_ms, since_ms, now)
        };
        let report = report::report(record, destination.master_key_secret);
        (Some(report), archiving)
    }

    /// Takes over the backups of the cluster if its `Cache` resource was created again, as after
    /// `kubectl delete --cascade=orphan` or a restore of the namespace.
    pub(crate) async fn adopt(
        &mut self,
        ctx: &Arc<Context>,
        cache: &Arc<Cache>,
        state: &State,
    ) -> Result<(), Error> {
        let task = self.task_context(ctx, cache);
        let is_empty =
            |own: Option<Arc<Stored>>| own.is_none_or(|own| own.record.timelines.is_empty());
        if !self.shared.ledger.get(ctx, cache).is_ok_and(is_empty) {
            return Ok(());
        }

        let is_own =
            |id: &str| id == state.cluster || state.previous.iter().any(|p| p.cluster == id);
        let Some(earlier) = ledger::predecessor(ctx, cache, is_own) else {
            return Ok(());
        };

        self.controller.stop_writers().await;
        task.update(|stored| stored.adopt(&earlier, now_ms()))
            .await?;

        let mut text = format!(
            "adopted the backups in the Secret {}",
            earlier.secret.name_any()
        );
        if earlier.is_copy() {
            text += "; it is a copy, so they are only read, and new backups start another archive";
        }
        task.note(reason::BACKUP, text).await;
        Ok(())
    }

    /// Whether the cache has any full backup. Sends no API request.
    pub(crate) fn exist(&self, ctx: &Context, cache: &Cache) -> bool {
        let stored = self.stored(ctx, cache);
        stored.is_some_and(|stored| stored.record.has_backups())
    }

    /// The last log index of the cluster `cluster_id` known to be archived. Sends no API request.
    pub(crate) fn archived_to(
        &self,
        ctx: &Context,
        cache: &Cache,
        cluster_id: &str,
    ) -> Option<u64> {
        let stored = self.stored(ctx, cache)?;
        let (_, window) = stored.record.furthest(cluster_id)?;
        Some(window.to_index)
    }

    /// Finds the backup for an in-place restore of `cluster` to `point`. First stops the running
    /// jobs and, if the cluster has a primary, archives its log and saves its users and settings.
    ///
    /// # Errors
    /// Fails if no backup covers `point`, or if the backups cannot be read at the moment.
    pub(crate) async fn prepare_restore(
        &mut self,
        ctx: &Arc<Context>,
        cache: &Arc<Cache>,
        cluster: &Cluster,
        point: &Point,
    ) -> Result<Restore, RestoreError> {
        let task = self.task_context(ctx, cache);
        restore::check_request(&task, point)?;
        self.stop_writers().await;
        restore::in_place(&task, cluster, point, None).await
    }

    /// Like [`Backups::prepare_restore`], for a shard that is restored with all others. Without a
    /// `point`, it only archives.
    pub(crate) async fn prepare_shard(
        &mut self,
        ctx: &Arc<Context>,
        cache: &Arc<Cache>,
        cluster: &Cluster,
        point: Option<&Point>,
    ) -> Result<Option<Restore>, RestoreError> {
        let task = self.task_context(ctx, cache);
        self.stop_writers().await;
        let Some(point) = point else {
            restore::archive_latest(&task, cluster).await;
            return Ok(None);
        };

        let former = restore::former_shard(ctx, cache, restore::target_of(point)?);
        restore::in_place(&task, cluster, point, former.as_ref())
            .await
            .map(Some)
    }

    async fn stop_writers(&mut self) {
        self.upkeep.stop().await;
        self.controller.stop_writers().await;
    }

    fn stored(&self, ctx: &Context, cache: &Cache) -> Option<Arc<Stored>> {
        if self.uid == cache.metadata.uid {
            self.shared.ledger.get(ctx, cache).ok()?
        } else {
            ledger::watched(ctx, cache).ok()?.map(Arc::new)
        }
    }

    fn task_context(&mut self, ctx: &Arc<Context>, cache: &Arc<Cache>) -> TaskContext {
        if self.uid != cache.metadata.uid {
            *self = Backups {
                uid: cache.uid(),
                ..Backups::default()
            };
        }

        if self.generation != cache.metadata.generation {
            // Retry at once, because the new spec may fix the failure.
            self.generation = cache.metadata.generation;
            self.controller.retry_now();
        }

        TaskContext {
            ctx: ctx.clone(),
            cache: cache.clone(),
            shared: self.shared.clone(),
        }
    }

    async fn collect_results(&mut self, task: &TaskContext) {
        let now = Instant::now();
        let mut failures = self.controller.collect(now);

        let copying = "cannot save the users and settings, so a restore could undo changes";
        let keeping = "cannot copy the master key, which would be lost with this namespace";
        failures.extend(self.upkeep.collect(copying, now));
        failures.extend(self.key_copy.collect(keeping, now));
        failures.extend(
            self.sweep
                .collect("cannot clean up after a verification", now),
        );

        for text in failures {
            task.warn(reason::BACKUP_FAILED, text).await;
        }
    }

    /// Returns the reason and message for the Archiving condition if taking backups, verifying
    /// them, or saving the users and settings is currently failing.
    fn failure(&self) -> Option<(&'static str, &str)> {
        let activities = [
            ("BackupFailed", &self.controller.backup),
            ("VerificationFailed", &self.controller.verification),
            ("RulesNotSaved", &self.upkeep),
            ("KeyNotCopied", &self.key_copy),
        ];
        let mut activities = activities.into_iter();
        activities.find_map(|(reason, a)| Some((reason, a.failure()?)))
    }

    fn start_jobs(
        &mut self,
        task: &TaskContext,
        cluster: &Cluster,
        record: &Record,
        timeline: Option<&record::Timeline>,
        now: u64,
    ) {
        let cache = &task.cache;
        let has_primary = cluster.topology.primary.is_some();
        let has_waiting_forks = has_primary && forks::keep_waiting(cache, now);
        let is_awaited = has_waiting_forks || self.is_removal_waiting || self.is_copy_waiting;
        let requests = Requests::pending(cache, record);
        let mut statuses = statuses(&cluster.topology);
        let spec = Spec {
            hour: cache.spec.backup.as_ref().and_then(|backup| backup.hour),
            is_backup_requested: requests.backup.is_some(),
            is_log_requested: requests.archive.is_some() || is_awaited,
            archive_due: statuses.clone().any(|status| status.archive_due),
            segment_due: statuses.any(|status| status.segment_due),
            are_bases_busy: are_bases_busy(),
            may_back_up: has_primary,
            may_verify: self.last_writes.is_empty(),
            may_prune: has_primary
                && timeline.is_some()
                && record.is_prune_due
                && !task.is_fork_reading(),
        };

        let progress = record.progress(timeline);
        for job in self.controller.due(&spec, &progress, Instant::now(), now) {
            let waker = task.waker();
            let task = task.clone();
            match job {
                controller::Job::Backup(base) => {
                    let backup = Job {
                        task,
                        cluster: cluster.clone(),
                        base,
                        requests: requests.clone(),
                    };
                    self.controller.start(job, backup.run(), waker);
                }
                controller::Job::Verify => {
                    let verify = async move { controller::verify(&task).await };
                    self.controller.start(job, verify, waker);
                }
                controller::Job::Prune => self.controller.start(job, platform::prune(task), waker),
            }
        }
    }

    fn start_sweep(&mut self, task: &TaskContext, record: &Record, now: Instant) {
        // The pods that archive volumes would be mistaken for leftover verification pods.
        let is_pod_in_use =
            self.controller.verification.is_running() || !self.last_writes.is_empty();
        if is_pod_in_use || !self.sweep.is_ready(now) {
            return;
        }

        let wanted = Unverified::of(record).filter(|_| task.cache.spec.backup.is_some());
        if let Some(pod) = verify::leftover(task, wanted.as_ref()) {
            let task = task.clone();
            let delete = async move { verify::delete_pod(&task, &pod.name_any()).await };
            self.sweep.start(delete, || ());
        }
    }
}

/// Updates the backup record from the spec, and saves the cluster's users, allow-list and settings
/// if they have changed.
async fn upkeep(task: TaskContext, cluster: Option<Cluster>) -> Result<(), Error> {
    let cache = &task.cache;
    let rules = match &cluster {
        Some(cluster) => RulesCopy::read(cluster).await,
        None => Ok(None),
    };

    let change = |stored: &mut Stored| {
        stored.follow(cache, cluster.as_ref().map(|cluster| cluster.id.as_str()));
        if let Ok(Some(rules)) = &rules {
            rules.store_if_changed(stored);
        }
        if cache.spec.stopped == Some(true) && cluster.is_none() {
            let requests = Requests::pending(cache, &stored.record);
            requests.fail(&mut stored.record, "the cache is stopped; start it first");
        }
    };
    task.update(change).await?;
    rules.map(drop)
}
