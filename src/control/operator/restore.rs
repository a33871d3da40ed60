//! Starts and tracks the three kinds of restore: creating a cache from another cache's backups,
//! restoring in place on request, and restoring automatically after the loss of a majority.
//!
//! Invariants:
//!
//! - If a restore that the user requested fails, the cache rolls back; see `replacement`.
//! - If part of the previous cluster's log is not archived, the volume with the longest log is kept
//!   for `backups::GRACE_MS`.
//! - The operator restores from the archive automatically only if no surviving volume has newer log
//!   entries than the archive.

use std::time::{Duration, Instant};

use anyhow::{anyhow, bail};

use kube::runtime::reflector::ObjectRef;

use pontoon_backup::now_ms;
use pontoon_backup::shards::coverage::SINGLE_SHARD_WARNING;
use pontoon_common::time::stamp;
use pontoon_kube::launch::{Origin, Restore, Target};
use pontoon_kube::names::reason;
use pontoon_kube::spec::{Point, RestoreFrom, RestoreInPlace};
use pontoon_kube::status::RestoreReport;

use crate::backups::{self, RestoreError};
use crate::context::names;
use crate::limits::KEPT_VOLUMES_MAX;
use crate::reconcile::Pass;
use crate::shards::{FirstLoad, SlotCheck, is_derived};
use crate::state::{KeptVolume, NodeRecord, Previous, State};

/// How long to wait after the loss of a majority before assuming that the surviving nodes' logs can
/// no longer grow.
const QUIET_AFTER: Duration = Duration::from_secs(3);

fn describe(restore: &Restore) -> String {
    let timeline = &restore.source.timeline;
    match restore.target {
        Target::Newest => format!("restoring the newest backup of {timeline}"),
        Target::Index(index) => format!("restoring {timeline} to log index {index}"),
        Target::Time(ms) => format!("restoring {timeline} to {}", stamp(ms)),
    }
}

