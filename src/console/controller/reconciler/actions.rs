//! Carries out the planner's actions through the provider and the primary's Admin service.
//!
//! Invariant: an interrupted action can safely be repeated by the next pass.

use std::time::{Duration, Instant};

use anyhow::Context;

use pontoon_admin_client::Topology;
use pontoon_admin_client::grpc::{self, snapshot_progress};
use pontoon_console_backups::GRACE_MS;
use pontoon_console_provisioning::provider::{Deployment, Provider};
use pontoon_console_provisioning::{Error, now_ms};
use pontoon_console_service_state::admin_client::{self, with_timeout};
use pontoon_control::planner::Action;
use pontoon_control::shards::service_of;
use pontoon_proto::{
    AddRequest, Empty, NodeRequest, PromoteRequest, ReplaceRequest, transfer_request,
};

use super::Reconciler;
use super::encryption::ENCRYPTION;
use super::observe::observe;
use super::reasons::replacement_reason;

/// How long one reconciliation pass waits for a replacement node to catch up. It is short so that
/// other work is not blocked; the next pass continues the wait.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// The delay before retrying to stop nodes on an unreachable host.
const STOP_RETRY_DELAY: Duration = Duration::from_secs(30);
/// The delay before the log of a node that is about to be removed is archived again.
const ARCHIVE_RETRY_DELAY: Duration = Duration::from_secs(2);

impl Reconciler {
    pub(super) async fn execute(
        &mut self,
        action: Action,
        view: &Topology,
        deployment: Option<&Deployment>,
    ) -> anyhow::Result<()> {
        if let Action::Leave(node) | Action::Replace { old: node, .. } = action
            && self.awaits_archive(node, view).await
        {
            return Ok(());
        }

        match action {
            Action::Start => self.start(deployment).await,
            Action::Stop => self.stop().await,
            Action::Delete => self.forget(),
            Action::HandOver(to) => {
                let purpose = "so that the current primary can be restarted or removed";
                self.switch_over(to, view, purpose).await
            }
            Action::Restore => self.restore().await,
            Action::SetPlan => self.set_plan(deployment).await,
            Action::AddNode { witness, lost } => {
                self.add_node(witness, lost, view, deployment).await
            }
            Action::Join(new) => self.join(new, view, deployment).await,
            Action::Restart(node) => self.restart(node).await,
            Action::Revive(node) => self.restart_hung_node(node).await,
            Action::Leave(node) => self.remove_member(node, view).await,
            Action::Replace { old, new } => self.replace(old, new, view, deployment).await,
            Action::RemoveNode(node) => self.delete_non_member(node).await,
            Action::Alarm(why) => {
                self.report_problem(why);
                Ok(())
            }
        }
    }

    fn provider(&self) -> &dyn Provider {
        &*self.context.services.provider
    }

    async fn start(&mut self, deployment: Option<&Deployment>) -> anyhow::Result<()> {
        self.loading_responder = None;
        let id = &self.service.id;
        if let Some(list) = self.context.admin.workloads.initial_allow_list(id)? {
            let dir = self.context.backups.cluster_dir(id)?;
            pontoon_supervisor::set_initial_allow_list(&dir, &list)?;
        }

        self.prepare_encryption()?;
        self.prepare_shards()?;
        let template = self.node_template(deployment)?;
        if !self.needs_first_copy()? {
            self.provider().start(&self.service, &template).await?;
        } else if !self.start_standby(&template).await? {
            return Ok(());
        }
        self.note("start", "service started".into());
        Ok(())
    }

    /// Archives the last writes and stops the nodes.
    async fn stop(&mut self) -> anyhow::Result<()> {
        let id = &self.service.id;
        let context = &self.context;

        // Cancel any import explicitly. An idle import would not notice that the service has
        // stopped, and a user could no longer cancel it once the service is deleted.
        let _ = context.admin.imports.stop(id);
        context.admin.rules.refresh(id).await;
        context.backups.archive_before_stop(&self.service).await;
        self.provider().stop(id).await?;
        self.watch = None;
        self.primary = None;

        let stopped = self.provider().place(id)?;
        if stopped.is_some_and(|p| p.nodes.iter().any(|n| n.running)) {
            let why = "a Docker host is unreachable, so nodes of this service may still be \
                       running there; they are stopped when the host is back, or left to you if \
                       you remove it from the Docker hosts file";
            self.report_problem(why.into());
            self.wait(STOP_RETRY_DELAY).await;
            return Ok(());
        }
        self.note("stop", "service stopped".into());
        Ok(())
    }

