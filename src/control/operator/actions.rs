//! Asks the planner for the next step and carries it out.
//!
//! Invariants: a step changes either the operator's stored `State` or the cluster's membership, and
//! can be repeated. The next reconcile pass makes the pods and PersistentVolumeClaims match that
//! state. A healthy pod is restarted only through the Eviction API, so a restart and a `kubectl
//! drain` cannot take down two voters at once.

use std::time::{Duration, Instant};

use anyhow::ensure;
use serde_json::json;

use pontoon_admin_client::grpc;
use pontoon_admin_client::topology::statuses;
use pontoon_backup::schedule::has_last_copy;
use pontoon_common::release::{self, SkippedRelease};
use pontoon_control::model::DesiredState;
use pontoon_control::planner::{self, Action, NodeStatus, ServiceSpec};
use pontoon_kube::launch::Origin;
use pontoon_kube::names::{reason, slice};
use pontoon_kube::spec::REPLACE_AFTER_SECONDS;
use pontoon_proto::AddRequest;
use pontoon_reconciler::repair::{self, Purpose, Reply, Request, Step};
use pontoon_reconciler::{EventKind, Reporter};

use crate::context::names;
use crate::observe::CONNECT_TIMEOUT;
use crate::owned::Kind;
use crate::reconcile::Pass;
use crate::{limits, machines};

/// How long the primary and kube-proxy get to stop routing clients to a node that is leaving.
const RETIRE_DELAY: Duration = Duration::from_secs(3);
/// How long a replacement for a node on a shared machine may stay unschedulable before the move is
/// abandoned.
const SPREAD_TIMEOUT: Duration = Duration::from_secs(120);
/// The delay before an abandoned attempt to move a node off a shared machine is repeated.
const SPREAD_RETRY_DELAY: Duration = Duration::from_secs(3600);

/// In-memory state of the operator's recent actions on a cache, used mainly for delays and
/// timeouts.
#[derive(Default)]
pub(crate) struct History {
    repair: repair::Memory,
    retiring: Option<(u64, Instant)>,
    spread_blocked_since: Option<Instant>,
    spread_abandoned_at: Option<Instant>,
    /// The ID of the primary that the operator has asked to switch over.
    pub switching_from: Option<u64>,
    /// The primary of a shard, and since when it has been seen.
    pub primary_since: Option<(u64, Instant)>,
}

