//! Carries out the planner's actions through the provider and the primary's Admin service.
//!
//! Invariant: an interrupted action can safely be repeated by the next pass.

use std::time::{Duration, Instant};

use anyhow::Context;

use pontoon_admin_client::{Topology, grpc};
use pontoon_console_backups::GRACE_MS;
use pontoon_console_base::provider::Deployment;
use pontoon_console_base::{Error, now_ms};
use pontoon_console_state::admin_client::{self, with_timeout};
use pontoon_control::planner::Action;
use pontoon_proto::{AddRequest, Empty, NodeRequest, PromoteRequest, ReplaceRequest};

use super::Reconciler;
use super::observe::observe;
use super::reasons::replacement_reason;

/// How long one reconciliation pass waits for a replacement node to catch up. It is short so that
/// other work is not blocked; the next pass continues the wait.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// The delay before retrying to stop nodes on an unreachable host.
const STOP_RETRY_DELAY: Duration = Duration::from_secs(30);

impl Reconciler {
    pub(super) async fn execute(
        &mut self,
        action: Action,
        view: &Topology,
        deployment: Option<&Deployment>,
    ) -> anyhow::Result<()> {
        let context = self.context.clone();
        let id = self.service.id.clone();
        let provider = &context.services.provider;

        match action {
            Action::Start => {
                self.loading_responder = None;
                provider
                    .start(&self.service, &self.node_template(deployment))
                    .await?;
                self.note("start", "service started".into());
            }
            Action::Stop => {
                // Cancel any import explicitly. An idle import would not notice that the service
                // has stopped, and a user could no longer cancel it once the service is deleted.
                let _ = context.admin.imports.stop(&id);
                context.admin.rules.refresh(&id).await;
                context.backups.archive_before_stop(&self.service).await;
                provider.stop(&id).await?;
                self.watch = None;
                self.primary = None;

                if provider
                    .place(&id)?
                    .is_some_and(|p| p.nodes.iter().any(|n| n.running))
                {
                    let why = "a Docker host is unreachable, so nodes of this service may \
                               still be running there; they are stopped when the host is back, \
                               or left to you if you remove it from the Docker hosts file";
                    self.report_problem(why.into());
                    self.wait(STOP_RETRY_DELAY).await;
                    return Ok(());
                }
                self.note("stop", "service stopped".into());
            }
            Action::Delete => {
                self.loading_responder = None;
                provider.delete(&id).await?;
                let kept = match context.store.timelines(&id)?.first() {
                    None => String::new(),
                    Some((timeline, _)) => {
                        format!("; its backups are kept for seven days under the name {timeline}")
                    }
                };
                let name = &self.service.name;
                self.note("delete", format!("deleted {name} and its data{kept}"));
                context.store.forget(&id, now_ms() + GRACE_MS)?;
            }
            Action::HandOver(to) => {
                let mut leader = self.leader(view).await?;
                let result = context
                    .services
                    .status_cache
                    .switch_over(&id, &mut leader, to)
                    .await;
                result.map_err(request_failed)?;
                let why = "requested a switchover so that the current primary can be restarted \
                           or removed";
                self.note("hand-over", why.into());
            }
            Action::Restore => {
                context.admin.rules.refresh(&id).await;
                provider.stop(&id).await?;
                context.services.durabilities.set(&id, None);
                self.watch = None;
                self.primary = None;
                self.password_checked_on = None;

                // Publish the stopped state now, because the restore blocks this loop.
                let stopped = provider.place(&id)?;
                let empty_view = Topology::default();
                let status = observe(
                    &self.service,
                    &self.program(stopped.as_ref()),
                    stopped.as_ref(),
                    &empty_view,
                );
                self.publish_status(
                    stopped.as_ref(),
                    &empty_view,
                    &status,
                    Some(&Action::Restore),
                );

                match provider.stand_in(&id).await {
                    Ok(loading_responder) => self.loading_responder = Some(loading_responder),
                    Err(error) => {
                        tracing::warn!(%error, id, "cannot reply LOADING during the restore");
                    }
                }

                let restored = context.backups.restore_now(&self.service).await;
                // Clear the request even after a failure, so that the service restarts with its old
                // data.
                context.store.end_restore(&id, &self.service.restore)?;
                if let Err(error) = &restored {
                    self.fail_restore(format!("{error:#}"));
                }
                self.note("restore", restored?);
            }
            Action::SetPlan => {
                provider
                    .set_plan(&self.service, &self.node_template(deployment))
                    .await?;
                let plan = &self.service.plan;
                let memory = self.service.memory_mib;
                let release = &self.service.release;
                let text = format!(
                    "nodes now start with plan {plan}, {memory} MiB of memory and release \
                         {release}"
                );
                self.note("plan", text);
            }
            Action::AddNode { witness, lost } => {
                provider.add_node(&id, witness).await?;
                let what = if witness { "a witness" } else { "a node" };
                match lost {
                    Some(old) => {
                        let why = replacement_reason(old, deployment, view);
                        self.note(
                            "replacement",
                            format!("{why}; adding {what} as a replacement"),
                        );
                    }
                    None => self.note("plan", format!("added {what}")),
                }
                self.last_replacement = lost.map(|_| Instant::now()).or(self.last_replacement);
            }
            Action::Join(new) => self.join(new, view, deployment).await?,
            Action::Restart(node) => {
                self.restarting = context.services.status_cache.restarting(&id);
                if self.restarting.is_none() {
                    // Another node is restarting. Try again in the next pass.
                    return Ok(());
                }

                provider.restart_node(&id, node).await?;
                let memory = self.service.memory_mib;
                let release = &self.service.release;
                self.note(
                    "plan",
                    format!(
                        "node {node} restarted with {memory} MiB of memory and release {release}"
                    ),
                );
            }
            Action::Revive(node) => self.restart_hung_node(node).await?,
            Action::Leave(node) => {
                let mut leader = self.leader(view).await?;
                with_timeout(leader.remove(NodeRequest { id: node }))
                    .await
                    .map_err(request_failed)?;
                provider.remove_node(&id, node).await?;
                self.note("plan", format!("node {node} was removed from the cluster"));
            }
            Action::Replace { old, new } => {
                let node = self.add_request(new, deployment)?;
                let mut leader = self.leader(view).await?;
                let request = ReplaceRequest {
                    old_id: old,
                    node: Some(node),
                    timeout_ms: u64::try_from(CATCH_UP_TIMEOUT.as_millis())?,
                };
                if let Err(why) = with_timeout(leader.replace(request)).await {
                    return match why.code() {
                        tonic::Code::DeadlineExceeded => Ok(()),
                        _ => Err(request_failed(why)),
                    };
                }

                self.note(
                    "replacement",
                    format!("node {new} has caught up and replaced node {old}"),
                );
                provider.remove_node(&id, old).await?;
            }
            Action::RemoveNode(node) => {
                provider.remove_node(&id, node).await?;
                self.note(
                    "replacement",
                    format!("deleted node {node}, which is not a cluster member"),
                );
            }
            Action::Alarm(why) => self.report_problem(why),
        }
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
        let deployment = self.context.services.provider.place(&self.service.id)?;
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