    /// Removes the record of a deleted service. Its backups are kept for the grace period.
    fn forget(&mut self) -> anyhow::Result<()> {
        self.loading_responder = None;
        let id = &self.service.id;
        let store = &self.context.store;

        let kept = match store.timelines(id)?.first() {
            None => String::new(),
            Some((timeline, _)) => {
                format!("; its backups are kept for seven days under the name {timeline}")
            }
        };
        let name = &self.service.name;
        self.note("delete", format!("deleted {name} and its data{kept}"));
        store.forget(id, now_ms() + GRACE_MS)
    }

    /// Switches over if that spreads the primaries of the service's shards.
    pub(super) async fn spread_primaries(&mut self, view: &Topology) -> anyhow::Result<()> {
        let Some(standby) = self.better_primary() else {
            return Ok(());
        };
        self.primary_since = Instant::now();
        let purpose = "to spread the shards' primaries over the hosts";
        self.switch_over(standby, view, purpose).await
    }

    async fn switch_over(&self, to: u64, view: &Topology, purpose: &str) -> anyhow::Result<()> {
        let id = &self.service.id;
        let mut leader = self.leader(view).await?;
        let status_cache = &self.context.services.status_cache;
        let result = status_cache
            .switch_over(id, &mut leader, transfer_request(to, false))
            .await;
        result.map_err(request_failed)?;

        self.note("hand-over", format!("requested a switchover {purpose}"));
        Ok(())
    }

    /// Stops the service and replaces its data. A later pass starts it again.
    async fn restore(&mut self) -> anyhow::Result<()> {
        self.stop_for_restore().await?;

        let id = &self.service.id;
        self.context.services.pairs.forget_clusters(id)?;
        match self.provider().stand_in(id).await {
            Ok(loading_responder) => self.loading_responder = Some(loading_responder),
            Err(error) => tracing::warn!(%error, id, "cannot reply LOADING during the restore"),
        }

        let restored = self.stop_shards_and_restore().await;
        let forgotten = self.forget_removed_shards().await;
        // Clear the request even after a failure, so that the service restarts with its old data.
        self.context.store.end_restore(id, &self.service.restore)?;
        let resumed = forgotten.and_then(|()| (self.resume_resharding)(service_of(id)));
        if let Err(error) = &restored {
            self.fail_restore(format!("{error:#}"));
        }
        self.note("restore", restored?);
        resumed
    }

    async fn stop_shards_and_restore(&self) -> anyhow::Result<String> {
        // These are dropped before the request is cleared, when the shards need their ports.
        let mut responders = Vec::new();
        for shard in self
            .context
            .store
            .restored_with(&self.service.id)?
            .iter()
            .skip(1)
        {
            // The restore creates the directories of the shards that it adds.
            if self.context.services.cluster_of(&shard.id).is_some() {
                self.provider().stop(&shard.id).await?;
                responders.extend(self.provider().stand_in(&shard.id).await.ok());
            }
        }
        self.context.backups.restore_now(&self.service).await
    }

    /// Stops the nodes, and publishes that state at once because the restore blocks this loop.
    async fn stop_for_restore(&mut self) -> anyhow::Result<()> {
        let id = &self.service.id;
        self.context.admin.rules.refresh(id).await;
        self.provider().stop(id).await?;
        self.context.services.durabilities.set(id, None);
        self.context.services.tierings.set(id, None);
        self.watch = None;
        self.primary = None;
        self.password_checked_on = None;

        let stopped = self.provider().place(id)?;
        let stopped = stopped.as_ref();
        let empty_view = Topology::default();
        let status = observe(&self.service, &self.program(stopped), stopped, &empty_view);
        self.publish_status(stopped, &empty_view, &status, Some(&Action::Restore));
        Ok(())
    }

