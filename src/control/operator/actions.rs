//! Asks the planner for the next step and carries it out.
//!
//! Invariants: a step changes either the operator's stored `State` or the cluster's membership, and
//! can be repeated. The next reconcile pass makes the pods and PersistentVolumeClaims match that
//! state. A healthy pod is restarted only through the Eviction API, so a restart and a `kubectl
//! drain` cannot take down two voters at once.

use std::time::{Duration, Instant};

use anyhow::{anyhow, ensure};
use serde_json::json;

use pontoon_admin_client::grpc;
use pontoon_admin_client::topology::statuses;
use pontoon_backup::schedule::has_last_copy;
use pontoon_control::model::DesiredState;
use pontoon_control::planner::{self, Action, ServiceSpec};
use pontoon_kube::launch::Origin;
use pontoon_kube::names::{reason, slice};
use pontoon_kube::spec::REPLACE_AFTER_SECONDS;
use pontoon_proto::{AddRequest, NodeRequest, PromoteRequest, ReplaceRequest, transfer_request};

use crate::context::names;
use crate::observe::CONNECT_TIMEOUT;
use crate::owned::Kind;
use crate::reconcile::Pass;
use crate::{limits, machines};

/// How long one reconcile pass waits for a replacement node to catch up. The next pass waits again.
const CATCH_UP_TIMEOUT_MS: u64 = 1000;
/// Timeout of an admin request to the primary. Without a majority, a membership change would
/// otherwise block forever.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// The least time between two replacements of lost nodes, in case storage fails again and again.
const REPLACEMENT_COOLDOWN: Duration = Duration::from_secs(20);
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
    replaced_at: Option<Instant>,
    retiring: Option<(u64, Instant)>,
    spread_blocked_since: Option<Instant>,
    spread_abandoned_at: Option<Instant>,
    /// The ID of the primary that the operator has asked to switch over.
    pub switching_from: Option<u64>,
    /// The primary of a shard, and since when it has been seen.
    pub primary_since: Option<(u64, Instant)>,
}

/// Awaits a request to the primary, and fails it after `REQUEST_TIMEOUT`.
async fn with_timeout<T>(request: impl Future<Output = tonic::Result<T>>) -> tonic::Result<T> {
    let with_timeout = tokio::time::timeout(REQUEST_TIMEOUT, request).await;
    with_timeout.unwrap_or_else(|_| Err(tonic::Status::unavailable("no reply in time")))
}

