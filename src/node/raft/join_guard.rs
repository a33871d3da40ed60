//! Decides whether a node with an empty log may join the cluster. Node ids are never reused.
//!
//! An empty log belongs either to a new node or to one that lost its disk. The latter has forgotten
//! its votes and the writes that it acknowledged, and could elect a node that lacks those writes. A
//! node with an empty log therefore accepts no entries, grants no votes and starts no election (its
//! `VoteGate` is shut) until it knows one of the following:
//!
//! - The cluster is being bootstrapped and every member's disk is empty, so nothing can have been
//!   lost. The bootstrapping node checks all members, and admits them all before it requests the
//!   first vote.
//! - A leader does not count the node as a voter and has never replicated to it, so the node is
//!   new.
//!
//! The node cannot query members that its configuration does not list, but their messages can
//! reveal that it used to be a member. Only voters are asked for votes, and a heartbeat to a voter
//! or to a node that had entries carries the `REMEMBERED` gRPC metadata. A node that bootstraps a
//! single-node cluster therefore first listens for such messages.
//!
//! Invariant: a node saves a vote to disk when it is allowed to join. That vote is for term 0,
//! Raft's initial state, so it does not affect elections. Every voter has therefore written to its
//! disk, and a voter whose disk is empty must have lost its data.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use openraft::ServerState;
use openraft::rt::WatchReceiver as _;
use openraft::storage::RaftLogStorage as _;

use pontoon_proto::ExtentReply;

use super::codec;
use super::extent::{EXTENT_TIMEOUT, request_extent};
use super::group::Group;
use super::log_storage::LogStorage;
use super::types::{Member, NodeId, Vote};

/// The pause between two polls of the other members.
const PEER_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How many election timeouts a node listens for former peers before it bootstraps a single-node
/// cluster. Followers campaign after two, and a restarted leader or witness after three. The rest
/// is a margin for slow machines.
const LISTEN_ELECTION_TIMEOUTS: u32 = 6;
/// How many consecutive polls must show a failed bootstrap before the operator is warned. A node
/// that has just started briefly looks the same.
const FAILED_ROUNDS_TO_WARN: u32 = 100;

/// The error of a node whose log is empty although it has been a member.
#[derive(Debug, thiserror::Error)]
#[error(
    "node {own} has an empty log, but node {by} knows it as a member of this cluster. If the disk \
     is not mounted, mount it. If the disk was lost, so were writes that this node acknowledged, \
     and its id must not be reused: start a node with a new id and an empty directory, then run \
     pontoon admin replace --old {own} --id NEW --peer-addr HOST:PORT --client-addr HOST:PORT"
)]
pub struct LogLost {
    /// This node.
    pub own: NodeId,
    /// The node that knows this node as a member of the cluster.
    pub by: NodeId,
}

/// Whether an earlier bootstrap failed: all other members reply, some have voted, and none has
/// data.
fn is_failed_bootstrap(replies: &[Option<ExtentReply>]) -> bool {
    let holds_nothing = |r: &ExtentReply| r.blank || (r.durable == 0 && r.first == 0);
    let all = |r: &Option<ExtentReply>| r.as_ref().is_some_and(holds_nothing);
    replies.iter().all(all) && replies.iter().flatten().any(|r| !r.blank)
}

