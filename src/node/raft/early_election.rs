//! Starts an election as soon as the followers' promises expire, if the leader is known to have
//! exited or stepped down.
//!
//! Raft normally waits for its vote lease and then for an election timeout, because an unresponsive
//! leader may only be slow. This module probes the leader. It skips both waits if connections are
//! refused or reset, or if the node replies that it is no longer the leader. If the probe times
//! out, they apply in full.
//!
//! Invariants: an election starts only after a majority has granted a pre-vote, so a wrong
//! conclusion of one node cannot depose a working leader. Reads do not depend on any conclusion
//! here, because `lease/promise.rs` allows no vote before the promise has expired.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use openraft::raft::{VoteRequest, VoteResponse};
use openraft::rt::WatchReceiver as _;
use tokio::time::{Instant, sleep, timeout};

use pontoon_proto::ExtentRequest;

use super::group::Group;
use super::peer_service::LEADING_KEY;
use super::peers::Lane;
use super::types::{Config, LogId, Membership, NodeId, Vote};

/// The minimum election timeout divided by this is a turn: the time that a candidate leaves to each
/// better one, and the pause between two probes.
const TURNS: u32 = 8;
/// The first pause between two rounds of pre-votes. It doubles up to a quarter of a turn. It is
/// short, because the other voters usually find the leader gone at almost the same time.
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(1);

/// A follower's view of the group.
struct Following {
    /// The leader's committed vote.
    leader: Vote,
    last_log_id: Option<LogId>,
    members: Membership,
}

/// The voters' replies in one round of pre-votes.
type Replies = BTreeMap<NodeId, VoteResponse<Config>>;

impl Group {
    /// Looks for a lost leader whenever this node's promise expires. A witness does so too, because
    /// it must find the leader gone before it can vote early.
    pub(super) async fn replace_lost_leaders(self: Arc<Self>) {
        self.gate.opened().await;
        loop {
            self.lease.promise.expired().await;
            self.replace_leader_if_gone().await;
            // Any further elections are left to Raft's own timer.
            self.lease.promise.renewed().await;
        }
    }

    /// Probes the leader and campaigns, until a leader makes contact, an election starts, or Raft's
    /// own timer is about to take over.
    async fn replace_leader_if_gone(&self) {
        let promise = &self.lease.promise;
        let deadline = Instant::now() + self.options.election_timeout_max;
        let mut retry_delay = FIRST_RETRY_DELAY;

        while Instant::now() < deadline
            && promise.remaining().await.is_zero()
            && let Some(following) = self.following().await
        {
            if !promise.is_lost(following.leader).await {
                if !self.is_gone(&following).await || !promise.record_lost(following.leader).await {
                    sleep(self.turn()).await;
                    continue;
                }
                let leader = following.leader.leader_id.voted_for;
                tracing::info!(leader, "the leader is gone; skipping the election timeout");
            }

            if following.candidates().any(|id| id == self.id) && !self.engine.loading() {
                self.campaign(&following).await;
            }
            sleep(retry_delay).await;
            retry_delay = (retry_delay * 2).min(self.turn() / 4);
        }
    }

    fn turn(&self) -> Duration {
        self.options.election_timeout_min / TURNS
    }

    /// Returns `None` if this node follows no leader.
    async fn following(&self) -> Option<Following> {
        // Raft logs an error if it is asked after a shutdown.
        if self.raft.metrics().borrow_watched().running_state.is_err() {
            return None;
        }

        let following = self.raft.with_raft_state(|state| Following {
            leader: *state.vote_ref(),
            last_log_id: state.log_ids.last().copied(),
            members: state.membership_state.effective().membership().clone(),
        });
        let following = following.await.ok()?;
        let leader = following.leader;
        (leader.committed && leader.leader_id.voted_for != self.id).then_some(following)
    }

    async fn is_gone(&self, following: &Following) -> bool {
        let leader = following.leader.leader_id.voted_for;
        let Some(node) = following.members.get_node(&leader) else {
            return false;
        };

        let mut client = self.peers.client(leader, &node.peer_addr, Lane::Heartbeat);
        let request = ExtentRequest { admits: false };
        let probe = async {
            match client.extent(request).await {
                // That may have been the reset of an old connection. This request opens a new one.
                Err(_) => client.extent(request).await,
                reply => reply,
            }
        };

        match timeout(self.options.election_timeout_min / 2, probe).await {
            // A leader that was only stalled has lost its lease (`leads` is false). It still says
            // that it is leading, or reports this follower's `matched` index.
            Ok(Ok(reply)) => {
                let is_leading = reply.metadata().contains_key(LEADING_KEY);
                !is_leading && !reply.get_ref().leads && reply.get_ref().matched == 0
            }
            Ok(Err(_)) => true,
            Err(_) => false,
        }
    }