fn request_error(status: tonic::Status) -> anyhow::Error {
    anyhow!("a request to the primary failed: {}", status.message())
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
        let action = planner::next_with_disks(&spec, &self.observed.service, &self.disk_status());
        if let Some(id) = self.node_awaiting_archive(action.as_ref()) {
            self.doing = Some(format!("archiving the log of node {id} before its removal"));
            self.is_busy = true;
            return Ok(());
        }

        let has_clients = self.retire(action.as_ref()).await?;
        let Some(action) = action.or_else(|| self.better_primary().map(Action::HandOver)) else {
            return Ok(());
        };

        if self.is_lost_standby(&action) {
            return self.replace_lost_standby().await;
        }
        if !matches!(action, Action::Alarm(_)) {
            self.doing = Some(planner::doing(&action).replace("the service", "the cache"));
            self.is_busy = true;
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
            Action::HandOver(to) => self.hand_over(to).await,
            Action::AddNode { witness, lost } => self.add_node(witness, lost).await,
            Action::Join(id) => self.join(id).await,
            Action::Replace { .. } if has_clients => Ok(()),
            Action::Replace { old, new } => self.replace(old, new).await,
            Action::Restart(id) => self.restart(id).await,
            Action::Leave(_) if has_clients => Ok(()),
            Action::Leave(id) => {
                let mut primary = self.primary().await?;
                with_timeout(primary.remove(NodeRequest { id }))
                    .await
                    .map_err(request_error)?;
                self.remove_node(id, reason::NODES_CHANGED, format!("removed node {id}"))
                    .await
            }
            Action::RemoveNode(id) => {
                let text = format!("removed node {id}, which is not a member");
                self.remove_node(id, reason::NODES_CHANGED, text).await
            }
            Action::Alarm(_) => {
                if let Some(survivor) = self.complete_survivor() {
                    return self.start_restore(Some(survivor)).await;
                }

                // Replace the planner's alarm text, which recommends console commands.
                self.problems.insert(0, self.majority_alarm());
                Ok(())
            }
            // These actions are unnecessary here: `deletion` deletes a cache, Kubernetes itself
            // restarts hung pods, and new pods are always built from the current spec.
            Action::Delete | Action::SetPlan | Action::Revive(_) => Ok(()),
        }
    }

    /// If `action` would remove the last copy of unarchived log entries, requests their archiving
    /// and returns the node that has them.
    fn node_awaiting_archive(&mut self, action: Option<&Action>) -> Option<u64> {
        let leaving = match action {
            Some(Action::Leave(id) | Action::Replace { old: id, .. }) => Some(*id),
            _ => None,
        };
        let archived_to = self.observed.service.archived_to;
        let archived_to = archived_to.filter(|_| self.cache.spec.backup.is_some());
        let archive = self.observed.cluster.as_ref().zip(archived_to);

        let waiting = leaving.filter(|id| {
            archive.is_some_and(|(cluster, to)| has_last_copy(*id, statuses(&cluster.topology), to))
        });
        self.memory.backups.is_removal_waiting = waiting.is_some();
        waiting
    }

    /// If `action` removes a responsive node, first asks the primary to take that node out of the
    /// replica Service. Returns true while the Service may still route clients to the node.
    async fn retire(&mut self, action: Option<&Action>) -> anyhow::Result<bool> {
        let answers = |id: &u64| self.observed.node_status(*id).is_some();
        let leaving = match action {
            Some(Action::Leave(id)) => Some(*id),
            Some(Action::Replace { old, new }) if answers(new) => Some(*old),
            _ => None,
        };
        let leaving = leaving.filter(answers);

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

    async fn primary(&self) -> anyhow::Result<grpc::Client> {
        let (cluster, id, address) = self.observed.primary_address()?;
        Ok(grpc::connect(&cluster.credentials, address, Some(id), CONNECT_TIMEOUT).await?)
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

    async fn hand_over(&mut self, id: u64) -> anyhow::Result<()> {
        self.memory.history.switching_from = self.observed.service.primary;
        let mut primary = self.primary().await?;
        with_timeout(primary.transfer(transfer_request(id, false)))
            .await
            .map_err(request_error)?;
        Ok(())
    }

    async fn add_node(&mut self, witness: bool, old: Option<u64>) -> anyhow::Result<()> {
        let nodes = &self.observed.service.nodes;
        // First remove any failed replacement node, whose pod and volume count toward resource
        // quotas.
        if let Some(spare) = nodes.iter().find(|n| (n.lost || n.away) && !n.voter) {
            let id = spare.id;
            let is_member = spare.member;
            if is_member {
                with_timeout(self.primary().await?.remove(NodeRequest { id }))
                    .await
                    .map_err(request_error)?;
            }
            let text = format!("removed node {id}, which was lost before it could vote");
            return self.remove_node(id, reason::REPLACEMENT, text).await;
        }

        ensure!(
            nodes.len() < limits::NODES_MAX,
            "a cache has at most {} nodes",
            limits::NODES_MAX
        );

        let kind = if witness { "witness" } else { "node" };
        let volume = self.volume();
        let Some(old) = old.and_then(|old| nodes.iter().find(|node| node.id == old)) else {
            // Find the node that will leave once the new one has joined: a surplus node of the
            // other kind (data node or witness), or the outdated node of a single-node plan.
            let (data, witnesses) = self.plan.shape();
            let others = nodes.iter().filter(|node| node.witness != witness);
            let surplus = others.clone().count() > if witness { data } else { witnesses };
            let standbys = others.filter(|node| Some(node.id) != self.observed.service.primary);
            let leaving = standbys.map(|node| node.id).max().filter(|_| surplus);
            let outdated = nodes
                .iter()
                .find(|node| data == 1 && (node.outdated || self.has_wrong_encryption(node.id)));
            let leaving = leaving.or(outdated.map(|node| node.id));

            let id = self.state.add_node(witness, Origin::Join, &volume, leaving);
            return self
                .commit(reason::NODES_CHANGED, format!("adding {kind} {id}"))
                .await;
        };

        let changes_encryption = old.answers && !old.lost && self.has_wrong_encryption(old.id);
        let history = &mut self.memory.history;
        let objects = &self.observed.objects[&old.id];
        let cause = if changes_encryption {
            let which = if volume.is_encrypted {
                "an unencrypted"
            } else {
                "an encrypted"
            };
            format!("has {which} volume")
        } else if !old.crowded || old.lost {
            if history
                .replaced_at
                .is_some_and(|at| at.elapsed() < REPLACEMENT_COOLDOWN)
            {
                return Ok(());
            }
            history.replaced_at = Some(Instant::now());
            objects.unavailable_reason()
        } else if objects.needs_move {
            "needs another volume".into()
        } else {
            "shares its machine with another node".into()
        };

        let old = old.id;
        let id = self
            .state
            .add_node(witness, Origin::Join, &volume, Some(old));
        let text = format!("adding {kind} {id} to replace node {old}, which {cause}");
        self.commit(reason::REPLACEMENT, text).await
    }

    async fn remove_node(&mut self, id: u64, reason: &str, text: String) -> anyhow::Result<()> {
        self.state.nodes.retain(|node| node.id != id);
        self.commit(reason, text).await
    }

    /// Builds the request that adds node `id` to the cluster. Returns `None` until the node
    /// responds.
    fn add_request(&mut self, id: u64) -> Option<AddRequest> {
        if self.observed.node_status(id).is_none() {
            let objects = &self.observed.objects[&id];
            self.doing = Some(format!(
                "waiting for node {id}, which {}",
                objects.unavailable_reason()
            ));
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

    async fn join(&mut self, id: u64) -> anyhow::Result<()> {
        let Some(request) = self.add_request(id) else {
            return Ok(());
        };

        let mut primary = self.primary().await?;
        if !self
            .observed
            .service
            .nodes
            .iter()
            .any(|n| n.id == id && n.member)
        {
            with_timeout(primary.add_learner(request))
                .await
                .map_err(request_error)?;
        }

        match with_timeout(primary.promote(PromoteRequest { id, lag_max: 0 })).await {
            Ok(_) => {
                let text = format!("node {id} has caught up and is now a voter");
                self.commit(reason::NODES_CHANGED, text).await
            }
            Err(status) if status.code() == tonic::Code::FailedPrecondition => Ok(()),
            Err(status) => Err(request_error(status)),
        }
    }

    async fn replace(&mut self, old: u64, new: u64) -> anyhow::Result<()> {
        self.limit_spreading(old, new);
        let Some(node) = self.add_request(new) else {
            return Ok(());
        };

        let request = ReplaceRequest {
            old_id: old,
            node: Some(node),
            timeout_ms: CATCH_UP_TIMEOUT_MS,
        };
        match with_timeout(self.primary().await?.replace(request)).await {
            Ok(_) => {
                let text = format!("node {new} has caught up and replaced node {old}");
                self.remove_node(old, reason::REPLACEMENT, text).await
            }
            Err(status) if status.code() == tonic::Code::DeadlineExceeded => Ok(()),
            Err(status) => Err(request_error(status)),
        }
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

    async fn restart(&mut self, id: u64) -> anyhow::Result<()> {
        let objects = &self.observed.objects[&id];
        let Some(pod) = objects
            .pod
            .as_ref()
            .filter(|_| objects.needs_restart && !objects.is_terminating())
            .filter(|_| !self.lacks_disk_key(id))
        else {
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
}
