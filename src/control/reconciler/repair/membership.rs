//! Reads a cluster's membership from the reports of its nodes, and changes it through its primary.

use std::time::Duration;

use anyhow::anyhow;
use tonic::{Code, Status};

use pontoon_admin_client::grpc::{Client, snapshot_progress};
use pontoon_control::planner::NodeStatus;
use pontoon_proto::{
    AddRequest, Empty, NodeRequest, PromoteRequest, ReplaceRequest, StatusReply, transfer_request,
};

/// Without a majority, a change of the membership would block forever.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// How long one request waits for a replacement to catch up. It is short so that other work is not
/// blocked, and the next step waits again.
const CATCH_UP_TIMEOUT_MS: u64 = 1000;

/// The newest list of members that any node has reported.
pub struct Membership<'a> {
    authority: Option<&'a StatusReply>,
    /// The primary's commit index; 0 without a primary.
    committed: u64,
}

impl<'a> Membership<'a> {
    /// Takes the list from the `primary`. Without one, the longest log has the newest list.
    pub fn new(
        primary: Option<&'a StatusReply>,
        replies: impl Iterator<Item = &'a StatusReply>,
    ) -> Membership<'a> {
        Membership {
            authority: primary.or_else(|| replies.max_by_key(|reply| reply.last_log)),
            committed: primary.map_or(0, |primary| primary.committed),
        }
    }

    pub fn is_known(&self) -> bool {
        self.authority
            .is_some_and(|reply| !reply.members.is_empty())
    }

    /// Whether the node that has reported the list can reach node `id`.
    pub fn reaches(&self, id: u64) -> bool {
        let mut members = self.authority.iter().flat_map(|reply| &reply.members);
        members.any(|member| member.id == id && member.reachable)
    }

    /// Describes a node for the planner, as far as the list and the node's own `reply` show. The
    /// controller adds what it knows about the node's process, disk and host.
    pub fn describe(&self, id: u64, witness: bool, reply: Option<&StatusReply>) -> NodeStatus {
        let mut members = self.authority.iter().flat_map(|reply| &reply.members);
        let member = members.find(|member| member.id == id);

        // A witness applies nothing.
        let position = |reply: &StatusReply| {
            if witness {
                reply.last_log
            } else {
                reply.applied
            }
        };
        NodeStatus {
            id,
            witness,
            member: member.is_some(),
            voter: member.is_some_and(|member| member.voter),
            lag: reply.map_or(0, |reply| self.committed.saturating_sub(position(reply))),
            last: reply.map(|reply| reply.last_log),
            ..NodeStatus::default()
        }
    }
}

/// A request to the primary. Each can be repeated.
#[derive(Debug, Clone)]
pub enum Request {
    /// Add the node as a learner, and promote it to a voter if it has caught up.
    Join(AddRequest),
    /// Add the `new` node as a learner, and swap it with the `old` one if it has caught up.
    Replace {
        old: u64,
        new: AddRequest,
    },
    Remove(u64),
    /// Transfer the leadership to this standby, or to another if this one cannot take it.
    SwitchOver(u64),
}

/// The primary's answer to a [`Request`] that it has not refused.
#[derive(Debug, PartialEq, Eq)]
pub enum Reply {
    Done,
    /// The new node has not caught up yet, so the request must be repeated.
    CatchingUp {
        snapshot_progress: Option<String>,
    },
}

impl Request {
    /// Sends the request, and waits for its result for a limited time.
    pub async fn send(self, primary: &mut Client) -> anyhow::Result<Reply> {
        let sent = tokio::time::timeout(REQUEST_TIMEOUT, self.call(primary)).await;
        let reply = sent.unwrap_or_else(|_| Err(Status::unavailable("no reply in time")));
        reply.map_err(|status| anyhow!("a request to the primary failed: {}", status.message()))
    }

    async fn call(self, primary: &mut Client) -> Result<Reply, Status> {
        match self {
            Request::Join(node) => join(primary, node).await,
            Request::Replace { old, new } => replace(primary, old, new).await,
            Request::Remove(id) => primary
                .remove(NodeRequest { id })
                .await
                .map(|_| Reply::Done),
            Request::SwitchOver(id) => {
                let request = transfer_request(id, false);
                primary.transfer(request).await.map(|_| Reply::Done)
            }
        }
    }
}

async fn join(primary: &mut Client, node: AddRequest) -> Result<Reply, Status> {
    let id = node.id;

    // The controller's own list of members may be a moment old.
    let status = primary.status(Empty {}).await?;
    if status
        .get_ref()
        .members
        .iter()
        .all(|member| member.id != id)
    {
        primary.add_learner(node).await?;
    }

    let Err(refusal) = primary.promote(PromoteRequest { id, lag_max: 0 }).await else {
        return Ok(Reply::Done);
    };
    tracing::debug!("cannot promote node {id} yet: {}", refusal.message());
    Ok(Reply::CatchingUp {
        snapshot_progress: snapshot_progress(&status, id),
    })
}

async fn replace(primary: &mut Client, old_id: u64, node: AddRequest) -> Result<Reply, Status> {
    let id = node.id;
    let request = ReplaceRequest {
        old_id,
        node: Some(node),
        timeout_ms: CATCH_UP_TIMEOUT_MS,
    };

    match primary.replace(request).await {
        Err(status) if status.code() == Code::DeadlineExceeded => {
            let status = primary.status(Empty {}).await.ok();
            let snapshot_progress = status.and_then(|status| snapshot_progress(&status, id));
            Ok(Reply::CatchingUp { snapshot_progress })
        }
        replaced => replaced.map(|_| Reply::Done),
    }
}
