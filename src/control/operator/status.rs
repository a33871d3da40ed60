//! Writes a cache's status at the end of a reconcile pass.
//!
//! Invariants: the status is written only when it changes, and at most once per `LAG_INTERVAL` if
//! only the reported lag has changed. A problem causes a single event, however long it lasts.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use kube::api::{Api, ApiResource, DynamicObject};
use kube::api::{Patch, PatchParams};
use serde_json::json;

use pontoon_control::colocation::sharing;
use pontoon_control::planner::NodeStatus;
use pontoon_kube::image;
use pontoon_kube::names::CONTAINER;
use pontoon_kube::names::reason;
use pontoon_kube::status::{NodeReport, condition};
use pontoon_kube::{Cache, CacheStatus};

use crate::backups::Archiving;
use crate::context::{Context, names};
use crate::definition::OUTDATED;
use crate::machines::ZONE;
use crate::pods::MEMORY;
use crate::reconcile::Pass;

/// The minimum time between two status updates that differ only in the reported lag.
const LAG_INTERVAL: Duration = Duration::from_secs(30);

/// How long a cache may be without a primary before it is reported as down.
const ELECTION_GRACE: Duration = Duration::from_secs(3);

/// The `reason` in a cache's conditions when its spec cannot be deserialized.
const INVALID_SPEC: &str = "InvalidSpec";

