//! Performs the planner's steps for a cluster without a console, while the encryption of some of
//! its nodes differs from the desired one.
//!
//! Invariants: every step can be repeated, and none restores or stops the cluster. If the service
//! has backups, a node is removed only after the log that no other node has is archived.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow};

use pontoon_admin_client::topology::statuses;
use pontoon_admin_client::{Address, Topology, Watcher, grpc};
use pontoon_backup::schedule::has_last_copy;
use pontoon_control::model::DesiredState;
use pontoon_control::planner::{self, Action, NodeStatus, ServiceSpec, ServiceStatus};
use pontoon_net::tls::peer::Credentials;
use pontoon_proto::{AddRequest, NodeRequest, PromoteRequest, ReplaceRequest, transfer_request};
use pontoon_supervisor::{Cluster, NodeSpec, Spec, StatusFile, credentials, encryption, shards};

use crate::backup::destination::Destination;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Without a majority, a change of the membership would block forever.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// How long one step waits for a new node to catch up. The next step waits again.
const CATCH_UP_TIMEOUT_MS: u64 = 1000;
/// The delay before a node that was lost is replaced, in case its successors are lost too.
const LOSS_DELAY: Duration = Duration::from_secs(5);

/// What is remembered between the steps.
#[derive(Default)]
pub(super) struct Replacer(Option<Session>);

struct Session {
    dir: PathBuf,
    cluster_id: String,
    credentials: Arc<Credentials>,
    watcher: Watcher,
    /// The node whose log has been archived before its removal.
    archived: Option<u64>,
}

impl Replacer {
    /// Takes the next step for shard `number` of the service in `root`, and describes it.
    pub(super) async fn step(
        &mut self,
        root: &Path,
        number: u16,
        spec: &Spec,
    ) -> anyhow::Result<String> {
        let session = match &mut self.0 {
            Some(session) if session.cluster_id == spec.cluster_id => session,
            other => other.insert(Session::open(shards::dir_of(root, number), spec)?),
        };
        let view = session.watcher.view().borrow().clone();
        let observed = observe(&StatusFile::read(&session.dir)?, spec, &view);

        let (data, witnesses) = spec.plan.shape();
        let wanted = ServiceSpec {
            wanted: DesiredState::On,
            data,
            witnesses,
            restore: false,
        };
        let disks = encryption::disk_status(&session.dir, spec);
        let action = planner::next_with_disks(&wanted, &observed, &disks);
        let Some(action) = action.filter(|_| observed.primary.is_some() && spec.formed) else {
            return Ok("waiting until all nodes are healthy".into());
        };

        if let Action::Leave(id) | Action::Replace { old: id, .. } = action
            && session.archived != Some(id)
            && has_last_copy(id, statuses(&view), 0)
            && let Some(destination) = Destination::of(root)?
        {
            destination.archive_shards(root, &[number]).await?;
            session.archived = Some(id);
            return Ok(format!("archiving the log of node {id}"));
        }

        let doing = planner::doing(&action);
        let performed = session.perform(&action, spec, &observed).await;
        performed.with_context(|| doing.clone()).map(|()| doing)
    }
}

impl Session {
    fn open(dir: PathBuf, spec: &Spec) -> anyhow::Result<Session> {
        let credentials = Credentials::open(&spec.cluster_id, credentials(&dir))?;
        let address = |node: &NodeSpec| Address {
            client: spec.client_addr(node),
            peer: spec.peer_addr(node),
        };
        let nodes = spec.nodes.iter().map(|node| (node.id, address(node)));

        Ok(Session {
            watcher: Watcher::start(credentials.clone(), nodes.collect(), false),
            cluster_id: spec.cluster_id.clone(),
            archived: None,
            credentials,
            dir,
        })
    }