impl Pass<'_> {
    /// Builds the planner's view of the nodes.
    pub(crate) fn summarize(&mut self) {
        let scheduling = self.cache.spec.scheduling.clone().unwrap_or_default();
        let replace_after = scheduling.replace_after_seconds;
        let replace_after =
            Duration::from_secs(replace_after.unwrap_or(REPLACE_AFTER_SECONDS).into());
        self.observed
            .summarize(&self.state, &mut self.memory.timers, replace_after);

        let abandoned_at = self.memory.history.spread_abandoned_at;
        let eligible = match abandoned_at {
            Some(at) if at.elapsed() < SPREAD_RETRY_DELAY => Vec::new(),
            _ => machines::eligible(&self.ctx.stores.machines.state(), &scheduling),
        };
        self.observed.mark_move(&self.state, self.plan, &eligible);
    }

    /// Asks the planner for the next action needed to match the spec, and carries it out.
    pub(crate) async fn step(&mut self) -> anyhow::Result<()> {
        let (data, witnesses) = self.plan.shape();
        let is_off = self.cache.spec.stopped == Some(true);
        let spec = ServiceSpec {
            wanted: if is_off {
                DesiredState::Off
            } else {
                DesiredState::On
            },
            data,
            witnesses,
            restore: self.restore_request().is_some() && !self.awaits_disk_key(),
        };

        if self.is_copy() && !spec.restore && is_off == self.state.stopped {
            self.problems.insert(0, self.copy_advice());
            return Ok(());
        }

        let mut request = self.cache.spec.restore_in_place.iter();
        if is_off
            && self.state.failed_request.is_none()
            && request.any(|r| r.cluster_id == self.state.cluster)
        {
            self.problems
                .push("spec.restoreInPlace waits until the cache is started".into());
        }

        self.observe_archive();
        let service = self.observed.service.clone();
        let disks = self.disk_status();
        let observed = repair::Observed {
            service: &service,
            disks: &disks,
        };
        let step = repair::next(&spec, observed, self.follows_source());

        self.memory.backups.is_removal_waiting = false;
        if !matches!(&step, Some(Step::Act(action)) if repair::leaving_node(action).is_some()) {
            self.retire(None).await?;
        }

        let better_primary = || Some(Step::Act(Action::HandOver(self.better_primary()?)));
        match step.or_else(better_primary) {
            Some(Step::Act(action)) => self.act(action, observed).await,
            Some(Step::Recover { node, .. }) => self.start_restore(Some(node)).await,
            Some(Step::Copy) => self.note_lost_standby().await,
            None => Ok(()),
        }
    }

    async fn act(&mut self, action: Action, observed: repair::Observed<'_>) -> anyhow::Result<()> {
        // The planner's own text would recommend the console's commands.
        if matches!(action, Action::Alarm(_)) {
            self.problems.insert(0, self.majority_alarm());
            return Ok(());
        }

        if matches!(action, Action::Restart(_) | Action::AddNode { .. }) && self.refuse_upgrade() {
            return Ok(());
        }

        self.doing = Some(planner::doing(&action).replace("the service", "the cache"));
        self.is_busy = true;
        if let Action::Replace { old, new } = action {
            self.limit_spreading(old, new);
        }

        match action {
            Action::Start => {
                self.set_stopped(false, reason::STARTED, "starting the nodes")
                    .await
            }
            Action::Stop => {
                self.set_stopped(true, reason::STOPPED, "stopping the nodes")
                    .await
            }
            Action::Restore => self.start_restore(None).await,
            // These actions are unnecessary here: `deletion` deletes a cache, Kubernetes itself
            // restarts hung pods, and new pods are always built from the current spec.
            Action::Delete | Action::SetPlan | Action::Revive(_) => Ok(()),
            _ => {
                let mut memory = std::mem::take(&mut self.memory.history.repair);
                let performed = repair::perform(self, &mut memory, observed, &action).await;
                self.memory.history.repair = memory;
                performed
            }
        }
    }

    /// Reports a problem and returns true if a new pod would skip a release beside a running node.
    pub(crate) fn refuse_upgrade(&mut self) -> bool {
        let pinned = self.cache.spec.version.as_deref();
        let pinned = pinned.filter(|tag| *tag != self.ctx.options.tag);
        if !release::refuses_old_peers(pinned.unwrap_or(env!("CARGO_PKG_VERSION"))) {
            return false;
        }

        let ids = self.state.nodes.iter().map(|node| node.id);
        let mut statuses = ids.filter_map(|id| self.observed.node_status(id));
        let Some(old) = statuses.find(|status| release::is_too_old(&status.version)) else {
            return false;
        };

        let refusal = SkippedRelease(format!("node {}", old.id));
        self.problems
            .push(format!("{refusal}; use spec.version or spec.stopped"));
        true
    }

    /// Asks the primary to take the `leaving` node out of the replica Service, or with `None` to
    /// put such a node back. Returns true while the Service may still route clients to the node.
    async fn retire(&mut self, leaving: Option<u64>) -> anyhow::Result<bool> {
        let text = leaving.map(|id| id.to_string());
        if text != self.endpoints.retiring {
            let patch = json!({ "metadata": { "annotations": { slice::RETIRING: text } } });
            let name = names(self.cache).replica();
            self.ctx
                .patch(self.cache, Kind::EndpointSlice, &name, patch)
                .await?;
        }

        let retiring = &mut self.memory.history.retiring;
        if retiring.map(|(id, _)| id) != leaving {
            *retiring = leaving.map(|id| (id, Instant::now()));
        }
        Ok(retiring.is_some_and(|(_, since)| since.elapsed() < RETIRE_DELAY))
    }

    /// Saves the operator's state for this cache, and then publishes a Kubernetes event with
    /// `text`.
    pub(crate) async fn commit(&mut self, reason: &str, text: String) -> anyhow::Result<()> {
        self.save().await?;
        self.ctx.note(self.cache, reason, text).await;
        Ok(())
    }

    async fn set_stopped(&mut self, stopped: bool, reason: &str, text: &str) -> anyhow::Result<()> {
        self.state.stopped = stopped;
        self.state.primary = None;
        self.commit(reason, text.into()).await
    }

    /// The node that will leave once a new one has joined for a change of the plan: a surplus node
    /// of the other kind (data node or witness), or the outdated node of a single-node plan.
    fn node_to_be_replaced(&self, witness: bool) -> Option<u64> {
        let service = &self.observed.service;
        let (data, witnesses) = self.plan.shape();

        let others = service.nodes.iter().filter(|node| node.witness != witness);
        let has_surplus = others.clone().count() > if witness { data } else { witnesses };
        let standbys = others.filter(|node| Some(node.id) != service.primary);
        let surplus = standbys.map(|node| node.id).max().filter(|_| has_surplus);

        let is_outdated = |node: &&NodeStatus| node.outdated || self.has_wrong_encryption(node.id);
        let outdated = service.nodes.iter().find(is_outdated).filter(|_| data == 1);
        surplus.or(outdated.map(|node| node.id))
    }

    /// Abandons moving node `old` off a machine that it shares with another node, if its
    /// replacement `new` stays unschedulable for `SPREAD_TIMEOUT`. The move would otherwise block
    /// all other changes.
    fn limit_spreading(&mut self, old: u64, new: u64) {
        let objects = &self.observed.objects;
        let history = &mut self.memory.history;
        let is_optional = self.observed.node_status(old).is_some() && !objects[&old].needs_move;
        if !is_optional || objects[&new].unschedulable().is_none() {
            history.spread_blocked_since = None;
        } else if history
            .spread_blocked_since
            .get_or_insert_with(Instant::now)
            .elapsed()
            > SPREAD_TIMEOUT
        {
            history.spread_blocked_since = None;
            history.spread_abandoned_at = Some(Instant::now());
        }
    }
}