    /// Changes the plan and the release with which nodes start. Running nodes are not affected.
    async fn set_plan(&self, deployment: Option<&Deployment>) -> anyhow::Result<()> {
        let tierings = &self.context.services.tierings;
        let is_disk_pending = self.is_disk_pending()?;
        let template = self.node_template(deployment)?;
        self.provider().set_plan(&self.service, &template).await?;
        if is_disk_pending {
            tierings.mark_disk_applied(&self.service.id)?;
        }

        let plan = &self.service.plan;
        let memory = self.service.memory_mib;
        let release = &self.service.release;
        let text = format!(
            "nodes now start with plan {plan}, {memory} MiB of memory and release {release}"
        );
        self.note("plan", text);
        Ok(())
    }

    /// Creates a node that is not a member yet. `lost` is the node that it will replace, if any.
    async fn add_node(
        &mut self,
        witness: bool,
        lost: Option<u64>,
        view: &Topology,
        deployment: Option<&Deployment>,
    ) -> anyhow::Result<()> {
        self.provider().add_node(&self.service.id, witness).await?;

        let what = if witness { "a witness" } else { "a node" };
        let is_healthy = |id: u64| {
            let mut nodes = deployment.iter().flat_map(|deployment| &deployment.nodes);
            let answers = view
                .nodes
                .get(&id)
                .is_some_and(|n| n.answers(Instant::now()));
            answers && nodes.all(|n| !n.lost && !n.damaged)
        };
        match lost {
            Some(old) if self.encryption.disks.mismatched.contains(&old) && is_healthy(old) => {
                let text = format!("adding {what} to replace node {old}, to change its encryption");
                self.note(ENCRYPTION, text);
            }
            Some(old) => {
                let why = replacement_reason(old, deployment, view);
                let text = format!("{why}; adding {what} as a replacement");
                self.note("replacement", text);
                self.last_replacement = Some(Instant::now());
            }
            None => self.note("plan", format!("added {what}")),
        }
        Ok(())
    }

    /// Restarts a node, so that it gets the current plan and release.
    async fn restart(&mut self, node: u64) -> anyhow::Result<()> {
        let id = &self.service.id;
        self.restarting = self.context.services.status_cache.restarting(id);
        if self.restarting.is_none() {
            // Another node is restarting. Try again in the next pass.
            return Ok(());
        }

        self.provider().restart_node(id, node).await?;
        let memory = self.service.memory_mib;
        let release = &self.service.release;
        let text =
            format!("node {node} restarted with {memory} MiB of memory and release {release}");
        self.note("plan", text);
        Ok(())
    }

    /// Whether `node` must stay, because the log that only it has cannot be archived now.
    async fn awaits_archive(&mut self, node: u64, view: &Topology) -> bool {
        let id = &self.service.id;
        if self
            .context
            .backups
            .archive_before_removal(id, node, view)
            .await
        {
            return false;
        }

        self.report_problem(format!(
            "node {node} will be removed once its log is archived; check the backup store if that \
             takes long"
        ));
        tokio::time::sleep(ARCHIVE_RETRY_DELAY).await;
        true
    }

    /// Removes a node from the Raft membership, and then deletes it.
    async fn remove_member(&self, node: u64, view: &Topology) -> anyhow::Result<()> {
        let mut leader = self.leader(view).await?;
        let removed = with_timeout(leader.remove(NodeRequest { id: node })).await;
        removed.map_err(request_failed)?;

        self.provider().remove_node(&self.service.id, node).await?;
        self.note("plan", format!("node {node} was removed from the cluster"));
        Ok(())
    }