    async fn perform(
        &self,
        action: &Action,
        spec: &Spec,
        observed: &ServiceStatus,
    ) -> anyhow::Result<()> {
        let cluster = Cluster::at(&self.dir);
        let primary = node_of(spec, observed.primary.unwrap_or(0))?;
        let addr = spec.peer_addr(primary);
        let mut primary =
            grpc::connect(&self.credentials, &addr, Some(primary.id), CONNECT_TIMEOUT).await?;

        match *action {
            Action::AddNode { witness, .. } => {
                if observed.nodes.iter().any(|node| node.lost) {
                    tokio::time::sleep(LOSS_DELAY).await;
                }
                cluster.add_node(witness).await?;
            }
            Action::Join(id) => {
                if !observed.nodes.iter().any(|n| n.id == id && n.member) {
                    // The node may still be starting, or the view may not show it yet.
                    request(primary.add_learner(add_request(spec, id)?)).await?;
                }
                request(primary.promote(PromoteRequest { id, lag_max: 0 })).await?;
            }
            Action::Replace { old, new } => {
                let replacement = ReplaceRequest {
                    old_id: old,
                    node: Some(add_request(spec, new)?),
                    timeout_ms: CATCH_UP_TIMEOUT_MS,
                };
                if request(primary.replace(replacement)).await? {
                    cluster.remove_node(old).await?;
                }
            }
            Action::HandOver(to) => {
                request(primary.transfer(transfer_request(to, false))).await?;
            }
            Action::Leave(id) => {
                // A later step deletes the node, once it is no longer a member.
                request(primary.remove(NodeRequest { id })).await?;
            }
            Action::RemoveNode(id) => cluster.remove_node(id).await?,
            // `observe` reports nothing that leads to another action.
            _ => {}
        }
        Ok(())
    }
}

/// Awaits a request to the primary. Returns false if the cluster is not ready for it yet.
async fn request<T>(reply: impl Future<Output = tonic::Result<T>>) -> anyhow::Result<bool> {
    use tonic::Code::{DeadlineExceeded, FailedPrecondition};

    let reply = tokio::time::timeout(REQUEST_TIMEOUT, reply).await;
    match reply.context("the primary did not respond")? {
        Ok(_) => Ok(true),
        Err(status) if matches!(status.code(), DeadlineExceeded | FailedPrecondition) => {
            tracing::debug!("the primary is not ready: {}", status.message());
            Ok(false)
        }
        Err(status) => Err(anyhow!("the primary refused: {}", status.message())),
    }
}

fn node_of(spec: &Spec, id: u64) -> anyhow::Result<&NodeSpec> {
    let node = spec.nodes.iter().find(|node| node.id == id);
    node.with_context(|| format!("node {id} is not in cluster.json"))
}

fn add_request(spec: &Spec, id: u64) -> anyhow::Result<AddRequest> {
    let node = node_of(spec, id)?;
    Ok(AddRequest {
        id,
        peer_addr: spec.peer_addr(node),
        client_addr: spec.client_addr(node),
        announced: spec.announced(node),
        witness: spec.is_witness(node),
    })
}

/// Builds the planner's view. It has a primary only if that lists the members.
fn observe(file: &StatusFile, spec: &Spec, view: &Topology) -> ServiceStatus {
    let now = Instant::now();
    let status_of = |id: u64| view.nodes.get(&id)?.status.as_ref();
    let primary = view.primary.and_then(|(id, _)| status_of(id));
    let primary = primary.filter(|status| !status.members.is_empty());

    let nodes = spec.nodes.iter().map(|node| {
        let id = node.id;
        let member = primary.and_then(|status| status.members.iter().find(|m| m.id == id));
        let witness = spec.is_witness(node);
        let position = status_of(id).map_or(0, |s| if witness { s.last_log } else { s.applied });
        NodeStatus {
            id,
            witness,
            member: member.is_some(),
            voter: member.is_some_and(|member| member.voter),
            answers: view.nodes.get(&id).is_some_and(|seen| seen.answers(now)),
            lost: file
                .nodes
                .iter()
                .any(|n| n.id == id && (n.lost || n.damaged)),
            lag: primary.map_or(0, |status| status.committed.saturating_sub(position)),
            ..NodeStatus::default()
        }
    });

    ServiceStatus {
        exists: true,
        supervised: true,
        planned: true,
        primary: primary.map(|status| status.id),
        nodes: nodes.collect(),
        ..ServiceStatus::default()
    }
}