/// Whether a condition holds, its reason and its message.
pub(crate) type Verdict = (bool, &'static str, String);

fn without_lag(status: &CacheStatus) -> CacheStatus {
    let mut status = status.clone();
    status.nodes.iter_mut().for_each(|node| node.lag = 0);
    if let Some(durability) = &mut status.durability {
        durability.lag_ms = 0;
    }
    if let Some(region) = &mut status.region {
        region.lag_seconds = region.lag_seconds.and(Some(0));
        region.lag_bytes = region.lag_bytes.and(Some(0));
    }
    status
}

impl Pass<'_> {
    /// Starts the backup tasks that are due, then writes the status. `error` is why the pass
    /// failed.
    pub(crate) async fn write_status(
        &mut self,
        error: Option<&anyhow::Error>,
    ) -> anyhow::Result<()> {
        let ctx = self.ctx;
        let cache = self.cache;
        let written = self.memory.status.as_ref().map(|(status, _)| status);
        let old = written
            .or(cache.status.as_ref())
            .cloned()
            .unwrap_or_default();

        let state = &self.state;
        let serves = |id: &str| state.has_served && self.should_run() && id == state.cluster;
        let cluster = self.observed.cluster.as_ref().filter(|c| serves(&c.id));
        let cluster = cluster.filter(|_| state.restore_part.is_none());
        let (backup, archiving) = match cache.spec.unreadable {
            Some(_) => (
                old.backup.clone(),
                Archiving::off(INVALID_SPEC, "the spec is invalid"),
            ),
            None => self.memory.backups.reconcile(ctx, cache, cluster).await,
        };

        if let Err(error) = self.mark_source().await {
            self.problems.push(format!("{error:#}"));
        }
        self.problems
            .extend(error.map(|error| format!("{error:#}")));
        let own_old = old.clone().of_own_shard();
        let mut status = self.describe(
            &own_old,
            (archiving.ok, archiving.reason, archiving.message),
        );
        // A shard has no nodes while it waits for its turn in a copy.
        let has_no_nodes = !self.state.cluster.is_empty() && self.state.nodes.is_empty();
        let is_unobserved =
            self.observed.service.nodes.is_empty() && !old.nodes.is_empty() && !has_no_nodes;
        if is_unobserved && (error.is_some() || cache.shard().is_some()) {
            status = Self::unobserved(&own_old, status);
        }
        status.backup = backup;
        status.down_since = self.down_since(&own_old, &status);

        if self.is_changing_primary(&old, &status) {
            self.is_busy = true;
            return Ok(());
        }

        ctx.metrics.report(names(cache), Some(&status));
        self.add_shards(&old, &mut status);
        let is_due = |(_, at): &(CacheStatus, Instant)| at.elapsed() >= LAG_INTERVAL;
        let may_write_lag = self.memory.status.as_ref().is_some_and(is_due);
        if status == old || without_lag(&status) == without_lag(&old) && !may_write_lag {
            self.memory.status.get_or_insert((old, Instant::now()));
            return Ok(());
        }

        if !write(ctx, cache, &status).await? {
            return Ok(());
        }

        self.report_outage(&old, &status).await;
        self.memory.status = Some((status, Instant::now()));
        let degraded = old
            .conditions
            .iter()
            .find(|c| c.type_ == condition::DEGRADED);
        for problem in &self.problems {
            if degraded.is_none_or(|c| !c.message.contains(problem)) {
                ctx.warn(cache, reason::PROBLEM, problem.clone()).await;
            }
        }
        Ok(())
    }

    /// Returns the start time of the current outage, if there is one. An outage lasts until the
    /// cache is ready or stopped, so it includes the time spent on a restore.
    fn down_since(&mut self, old: &CacheStatus, new: &CacheStatus) -> Option<String> {
        if new.is(condition::READY) || new.phase == "Stopped" {
            self.memory.ready_at = new.is(condition::READY).then(Timestamp::now);
            return None;
        }

        // Going from Starting to Down is no outage: a new cache may need a second election.
        let has_started = new.phase == "Down" && old.phase != "Starting";
        let start = self.memory.ready_at.unwrap_or_else(Timestamp::now);
        old.down_since
            .clone()
            .or(has_started.then(|| format!("{start:.0}")))
    }

    /// Records an event when an outage starts, and another when it ends.
    async fn report_outage(&self, old: &CacheStatus, new: &CacheStatus) {
        match (&old.down_since, &new.down_since) {
            (None, Some(start)) => {
                let text = match new.message.as_str() {
                    "" => format!("the cache has been down since {start}"),
                    message => format!("the cache has been down since {start}: {message}"),
                };
                self.ctx
                    .warn_with_cause(self.cache, reason::OUTAGE, self.outage_cause(), text)
                    .await;
            }
            (Some(start), None) => {
                let text = format!("the cache was down from {start} to {:.0}", Timestamp::now());
                self.ctx.note(self.cache, reason::OUTAGE_ENDED, text).await;
            }
            _ => {}
        }
    }

    fn outage_cause(&self) -> &'static str {
        let voters = || self.state.nodes.iter().filter(|node| node.has_data());
        match voters()
            .filter_map(|node| self.observed.node_status(node.id))
            .count()
        {
            0 => "unreachable",
            answers if answers * 2 <= voters().count() => "no-majority",
            _ => "no-primary",
        }
    }

    /// The status after a pass that failed before it observed the nodes. Their last known state is
    /// kept.
    fn unobserved(old: &CacheStatus, new: CacheStatus) -> CacheStatus {
        let mut status = old.clone();
        let is_known = |c: &Condition| c.type_ == condition::DEGRADED || c.reason == INVALID_SPEC;
        for known in new.conditions.into_iter().filter(is_known) {
            if let Some(old) = status
                .conditions
                .iter_mut()
                .find(|c| c.type_ == known.type_)
            {
                *old = known;
            }
        }
        status.message = new.message;
        status
    }

    /// Whether a cache that was ready has been down for less than `ELECTION_GRACE`. The status is
    /// not updated during that time, so that an election or a switchover does not make `Ready`
    /// flap. The same holds for a new cluster, whose first primary may publish itself before its
    /// kubelet reports that it runs.
    fn is_changing_primary(&mut self, old: &CacheStatus, new: &CacheStatus) -> bool {
        let was_starting = ["Starting", "Restoring"].contains(&old.phase.as_str());
        if !(old.is(condition::READY) || was_starting) || new.phase != "Down" {
            self.memory.unready_since = None;
            return false;
        }
        let since = self.memory.unready_since.get_or_insert_with(Instant::now);
        since.elapsed() < ELECTION_GRACE
    }

    fn node_report(&self, node: &NodeStatus) -> NodeReport {
        let objects = &self.observed.objects[&node.id];
        let record = self.state.node(node.id);
        let machine = record
            .map(|record| record.machine.clone())
            .unwrap_or_default();
        let zone = self
            .machine(&machine)
            .and_then(|m| m.labels().get(ZONE).cloned());
        let container = objects.pod.as_ref().and_then(|pod| {
            pod.spec
                .as_ref()?
                .containers
                .iter()
                .find(|c| c.name == CONTAINER)
        });
        let tag = container.and_then(|c| Some(image::split(c.image.as_ref()?)?.1));

        let ready = node.voter && node.answers;
        let message = match self.observed.node_status(node.id) {
            _ if !self.should_run() => "is stopped".into(),
            Some(status) if status.state.starts_with("disk") => format!("reports {}", status.state),
            _ if ready => String::new(),
            Some(_) if objects.is_terminating() => objects.unavailable_reason(),
            Some(_) if self.observed.primary().is_some() => "is catching up".into(),
            Some(_) => "is waiting for the other nodes".into(),
            None => objects.unavailable_reason(),
        };

        NodeReport {
            id: node.id,
            pod: names(self.cache).node(node.id),
            role: self.role(node.id).into(),
            witness: node.witness,
            voter: node.voter,
            running: node.running,
            ready,
            lost: node.lost,
            lag: node.lag,
            last_index: node.last.filter(|_| self.observed.primary().is_none()),
            machine,
            zone: zone.unwrap_or_default(),
            version: tag.unwrap_or_default().into(),
            memory_mib: objects
                .annotation(MEMORY)
                .and_then(|m| m.parse().ok())
                .unwrap_or(0),
            disk_key_id: self
                .state
                .encryption
                .key_ids
                .get(&node.id)
                .cloned()
                .unwrap_or_default(),
            message: match message.as_str() {
                "" => message,
                _ => format!("node {} {message}", node.id),
            },
        }
    }

    fn describe(&self, old: &CacheStatus, archiving: Verdict) -> CacheStatus {
        let state = &self.state;
        let service = &self.observed.service;
        let current = service.nodes.iter().filter(|n| state.node(n.id).is_some());
        let nodes: Vec<NodeReport> = current.map(|node| self.node_report(node)).collect();
        let primary = service
            .primary
            .filter(|id| state.node(*id).is_some() && !state.stopped);
        let is_routed = primary.is_some() && primary == self.endpoints.primary;
        let is_ready = is_routed && self.is_configured && state.configured == state.cluster;
        let ready_nodes = nodes.iter().filter(|node| node.ready).count();
        let node_problems = nodes.iter().filter(|node| !node.message.is_empty());
        let node_problems = node_problems
            .map(|node| node.message.as_str())
            .collect::<Vec<_>>()
            .join("; ");

        // A rolling change continues while the planner waits for a restarted node.
        let is_outdated = service
            .nodes
            .iter()
            .any(|node| node.outdated || node.crowded || self.has_wrong_encryption(node.id));
        let witnesses = state.nodes.iter().filter(|node| node.witness).count();
        let has_shape = (state.nodes.len() - witnesses, witnesses) == self.plan.shape();
        let is_complete = ready_nodes as u64 == self.plan.nodes() && has_shape;
        let was_changing = ["Starting", "Restoring", "Changing"].contains(&old.phase.as_str());
        let is_changing =
            self.doing.is_some() || is_outdated || !has_shape || was_changing && !is_complete;
        let has_failed_node = service.nodes.iter().any(|node| {
            node.lost
                || self.observed.is_locked(node.id) && state.has_served
                || node.voter && (node.silent || node.away || !node.answers && !is_changing)
        });
        let was_starting = ["", "Starting", "Restoring", "Stopped"].contains(&old.phase.as_str());
        let is_starting =
            !state.has_served || was_starting && (primary.is_some() || state.primary.is_none());

        let phase = match () {
            () if !self.should_run() => "Stopped",
            () if state.is_restoring() || state.is_copying() => "Restoring",
            () if !is_ready && is_starting && !has_failed_node => "Starting",
            () if !is_ready => "Down",
            () if has_failed_node => "Degraded",
            () if is_changing => "Changing",
            () if !self.problems.is_empty() || !node_problems.is_empty() => "Degraded",
            () => "Running",
        };

        let activity = match phase {
            "Stopped" => String::new(),
            "Restoring" => self
                .endpoints
                .progress
                .clone()
                .unwrap_or(node_problems.clone()),
            _ if primary.is_some() && !is_routed => "the primary is not in the Service yet".into(),
            _ => self.doing.clone().unwrap_or(node_problems.clone()),
        };

        let problems = self.problems.join("; ");
        let voters = nodes.iter().filter(|node| node.voter && node.running);
        let shared = sharing(voters.map(|node| (node.id, node.machine.as_str()))).join("; ");
        let is_progressing =
            matches!(phase, "Starting" | "Restoring") || is_changing && self.should_run();
        let archive_fails = !archiving.0
            && !["NoBackupStore", "FirstBackupPending", "Stopped"].contains(&archiving.1);
        let degraded = match phase {
            _ if self.cache.spec.unreadable.is_some() => (true, INVALID_SPEC, problems),
            _ if self.is_definition_outdated => (true, OUTDATED, problems),
            _ if !problems.is_empty() => (true, "NeedsAttention", problems),
            "Down" => (true, "NoPrimary", node_problems),
            "Degraded" => (true, "NodeUnavailable", node_problems),
            _ if archive_fails => (true, "BackupFailing", archiving.2.clone()),
            "Running" if !shared.is_empty() => (true, "SharedMachine", shared),
            _ => (false, "Healthy", String::new()),
        };

        let message = match degraded {
            (true, "NeedsAttention" | INVALID_SPEC | OUTDATED, _) => degraded.2.clone(),
            _ if activity.is_empty() => degraded.2.clone(),
            _ => activity.clone(),
        };
        let ready = match primary.filter(|_| is_ready) {
            Some(id) => (true, "Serving", format!("node {id} is the primary")),
            None if self.is_copy() => (false, "Copy", message.clone()),
            None => (false, phase, message.clone()),
        };
        let progressing = if is_progressing {
            (true, phase, activity)
        } else {
            (false, "UpToDate", String::new())
        };

        let verdicts = [
            (condition::READY, ready),
            (condition::PROGRESSING, progressing),
            (condition::DEGRADED, degraded),
            (condition::ARCHIVING, archiving),
        ];
        let replicating = self
            .replicating()
            .map(|verdict| (condition::REPLICATING, verdict));
        let encrypted = self
            .encrypted()
            .map(|verdict| (condition::ENCRYPTED, verdict));
        let verdicts = verdicts.into_iter().chain(replicating).chain(encrypted);
        CacheStatus {
            observed_generation: self.cache.metadata.generation,
            phase: phase.into(),
            message,
            conditions: verdicts
                .map(|(kind, verdict)| condition(self.cache, old, kind, verdict))
                .collect(),
            cluster_id: state.cluster.clone(),
            primary: primary.map(|id| names(self.cache).node(id)),
            ready_nodes: format!("{ready_nodes}/{}", self.plan.nodes()),
            external_address: self.endpoints.external.clone(),
            external_replica_address: self.endpoints.external_replica.clone(),
            disk_key_ids: state.disk_key_ids().into_iter().collect(),
            nodes,
            durability: self.durability_report().or(old.durability.clone()),
            down_since: None,
            backup: None,
            restore: state.restore.clone(),
            shards: Vec::new(),
            resharding_to: None,
            region: self.region_report(),
        }
    }
}