impl Reporter for Pass<'_> {
    async fn report(&mut self, kind: EventKind, text: String) {
        let reason = match kind {
            EventKind::Problem => return self.ctx.warn(self.cache, reason::PROBLEM, text).await,
            EventKind::Resize | EventKind::Cleanup => reason::NODES_CHANGED,
            EventKind::Replacement | EventKind::Encryption => reason::REPLACEMENT,
        };
        self.ctx.note(self.cache, reason, text).await;
    }
}

impl repair::Platform for Pass<'_> {
    async fn create_node(&mut self, witness: bool, purpose: Purpose) -> anyhow::Result<()> {
        ensure!(
            self.state.nodes.len() < limits::NODES_MAX,
            "a cache has at most {} nodes",
            limits::NODES_MAX
        );

        let kind = if witness { "witness" } else { "node" };
        let volume = self.volume();
        let objects = &self.observed.objects;
        let (old, cause) = match purpose {
            Purpose::Resize => {
                let leaving = self.node_to_be_replaced(witness);
                let id = self.state.add_node(witness, Origin::Join, &volume, leaving);
                return self
                    .commit(reason::NODES_CHANGED, format!("adding {kind} {id}"))
                    .await;
            }
            Purpose::Failure(old) => (old, objects[&old].unavailable_reason()),
            Purpose::Move(old) if objects[&old].needs_move => (old, "needs another volume".into()),
            Purpose::Move(old) => (old, "shares its machine with another node".into()),
            Purpose::Encryption(old) if volume.is_encrypted => {
                (old, "has an unencrypted volume".into())
            }
            Purpose::Encryption(old) => (old, "has an encrypted volume".into()),
        };

        let id = self
            .state
            .add_node(witness, Origin::Join, &volume, Some(old));
        let text = format!("adding {kind} {id} to replace node {old}, which {cause}");
        self.commit(reason::REPLACEMENT, text).await
    }

    fn addresses(&mut self, id: u64) -> Option<AddRequest> {
        if self.observed.node_status(id).is_none() {
            let objects = &self.observed.objects[&id];
            let cause = objects.unavailable_reason();
            self.doing = Some(format!("waiting for node {id}, which {cause}"));

            // Poll only if the container runs. Otherwise, a change to the pod triggers the next
            // pass.
            self.is_busy = objects.is_running();
            return None;
        }

        let names = names(self.cache);
        Some(AddRequest {
            id,
            peer_addr: names.peer_addr(id),
            client_addr: names.client_addr(id),
            announced: names.client_addr(id),
            witness: self.state.node(id)?.witness,
        })
    }

    async fn restart_node(&mut self, id: u64) -> anyhow::Result<()> {
        let objects = &self.observed.objects[&id];
        let is_due = objects.needs_restart && !objects.is_terminating() && !self.lacks_disk_key(id);
        let Some(pod) = objects.pod.as_ref().filter(|_| is_due) else {
            self.is_busy = false;
            return Ok(());
        };

        ensure!(
            !objects.machine_is_down,
            "node {id} {}",
            objects.unavailable_reason()
        );
        if self.ctx.evict(self.cache, pod).await? {
            let text = format!("restarting node {id} to apply the spec");
            self.ctx.note(self.cache, reason::NODES_CHANGED, text).await;
        }
        Ok(())
    }

    async fn archive_log(&mut self, id: u64) -> anyhow::Result<bool> {
        let archived_to = self.observed.service.archived_to;
        let archived_to = archived_to.filter(|_| self.cache.spec.backup.is_some());
        let archive = self.observed.cluster.as_ref().zip(archived_to);
        let is_needed =
            archive.is_some_and(|(cluster, to)| has_last_copy(id, statuses(&cluster.topology), to));

        if is_needed {
            self.memory.backups.is_removal_waiting = true;
            self.doing = Some(format!("archiving the log of node {id} before its removal"));
        }
        Ok(!is_needed)
    }

    async fn drain(&mut self, id: u64, successor: Option<u64>) -> anyhow::Result<bool> {
        // A node keeps its clients for as long as its successor is unreachable.
        let answers = |id: u64| self.observed.node_status(id).is_some();
        let is_leaving = answers(id) && successor.is_none_or(answers);

        let has_clients = self.retire(is_leaving.then_some(id)).await?;
        Ok(!has_clients)
    }

    async fn delete_node(&mut self, id: u64) -> anyhow::Result<()> {
        self.state.nodes.retain(|node| node.id != id);
        self.save().await
    }

    async fn send(&mut self, request: Request) -> anyhow::Result<Reply> {
        if matches!(request, Request::SwitchOver(_)) {
            self.memory.history.switching_from = self.observed.service.primary;
        }

        let (cluster, id, address) = self.observed.primary_address()?;
        let mut primary =
            grpc::connect(&cluster.credentials, address, Some(id), CONNECT_TIMEOUT).await?;
        request.send(&mut primary).await
    }
}