impl Pass<'_> {
    /// Adds a new cache's first node, which restores the backup `from`. Returns false if that
    /// backup is not available yet.
    pub(crate) async fn create_from(&mut self, from: &RestoreFrom) -> anyhow::Result<bool> {
        let restore = match backups::source_of(self.ctx, self.cache, from).await {
            Ok(restore) => restore,
            Err(RestoreError::Retry(why)) => {
                self.doing = Some(why);
                self.is_busy = true;
                return Ok(false);
            }
            Err(RestoreError::Refused(why)) => {
                self.report_restore(Some(why.clone()));
                bail!("cannot restore from spec.restore: {why}");
            }
        };

        let text = describe(&restore);
        self.report_restore(None);
        self.state.slot_check = (!is_derived(self.cache)).then_some(SlotCheck::Due);
        self.state.first_load = self.cache.shard().map(|_| FirstLoad::default());
        self.state
            .start_from(Origin::Restore(restore), &self.volume());
        self.commit(reason::RESTORING, text).await?;
        Ok(true)
    }

    /// Returns `spec.restoreInPlace` if it is due: it names the current cluster, it has not already
    /// failed, and the cache is not stopped.
    pub(crate) fn restore_request(&self) -> Option<&RestoreInPlace> {
        let request = self.cache.spec.restore_in_place.as_ref()?;
        let is_due = request.cluster_id == self.state.cluster
            && self.state.failed_request.as_ref() != Some(request)
            && !self.state.stopped;
        is_due.then_some(request)
    }

    /// Adds to the planner's input whether backups exist, the last archived log index, and whether
    /// the surviving nodes' logs have stopped growing after the loss of a majority.
    pub(crate) fn observe_archive(&mut self) {
        let service = &mut self.observed.service;
        let memory = &mut *self.memory;
        service.archived = memory.backups.exist(self.ctx, self.cache);
        service.archived_to = memory
            .backups
            .archived_to(self.ctx, self.cache, &self.state.cluster);
        if service.has_lost_majority() {
            let since = memory.majority_lost_since.get_or_insert_with(Instant::now);
            service.quiet = since.elapsed() > QUIET_AFTER;
            self.is_busy = !service.quiet;
        } else {
            memory.majority_lost_since = None;
        }
    }

    fn report_restore(&mut self, error: Option<String>) {
        self.state.shard_failure = None;
        self.state.restore = Some(RestoreReport {
            replaced_cluster_id: self.state.cluster.clone(),
            generation: self.cache.metadata.generation,
            error,
            ..RestoreReport::default()
        });
    }

    /// Starts the requested restore or, without a request, one from the volume of `survivor` or
    /// from the newest backup.
    pub(crate) async fn start_restore(&mut self, survivor: Option<u64>) -> anyhow::Result<()> {
        let request = self.restore_request().cloned();
        let survivor = request.as_ref().map_or(survivor, |request| request.node);
        let point = request.clone().unwrap_or_default().point;
        let origin = match (survivor, &request) {
            (Some(id), _) => self.recovery_of(id),
            (None, Some(request)) if self.is_joint(request) => {
                match self.begin_joint_restore(request).await {
                    Ok(()) => {
                        self.report_restore(None);
                        return self.save().await;
                    }
                    Err(error) => Err(error),
                }
            }
            (None, _) => self.restore_of(&point).await.map(Origin::Restore),
        };
        let origin = match origin {
            Ok(origin) => origin,
            Err(RestoreError::Refused(why)) if request.is_some() => {
                self.state.failed_request = request;
                self.report_restore(Some(why.clone()));
                self.save().await?;
                let text = format!("cannot carry out spec.restoreInPlace: {why}");
                self.warn_of_failure(text).await;
                return Ok(());
            }
            // The cache still has its data, so a request that has to wait is not a problem.
            Err(RestoreError::Retry(why)) if request.is_some() => {
                self.doing = Some(format!("cannot restore yet: {why}"));
                self.is_busy = false;
                return Ok(());
            }
            Err(error) => bail!("cannot restore the backup: {error}"),
        };

        self.state.slot_check = None;
        self.begin_restore(origin, survivor, request.is_some())
            .await
    }

    /// Starts a new cluster from `origin`, and keeps the volumes of the current one.
    pub(crate) async fn begin_restore(
        &mut self,
        origin: Origin,
        survivor: Option<u64>,
        is_requested: bool,
    ) -> anyhow::Result<()> {
        self.report_restore(None);
        self.state.first_load = None;
        if is_requested && survivor.is_none() {
            self.state.unarchived_nodes = self.nodes_to_archive();
        }
        let is_archived_later =
            !self.state.unarchived_nodes.is_empty() && self.observed.primary().is_some();

        let losses = self.losses();

        let continues_cluster = survivor.is_some_and(|id| self.state.node(id).is_some());
        let kept_node = |id| self.state.kept_volume(id).map(|kept| &kept.node);
        let survivor = survivor
            .and_then(|id| self.state.node(id).or(kept_node(id)))
            .cloned();
        let kept = if continues_cluster || is_archived_later {
            None
        } else {
            self.keep_unarchived_volume()
        };

        self.set_cluster_aside(is_requested);

        let mut text = match (&origin, survivor) {
            (Origin::Restore(restore), _) => {
                let text = describe(restore);
                let origin = Origin::Restore(Restore {
                    pair: self.last_role(),
                    ..restore.clone()
                });
                self.state.start_from(origin, &self.volume());
                text
            }
            (Origin::Bootstrap, _) => {
                self.state.bootstrap(self.plan, &self.volume());
                "emptying this shard, which had no slots at the restored time".into()
            }
            (_, survivor) => {
                let survivor =
                    survivor.ok_or_else(|| anyhow!("the node to recover from is unknown"))?;
                let text = format!("recovering from the volume of node {}", survivor.id);
                self.state.start_cluster();
                self.state.nodes.push(NodeRecord { origin, ..survivor });
                text
            }
        };

        if !is_requested {
            text += &format!(", because {losses}");
        }
        text.extend(kept);
        if self.cache.shard().is_some() && self.state.restore_part.is_none() {
            text += &format!("; {SINGLE_SHARD_WARNING}");
        }
        self.commit(reason::RESTORING, text).await
    }

    /// Before a restore, retains the volume with the longest log for the grace period, unless that
    /// log is fully archived. If a volume is retained, returns text to append to the restore's
    /// event.
    pub(crate) fn keep_unarchived_volume(&mut self) -> Option<String> {
        let cluster = self.state.cluster.clone();
        let intact = self
            .observed
            .service
            .nodes
            .iter()
            .filter(|n| !n.lost && !n.witness);
        let best = intact.max_by_key(|node| (node.last, Some(node.id) == self.state.primary))?;
        let node = self
            .state
            .node(best.id)
            .filter(|node| node.has_data())?
            .clone();

        let end = self
            .observed
            .primary()
            .map(|primary| primary.committed)
            .or(best.last);
        // Without a primary, the user may be restoring an earlier point because of a damaged archive.
        let is_chosen = self.observed.primary().is_none() && self.restore_request().is_some();
        if end.is_some()
            && !is_chosen
            && end
                <= self
                    .memory
                    .backups
                    .archived_to(self.ctx, self.cache, &cluster)
        {
            return None;
        }

        let until_ms = now_ms() + backups::GRACE_MS;
        let remark = format!(
            "; the volume of node {} may hold writes that are not archived, and is kept until {} \
             for spec.restoreInPlace.node",
            node.id,
            stamp(until_ms)
        );
        self.state.kept.push(KeptVolume {
            cluster,
            node,
            until_ms,
        });
        Some(remark)
    }

    /// Removes the entries of `state.kept` (volumes retained after a restore) that have expired,
    /// are in use again, or exceed `KEPT_VOLUMES_MAX`.
    pub(crate) fn expire_kept_volumes(&mut self) {
        if !self.state.has_served {
            return;
        }
        let State { kept, nodes, .. } = &mut self.state;
        kept.retain(|kept| now_ms() < kept.until_ms && nodes.iter().all(|n| n.id != kept.node.id));
        kept.drain(..kept.len().saturating_sub(KEPT_VOLUMES_MAX));
    }

    pub(crate) async fn warn_of_failure(&self, text: String) {
        self.ctx
            .warn(self.cache, reason::RESTORE_FAILED, text)
            .await;
    }

    pub(crate) async fn restore_of(&mut self, point: &Point) -> Result<Restore, RestoreError> {
        let cluster = self
            .observed
            .cluster
            .as_ref()
            .ok_or_else(RestoreError::unobserved)?;
        let prepared = self
            .memory
            .backups
            .prepare_restore(self.ctx, self.cache, cluster, point);
        prepared.await
    }

    fn recovery_of(&self, id: u64) -> Result<Origin, RestoreError> {
        if let Some(kept) = self.state.kept_volume(id) {
            let names = names(self.cache);
            let claim = ObjectRef::new(&names.node(id)).within(names.namespace);
            let deleted = || RestoreError::Refused(format!("the volume of node {id} was deleted"));
            self.ctx.stores.claims.get(&claim).ok_or_else(deleted)?;
            return Ok(Origin::Recover {
                from: kept.cluster.clone(),
            });
        }

        let service = &self.observed.service;
        let node = service.nodes.iter().find(|node| node.id == id);
        let why = match node {
            None => format!("the cache has no node {id}"),
            Some(node) if node.witness => format!("node {id} is a witness and holds no data"),
            Some(node) if node.lost => format!(
                "node {id} {}",
                self.observed.objects[&id].unavailable_reason()
            ),
            Some(_) if service.primary.is_some() => {
                "the cache has a primary, so there is nothing to recover from".into()
            }
            Some(_) => {
                let from = self.state.cluster.clone();
                return Ok(Origin::Recover { from });
            }
        };
        Err(RestoreError::Refused(why))
    }

    /// Records that a restore has completed, and returns the message for the `Restored` event.
    pub(crate) fn finish_restore(&mut self) -> String {
        let restored = self.endpoints.restored.as_ref();
        let time = restored.filter(|r| r.time_ms > 0).map(|r| stamp(r.time_ms));
        let report = self.state.restore.get_or_insert_default();
        report.index = restored.map(|r| r.index);
        report.time = time.clone();
        report.slots = restored.and_then(|r| r.slots.clone());
        report.error = None;

        let index = restored.map_or(String::new(), |r| format!(" to log index {}", r.index));
        let time = time.map_or(String::new(), |time| format!(" ({time})"));
        let expired = match self
            .observed
            .primary()
            .map_or(0, |status| status.expired_before)
        {
            0 => String::new(),
            count => format!("; {count} keys had already expired"),
        };
        let damage = match restored.map_or(0, |r| r.damaged_files) {
            0 => String::new(),
            count => format!(
                "; the archive has {count} damaged files, which the pod's log names, so an intact \
                 chain of other files was used"
            ),
        };
        format!("restored{index}{time}; later writes are not included{expired}{damage}")
    }

    /// Rolls back a restore that the user requested, if it has a `failure`, or was removed from the
    /// spec while its pod could not start. Returns whether it has rolled back.
    pub(crate) async fn undo_restore(&mut self, failure: Option<String>) -> anyhow::Result<bool> {
        let withdrawal = || {
            self.is_withdrawn()
                .then(|| "spec.restoreInPlace was removed".into())
        };
        let Some(why) = failure.or_else(withdrawal) else {
            return Ok(false);
        };
        self.state.restore.get_or_insert_default().error = Some(why.clone());

        if let Some(part) = &mut self.state.restore_part {
            // All shards go back together. An earlier restore's pod may be failing too.
            if part.is_held() {
                part.error = Some(why);
            }
            return Ok(false);
        }

        let request = self.cache.spec.restore_in_place.clone();
        let is_named =
            |previous: &Previous| request.iter().any(|r| r.cluster_id == previous.cluster);
        if !self.state.roll_back_if(|p| p.is_requested || is_named(p)) {
            self.report_failed_attempt(&why).await?;
            return Ok(false);
        }

        self.state.failed_request = request;
        self.save().await?;
        let text = format!("the restore failed, so the cache returns to its previous data: {why}");
        self.warn_of_failure(text).await;
        Ok(true)
    }

    /// Whether the user has removed the request for a restore whose pod cannot start.
    fn is_withdrawn(&self) -> bool {
        let state = &self.state;
        let is_removed = self.cache.spec.restore_in_place.is_none()
            && state.restore_part.is_none()
            && state.previous.iter().any(|previous| previous.is_requested);

        // A recovery may already have modified the previous cluster's volume that it runs on.
        let is_separate =
            |node: &NodeRecord| !node.has_data() || state.kept_volume(node.id).is_some();

        let mut objects = self.observed.objects.values();
        let is_waiting =
            objects.any(|objects| self.is_blocked(objects) || objects.obstacle().is_some());
        is_removed && is_waiting && state.nodes.iter().all(is_separate)
    }

    /// Reports a failed restore that cannot be rolled back. The archive may be damaged, so a volume
    /// that it seemed to cover may have the only copy of some writes, and is retained and offered.
    async fn report_failed_attempt(&mut self, why: &str) -> anyhow::Result<()> {
        let until_ms = now_ms() + backups::GRACE_MS;
        if self.state.keep_previous_volumes(until_ms) {
            self.save().await?;
        }

        let mut text = format!("the restore failed and is being retried: {why}");
        let survivors = self.state.previous.iter().flat_map(|p| &p.nodes);
        for node in survivors.filter(|node| self.state.kept_volume(node.id).is_some()) {
            text += &format!(
                "; to continue with the volume of node {id} instead, set spec.restoreInPlace to \
                 {{clusterId: {}, node: {id}}}",
                self.state.cluster,
                id = node.id
            );
        }
        self.problems.push(text);
        Ok(())
    }

    pub(crate) fn losses(&self) -> String {
        let gone = self
            .observed
            .service
            .nodes
            .iter()
            .filter(|n| n.lost || n.away);
        let gone = gone.map(|n| {
            format!(
                "node {} {}",
                n.id,
                self.observed.objects[&n.id].unavailable_reason()
            )
        });
        gone.collect::<Vec<_>>().join("; ")
    }

    /// Describes the user's options when the majority is lost and the operator cannot safely
    /// choose.
    pub(crate) fn majority_alarm(&self) -> String {
        let service = &self.observed.service;
        let cluster = &self.state.cluster;
        let survivors = service.nodes.iter().filter(|n| !n.lost && !n.witness);
        let mut choices: Vec<String> = survivors
            .filter_map(|n| {
                let id = n.id;
                let last = n.last.filter(|last| *last > 0)?;
                Some(format!(
                    "{{clusterId: {cluster}, node: {id}}} for that node's log, which ends at index \
                     {last}"
                ))
            })
            .collect();

        if service.archived {
            let end = service
                .archived_to
                .map(|last| format!(", which ends at index {last}"));
            let end = end.unwrap_or_default();
            let scope = self.cache.shard().map_or("", |_| ", singleShard: true");
            choices.push(format!(
                "{{clusterId: {cluster}{scope}}} for the archive{end}"
            ));
        }

        let advice = match (service.has_lost_majority(), choices.is_empty()) {
            (true, true) => "There is no backup and no readable volume to continue from".into(),
            (false, true) => "The cache recovers once these nodes are back".into(),
            (true, false) => format!("Set spec.restoreInPlace to {}", choices.join(", or to ")),
            (false, false) => format!(
                "The cache recovers once these nodes are back. If they are gone for good, set \
                 spec.restoreInPlace to {}",
                choices.join(", or to ")
            ),
        };
        format!("there is no majority: {}. {advice}", self.losses())
    }
}