    /// Starts an election if a majority would vote for this node, and no better candidate starts
    /// one first.
    async fn campaign(&self, following: &Following) {
        let started = Instant::now();
        let Some(replies) = self.collect_pre_votes(following).await else {
            return;
        };

        let rank = following.rank(self.id, &replies);
        if rank > 0 {
            // On a slow link, a better candidate needs its round trips too.
            sleep((self.turn() + started.elapsed() * 2) * rank).await;
        }
        let promise = &self.lease.promise;
        let _ = promise.campaign(&self.raft, following.leader).await;
    }

    /// Returns the replies so far as soon as a majority has granted a pre-vote, or else `None`.
    async fn collect_pre_votes(&self, following: &Following) -> Option<Replies> {
        let leader = following.leader.leader_id;
        let vote = Vote::new(leader.term + 1, self.id);
        let ask = |id| async move {
            let node = following.members.get_node(&id)?;
            let request = VoteRequest::new(vote, following.last_log_id);
            let timeout = self.options.election_timeout_min;
            let reply = self.factory.pre_vote(id, node, request, timeout).await;
            Some((id, reply.ok()?))
        };
        let voters = following.members.voter_ids();
        let others = voters.filter(|id| *id != self.id && *id != leader.voted_for);
        let mut requests: FuturesUnordered<_> = others.map(ask).collect();

        let mut replies = Replies::new();
        while !following.has_majority(self.id, &replies) {
            replies.extend(requests.next().await?);
        }
        Some(replies)
    }
}

impl Following {
    /// The voters that could replace the leader.
    fn candidates(&self) -> impl Iterator<Item = NodeId> {
        let has_data = |id: &NodeId| self.members.get_node(id).is_some_and(|node| node.data);
        let voters = self.members.voter_ids().filter(has_data);
        voters.filter(|id| *id != self.leader.leader_id.voted_for)
    }

    /// Whether `own_id` and the granted pre-votes are a majority of each set of voters.
    fn has_majority(&self, own_id: NodeId, replies: &Replies) -> bool {
        let grants =
            |id: &&NodeId| **id == own_id || replies.get(id).is_some_and(|r| r.vote_granted);
        let is_won =
            |voters: &BTreeSet<NodeId>| voters.iter().filter(grants).count() > voters.len() / 2;
        self.members.get_joint_config().iter().all(is_won)
    }

    /// The number of candidates with a longer log than `own_id`, or with the same log and a lower
    /// id. One that has not replied is assumed to have the same log.
    fn rank(&self, own_id: NodeId, replies: &Replies) -> u32 {
        let is_better = |id: &NodeId| {
            let last_log_id = replies.get(id).map_or(self.last_log_id, |r| r.last_log_id);
            last_log_id > self.last_log_id || (last_log_id == self.last_log_id && *id < own_id)
        };
        self.candidates().filter(is_better).count() as u32
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Member;

    const WITNESS: NodeId = 2;

    /// A follower of node 1 whose log ends at index 10.
    fn following(configs: &[&[NodeId]]) -> Following {
        let member = |id| Member {
            data: id != WITNESS,
            ..Member::default()
        };
        let nodes: BTreeMap<_, _> = (1..=5).map(|id| (id, member(id))).collect();
        let configs = configs.iter().map(|ids| ids.iter().copied().collect());
        Following {
            leader: Vote::new_committed(2, 1),
            last_log_id: Some(LogId::new_term_index(2, 10)),
            members: Membership::new(configs.collect(), nodes).unwrap(),
        }
    }

    /// The replies of voters with logs that end at these indexes.
    fn replies(voters: &[(NodeId, u64)]) -> Replies {
        let reply = |index| {
            let last_log_id = Some(LogId::new_term_index(2, index));
            VoteResponse::new(Vote::new_committed(2, 1), last_log_id, index <= 10)
        };
        voters
            .iter()
            .map(|(id, index)| (*id, reply(*index)))
            .collect()
    }

    #[test]
    fn a_candidate_needs_a_majority_of_each_set_of_voters() {
        let joint = following(&[&[1, 2, 3], &[1, 3, 4]]);
        assert!(!joint.has_majority(3, &replies(&[(2, 10), (5, 10)])));
        assert!(!joint.has_majority(3, &replies(&[(2, 10), (4, 11)])));
        assert!(joint.has_majority(3, &replies(&[(2, 10), (4, 9)])));
    }

    #[test]
    fn the_longest_log_campaigns_first_and_then_the_lowest_id() {
        let group = following(&[&[1, 2, 3, 4, 5]]);
        assert_eq!(group.rank(3, &replies(&[(WITNESS, 10), (4, 10)])), 0);
        assert_eq!(group.rank(4, &replies(&[(3, 10), (5, 10)])), 1);
        assert_eq!(group.rank(4, &replies(&[(3, 9), (5, 10)])), 0);
        assert_eq!(group.rank(4, &replies(&[(WITNESS, 10), (5, 11)])), 2);
    }
}