impl Group {
    /// Waits until this node may take part in the cluster, which is immediate unless it has neither
    /// log entries nor a saved vote. If `bootstraps` is set, bootstraps a cluster of `members`. A
    /// single node first listens for former peers, unless `is_new` says that it has none.
    ///
    /// # Errors
    /// Returns [`LogLost`] if the log is empty although the node has been a member: its disk was
    /// lost, and its id must not be reused. Also fails if the log cannot be written.
    pub async fn join(
        &self,
        members: BTreeMap<NodeId, Member>,
        bootstraps: bool,
        is_new: bool,
    ) -> anyhow::Result<()> {
        let others = members.iter().filter(|(id, _)| **id != self.id);
        let others: Vec<_> = others.map(|(id, m)| (*id, m.peer_addr.clone())).collect();
        let mut admits = false;
        let mut logged_silent = None;
        let mut failed_rounds = 0;

        while self.gate.awaits_admission() {
            let requests = others
                .iter()
                .map(|(id, addr)| request_extent(&self.peers, *id, addr, admits));
            let replies = join_all(requests).await;

            for ((id, _), reply) in others.iter().zip(&replies) {
                if reply.as_ref().is_some_and(|r| r.voter || r.matched > 0) {
                    return Err(self.log_lost(*id));
                }
            }
            if let Some(id) = self.gate.remembered_by() {
                return Err(self.log_lost(id));
            }
            if replies.iter().flatten().any(|r| r.leads) {
                return self.admit().await;
            }

            let all =
                |is: fn(&ExtentReply) -> bool| replies.iter().all(|r| r.as_ref().is_some_and(is));
            // The cluster may have gained members that the configuration does not list.
            let must_listen = !is_new
                && others.is_empty()
                && self.started.elapsed()
                    < self.options.election_timeout_max * LISTEN_ELECTION_TIMEOUTS;
            if bootstraps && !must_listen && all(|r| r.blank && r.admitted) {
                return self.bootstrap(members).await;
            }
            admits = bootstraps && all(|r| r.blank);

            let silent = others.iter().zip(&replies).filter(|(_, r)| r.is_none());
            let silent: Vec<NodeId> = silent.map(|((id, _), _)| *id).collect();
            if !admits && logged_silent.as_ref() != Some(&silent) {
                tracing::info!(
                    ?silent,
                    "log is empty; waiting for cluster bootstrap or for a primary to admit this \
                     node"
                );
                logged_silent = Some(silent);
            }

            failed_rounds = if bootstraps && is_failed_bootstrap(&replies) {
                failed_rounds + 1
            } else {
                0
            };
            if failed_rounds == FAILED_ROUNDS_TO_WARN {
                tracing::warn!(
                    "cannot bootstrap the cluster: other members have already voted, but none has \
                     a log entry. This happens if this node lost its disk during an earlier \
                     bootstrap. If `pontoon admin status` shows 0 as the last entry of every \
                     node, stop the other nodes, empty their data directories and start them again"
                );
            }

            tokio::select! {
                () = self.admitted.notified() => return self.admit().await,
                () = tokio::time::sleep(PEER_POLL_INTERVAL) => {}
            }
        }
        Ok(())
    }

    /// Builds the fatal error for a lost log: this node's log is empty, but node `by` knows it as
    /// an existing member.
    fn log_lost(&self, by: NodeId) -> anyhow::Error {
        LogLost { own: self.id, by }.into()
    }

    /// Admits this node to the cluster: saves Raft's initial vote and opens the `VoteGate`. Raft
    /// writes nothing while that gate is shut, so the log may be written directly.
    async fn admit(&self) -> anyhow::Result<()> {
        let mut storage = LogStorage::new(self.log.clone());
        storage.save_vote(&Vote::new(0, self.id)).await?;
        self.gate.admit();
        tracing::info!("admitted as a new node");
        Ok(())
    }

    /// Whether the log holds no entries, and no vote other than the initial vote of term 0.
    pub(super) fn is_blank(&self) -> bool {
        let vote = self.log.vote().map(|v| codec::decode_vote(&mut &v[..]));
        self.log.last().is_none() && vote.is_none_or(|v| v.is_ok_and(|v| v.leader_id.term == 0))
    }

    /// On the leader, tells learners that have never acknowledged an entry that they may join. A
    /// learner cannot always ask for that itself, because its configuration may not list the
    /// leader.
    pub(super) async fn admit_new_learners(self: Arc<Self>) {
        let mut server_metrics = self.role_metrics();
        loop {
            let learners: Vec<(NodeId, String)> = {
                let m = server_metrics.borrow_watched();
                let membership = m.membership_config.membership();
                let addr = |id| Some((id, membership.get_node(&id)?.peer_addr.clone()));
                match m.state {
                    ServerState::Leader => {
                        membership.non_write_voter_ids().filter_map(addr).collect()
                    }
                    _ => Vec::new(),
                }
            };

            let progress = self.raft.metrics().borrow_watched().replication.clone();
            let progress = progress.unwrap_or_default();
            let new_learners = learners
                .iter()
                .filter(|(id, _)| progress.get(id).is_none_or(Option::is_none));
            let admissions: Vec<_> = new_learners
                .map(|(id, addr)| request_extent(&self.peers, *id, addr, true))
                .collect();

            if admissions.is_empty() {
                if server_metrics.changed().await.is_err() {
                    return;
                }
                continue;
            }
            if self.lease.valid() {
                join_all(admissions).await;
            }
            tokio::time::sleep(EXTENT_TIMEOUT).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_bootstrap_differs_from_a_running_one_and_from_a_working_cluster() {
        let answer = |blank, durable| {
            Some(ExtentReply {
                blank,
                durable,
                ..ExtentReply::default()
            })
        };
        let new = answer(true, 0);
        let voted = answer(false, 0);
        let works = answer(false, 7);

        assert!(is_failed_bootstrap(&[voted, voted]));
        assert!(is_failed_bootstrap(&[voted, new]));
        assert!(
            !is_failed_bootstrap(&[new, new]),
            "bootstrap is in progress"
        );
        assert!(!is_failed_bootstrap(&[voted, works]));
        assert!(
            !is_failed_bootstrap(&[voted, None]),
            "a silent node may have data"
        );
        assert!(!is_failed_bootstrap(&[]));
    }
}
