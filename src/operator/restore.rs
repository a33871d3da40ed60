//! Restores: of a new cache from another's backups, in place on request, and automatically after the
//! loss of a majority.
//!
//! Always: a restore starts a new cluster with one node, which the planner then grows. The previous
//! volumes are kept until that node serves, and a request that fails returns to them. The operator
//! chooses the archive by itself only if no surviving volume holds a later log.

use std::time::{Duration, Instant};

use anyhow::{anyhow, bail};

use pontoon_common::time::stamp;
use pontoon_kube::launch::{Origin, Restore, Target, exit};
use pontoon_kube::names::reason;
use pontoon_kube::spec::{Point, RestoreFrom, RestoreInPlace};
use pontoon_kube::status::RestoreReport;

use crate::backups::{self, RestoreError};
use crate::reconcile::Pass;
use crate::state::{NodeRecord, Previous};

/// How long the lost nodes must have been down before the survivors' logs are taken as final.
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
    /// Gives a new cache its first node, which restores `from`. False while it has to wait.
    pub async fn create_from(&mut self, from: &RestoreFrom) -> anyhow::Result<bool> {
        let restore = match backups::source_of(self.ctx, self.cache, from).await {
            Ok(restore) => restore,
            Err(RestoreError::Retry(why)) => {
                (self.doing, self.is_busy) = (Some(why), true);
                return Ok(false);
            }
            Err(RestoreError::Refused(why)) => {
                self.report_restore(Some(why.clone()));
                bail!("cannot restore from spec.restore: {why}");
            }
        };
        let text = describe(&restore);
        self.report_restore(None);
        self.state.start_cluster();
        let volume = self.volume();
        self.state
            .add_node(false, Origin::Restore(restore), &volume, None);
        self.commit(reason::RESTORING, text).await?;
        Ok(true)
    }

    /// The request in the spec, if it is for the current cluster and has not failed.
    pub fn restore_request(&self) -> Option<&RestoreInPlace> {
        let request = self.cache.spec.restore_in_place.as_ref()?;
        let is_due = request.cluster_id == self.state.cluster
            && self.state.failed_request.as_ref() != Some(request)
            && !self.state.stopped;
        is_due.then_some(request)
    }

    /// Tells the planner how far the archive reaches, and whether the survivors' logs can still grow.
    pub fn observe_archive(&mut self) {
        let (service, memory) = (&mut self.seen.service, &mut *self.memory);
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
        self.state.restore = Some(RestoreReport {
            replaced_cluster_id: self.state.cluster.clone(),
            generation: self.cache.metadata.generation,
            error,
            ..RestoreReport::default()
        });
    }

    /// Starts the requested restore or, without a request, one of the newest backup.
    pub async fn start_restore(&mut self) -> anyhow::Result<()> {
        let request = self.restore_request().cloned();
        let origin = match &request {
            Some(RestoreInPlace { node: Some(id), .. }) => self.recovery_of(*id),
            Some(request) => self.restore_of(&request.point).await,
            None => self.restore_of(&Point::default()).await,
        };
        let origin = match origin {
            Ok(origin) => origin,
            Err(RestoreError::Refused(why)) if request.is_some() => {
                self.state.failed_request = request;
                self.report_restore(Some(why.clone()));
                self.save().await?;
                let text = format!("cannot carry out spec.restoreInPlace: {why}");
                self.ctx.warn(self.cache, reason::PROBLEM, text).await;
                return Ok(());
            }
            // The cache still has its data, so a request that has to wait is not a problem.
            Err(RestoreError::Retry(why)) if request.is_some() => {
                (self.doing, self.is_busy) = (Some(format!("cannot restore yet: {why}")), false);
                return Ok(());
            }
            Err(error) => bail!("cannot restore the backup: {error}"),
        };
        self.report_restore(None);
        let is_intact = |node: &&NodeRecord| {
            let loss = &self.seen.placed[&node.id].loss;
            request.is_some() || loss.is_none()
        };
        let mut previous = Previous {
            cluster: self.state.cluster.clone(),
            nodes: self.state.nodes.iter().filter(is_intact).cloned().collect(),
        };
        let losses = self.losses();
        // A restore that replaces an unfinished one must not drop the volumes from before both.
        if let Some(earlier) = self.state.previous.take() {
            previous = earlier;
        }
        let survivor = request
            .as_ref()
            .and_then(|r| self.state.node(r.node?))
            .cloned();
        self.state.previous = Some(previous);
        self.state.start_cluster();
        let mut text = match (&origin, survivor) {
            (Origin::Restore(restore), _) => {
                let (text, volume) = (describe(restore), self.volume());
                self.state.add_node(false, origin, &volume, None);
                text
            }
            (_, survivor) => {
                let survivor =
                    survivor.ok_or_else(|| anyhow!("the node to recover from is unknown"))?;
                let text = format!("recovering from the volume of node {}", survivor.id);
                self.state.nodes.push(NodeRecord { origin, ..survivor });
                text
            }
        };
        if request.is_none() {
            text += &format!(", because {losses}");
        }
        self.commit(reason::RESTORING, text).await
    }

    async fn restore_of(&mut self, point: &Point) -> Result<Origin, RestoreError> {
        let unobserved = || RestoreError::Retry("the nodes have not been observed yet".into());
        let cluster = self.seen.cluster.as_ref().ok_or_else(unobserved)?;
        let prepared = self
            .memory
            .backups
            .prepare_restore(self.ctx, self.cache, cluster, point);
        prepared.await.map(Origin::Restore)
    }

    fn recovery_of(&self, id: u64) -> Result<Origin, RestoreError> {
        let service = &self.seen.service;
        let node = service.nodes.iter().find(|node| node.id == id);
        let why = match node {
            None => format!("the cache has no node {id}"),
            Some(node) if node.witness => format!("node {id} is a witness and holds no data"),
            Some(node) if node.lost => format!("node {id} {}", self.seen.placed[&id].trouble()),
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

    /// Notes that the restored node serves, and returns the text of the event.
    pub fn finish_restore(&mut self) -> String {
        self.state.previous = None;
        let restored = self.endpoints.restored;
        let time = restored.filter(|r| r.time_ms > 0).map(|r| stamp(r.time_ms));
        let report = self.state.restore.get_or_insert_default();
        (report.index, report.time, report.error) = (restored.map(|r| r.index), time.clone(), None);
        let index = restored.map_or(String::new(), |r| format!(" to log index {}", r.index));
        let time = time.map_or(String::new(), |time| format!(" ({time})"));
        let expired = match self
            .seen
            .primary()
            .map_or(0, |status| status.expired_before)
        {
            0 => String::new(),
            count => format!("; {count} keys had already expired"),
        };
        format!("restored{index}{time}; later writes are not included{expired}")
    }

    /// Returns to the previous cluster if a requested restore has failed. Any other restore has
    /// nothing to return to, and Kubernetes keeps retrying its pod. True if the state changed.
    pub async fn undo_failed_restore(&mut self) -> anyhow::Result<bool> {
        let mut exits = self.seen.placed.values().filter_map(|placed| placed.exit());
        let failed = exits.find(|e| e.exit_code == exit::RESTORE_FAILED);
        let Some(failed) = failed.filter(|_| self.state.is_restoring()) else {
            return Ok(false);
        };
        let why = failed
            .message
            .as_deref()
            .unwrap_or("see the pod's log")
            .trim()
            .to_string();
        self.state.restore.get_or_insert_default().error = Some(why.clone());
        let request = self.cache.spec.restore_in_place.clone();
        let was_requested = |previous: &mut Previous| {
            request
                .as_ref()
                .is_some_and(|r| r.cluster_id == previous.cluster)
        };
        let Some(previous) = self.state.previous.take_if(was_requested) else {
            self.problems
                .push(format!("the restore failed and is being retried: {why}"));
            return Ok(false);
        };
        (self.state.cluster, self.state.nodes) = (previous.cluster, previous.nodes);
        (self.state.has_served, self.state.failed_request) = (true, request);
        self.save().await?;
        let text = format!("the restore failed, so the cache returns to its previous data: {why}");
        self.ctx.warn(self.cache, reason::PROBLEM, text).await;
        Ok(true)
    }

    fn losses(&self) -> String {
        let gone = self.seen.service.nodes.iter().filter(|n| n.lost || n.away);
        let gone = gone.map(|n| format!("node {} {}", n.id, self.seen.placed[&n.id].trouble()));
        gone.collect::<Vec<_>>().join("; ")
    }

    /// What a person must decide when a majority is gone and the operator may not choose.
    pub fn majority_alarm(&self) -> String {
        let (service, cluster) = (&self.seen.service, &self.state.cluster);
        let survivors = service.nodes.iter().filter(|n| !n.lost && !n.witness);
        let mut choices: Vec<String> = survivors
            .filter_map(|n| {
                let (id, last) = (n.id, n.last.filter(|last| *last > 0)?);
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
            choices.push(format!("{{clusterId: {cluster}}} for the archive{end}"));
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