/// Builds a condition, which keeps its time from `old` unless it has changed.
pub(crate) fn condition(
    cache: &Cache,
    old: &CacheStatus,
    kind: &str,
    (holds, reason, message): Verdict,
) -> Condition {
    let status = if holds { "True" } else { "False" };
    let unchanged = old
        .conditions
        .iter()
        .find(|c| c.type_ == kind && c.status == status);
    Condition {
        type_: kind.into(),
        status: status.into(),
        reason: reason.into(),
        message,
        observed_generation: cache.metadata.generation,
        last_transition_time: unchanged.map_or_else(
            || Time(Timestamp::now()),
            |c| c.last_transition_time.clone(),
        ),
    }
}

/// Writes the status. Returns false if the cache no longer exists.
pub(crate) async fn write(
    ctx: &Context,
    cache: &Cache,
    status: &CacheStatus,
) -> anyhow::Result<bool> {
    let patch = json!({ "metadata": { "uid": cache.uid() }, "status": status });
    // Use the untyped API: the reply contains the spec, which may fail to deserialize.
    let kind = ApiResource::erase::<Cache>(&());
    let api =
        Api::<DynamicObject>::namespaced_with(ctx.client.clone(), names(cache).namespace, &kind);
    let params = PatchParams::default();
    match api
        .patch_status(names(cache).cache, &params, &Patch::Merge(patch))
        .await
    {
        Err(kube::Error::Api(response)) if response.is_not_found() => Ok(false),
        result => result.map(|_| true).context("cannot write the status"),
    }
}