    /// Replaces the member `old` with `new`, and deletes `old`. If `new` has not caught up yet, the
    /// next reconciliation pass tries again.
    async fn replace(
        &mut self,
        old: u64,
        new: u64,
        view: &Topology,
        deployment: Option<&Deployment>,
    ) -> anyhow::Result<()> {
        let node = self.add_request(new, deployment)?;
        let mut leader = self.leader(view).await?;
        let request = ReplaceRequest {
            old_id: old,
            node: Some(node),
            timeout_ms: u64::try_from(CATCH_UP_TIMEOUT.as_millis())?,
        };
        self.snapshot_progress = None;
        if let Err(why) = with_timeout(leader.replace(request)).await {
            let status = with_timeout(leader.status(Empty {})).await;
            self.snapshot_progress = status.ok().and_then(|s| snapshot_progress(&s, new));
            return match why.code() {
                tonic::Code::DeadlineExceeded => Ok(()),
                _ => Err(request_failed(why)),
            };
        }

        let text = format!("node {new} has caught up and replaced node {old}");
        let is_planned = self.encryption.disks.mismatched.contains(&old);
        self.note(
            if is_planned {
                ENCRYPTION
            } else {
                "replacement"
            },
            text,
        );
        self.provider().remove_node(&self.service.id, old).await
    }

    async fn delete_non_member(&self, node: u64) -> anyhow::Result<()> {
        self.provider().remove_node(&self.service.id, node).await?;
        let text = format!("deleted node {node}, which is not a cluster member");
        self.note("replacement", text);
        Ok(())
    }

    /// Builds the request that adds `node` to the Raft membership.
    fn add_request(
        &self,
        node: u64,
        deployment: Option<&Deployment>,
    ) -> anyhow::Result<AddRequest> {
        let deployed = deployment.and_then(|p| p.nodes.iter().find(|n| n.id == node));
        let deployed = deployed.context("the new node has not been created yet")?;
        let address = deployed.address.clone();
        Ok(AddRequest {
            id: node,
            peer_addr: address.peer,
            announced: deployed.announced.clone(),
            client_addr: address.client,
            witness: deployed.witness,
        })
    }

    /// Adds a node as a learner and tries to promote it to a voter. If the node has not caught up
    /// yet, the next reconciliation pass tries again.
    async fn join(
        &mut self,
        new: u64,
        view: &Topology,
        deployment: Option<&Deployment>,
    ) -> anyhow::Result<()> {
        let mut leader = self.leader(view).await?;
        let status = with_timeout(leader.status(Empty {}))
            .await
            .map_err(request_failed)?;
        self.snapshot_progress = snapshot_progress(&status, new);
        let status = status.into_inner();
        if status.members.iter().all(|m| m.id != new) {
            let request = self.add_request(new, deployment)?;
            with_timeout(leader.add_learner(request))
                .await
                .map_err(request_failed)?;
        }

        let promote = PromoteRequest {
            id: new,
            lag_max: 0,
        };
        let promoted = with_timeout(leader.promote(promote)).await;
        if promoted.is_ok() {
            self.note(
                "plan",
                format!("node {new} has caught up and is now a voter"),
            );
        }

        let refusal = |why: tonic::Status| Error::Conflict(why.message().into());
        self.debug_once(
            "cannot promote the new node yet",
            promoted.map(drop).map_err(refusal),
        );
        Ok(())
    }

    /// Connects to the primary's Admin service.
    async fn leader(&self, view: &Topology) -> anyhow::Result<grpc::Client> {
        let (id, _) = view.target().context("the service has no primary")?;
        let deployment = self.provider().place(&self.service.id)?;
        let deployment = deployment.context("the service is not deployed")?;
        let peer = view.nodes.get(&id).context("the primary is unknown")?;
        admin_client::connect(&deployment, &peer.address.peer, id).await
    }

    /// Records a failed restore, and delays the next automatic attempt. No event is raised if an
    /// automatic restore fails with the same error as before.
    fn fail_restore(&mut self, why: String) {
        if self.last_problem != why || !self.service.restore.is_empty() {
            self.context
                .events
                .note_failed_restore(&self.service.id, &why);
        }
        self.restore_backoff
            .record_failure(why.clone(), Instant::now());
        self.last_problem = why;
    }
}

fn request_failed(status: tonic::Status) -> anyhow::Error {
    anyhow::anyhow!("a request to the primary failed: {}", status.message())
}
