//! Starts an election as soon as the leader's lease expires, if the leader is known to have exited
//! or stepped down.
//!
//! Raft normally waits for the lease to expire and then for an election timeout, because an
//! unresponsive leader may only be slow. This module probes the leader. It skips the election
//! timeout if the connection is refused or reset, or if the node replies that it is no longer the
//! leader. If the probe times out, the full election timeout applies.
//!
//! Invariant: this module starts only pre-vote rounds. A node rejects pre-votes until the lease
//! that it granted to the leader has expired, so a wrong conclusion here cannot depose a working
//! leader.

use std::sync::Arc;
use std::time::Duration;

use openraft::alias::InstantOf;
use openraft::rt::{Instant as _, WatchReceiver as _};
use tokio::time::{sleep, timeout};

use pontoon_proto::ExtentRequest;

use super::group::Group;
use super::peers::Lane;
use super::types::{Config, NodeId, Vote};

/// The number of time slots into which the minimum election timeout is divided. Candidates campaign
/// in one slot each, in the order of their ids, so that they do not split the vote.
const TURNS: u32 = 8;
/// The extra wait after the leader's lease has expired on this node, because it may expire slightly
/// later on the other voters.
const LEASE_MARGIN: Duration = Duration::from_millis(5);

/// The leader's Raft vote, and the time when this node last heard from the leader.
type Contact = (Vote, InstantOf<Config>);

impl Group {
    /// Starts an early election whenever the leader's lease expires and a probe shows that the
    /// leader has exited or stepped down. Runs on each data node once that node may vote.
    pub(super) async fn replace_lost_leaders(self: Arc<Self>) {
        let lease = self.options.election_timeout_max + LEASE_MARGIN;
        loop {
            let Some(contact) = self.last_contact().await else {
                sleep(lease).await;
                continue;
            };

            let left = lease.saturating_sub(contact.1.elapsed());
            if left.is_zero() {
                self.campaign_if_leader_is_gone(contact).await;
                // Try only once per loss of contact. Any further elections are left to Raft's own
                // timer.
                while self.last_contact().await == Some(contact) {
                    sleep(lease).await;
                }
            }
            sleep(left).await;
        }
    }

    /// The last contact with the leader, or `None` if this node follows no leader.
    async fn last_contact(&self) -> Option<Contact> {
        // Raft logs an error if it is asked after a shutdown.
        if self.raft.metrics().borrow_watched().running_state.is_err() {
            return None;
        }

        let state = self
            .raft
            .with_raft_state(|state| (*state.vote_ref(), state.vote_last_modified()));
        let (vote, at) = state.await.ok()?;
        (vote.committed && vote.leader_id.voted_for != self.id).then_some((vote, at?))
    }

    async fn campaign_if_leader_is_gone(&self, contact: Contact) {
        let leader = contact.0.leader_id.voted_for;
        let metrics = self.raft.server_metrics();
        let stored = metrics.borrow_watched().membership_config.clone();
        let members = stored.membership();
        let can_lead = |id: &NodeId| *id != leader && members.get_node(id).is_some_and(|n| n.data);
        let candidates: Vec<NodeId> = members.voter_ids().filter(can_lead).collect();

        match members.get_node(&leader) {
            Some(node) if self.is_gone(leader, &node.peer_addr).await => {}
            _ => return,
        }

        tracing::info!(leader, "the leader is gone; skipping the election timeout");
        for candidate in candidates.iter().cycle().take(TURNS as usize) {
            if self.last_contact().await != Some(contact) {
                return;
            }
            if *candidate == self.id && !self.engine.loading() {
                let _ = self.raft.trigger().elect(true).await;
            }
            sleep(self.options.election_timeout_min / TURNS).await;
        }
    }

    async fn is_gone(&self, leader: NodeId, addr: &str) -> bool {
        let mut client = self.peers.client(leader, addr, Lane::Heartbeat);
        let probe = client.extent(ExtentRequest { admits: false });
        match timeout(self.options.election_timeout_min / 2, probe).await {
            // A leader that was only stalled has lost its lease (`leads` is false), but still
            // reports this follower's `matched` index. It does not count as gone.
            Ok(Ok(reply)) => !reply.get_ref().leads && reply.get_ref().matched == 0,
            Ok(Err(_)) => true,
            Err(_) => false,
        }
    }
}
