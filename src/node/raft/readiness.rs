//! A node's view of its role and of the members, for readiness probes and for routing clients.
//!
//! Invariant: nothing here takes the engine's lock, so a long script does not delay it.

use std::time::Duration;

use futures_util::future::join_all;
use openraft::ServerState;
use openraft::rt::WatchReceiver as _;

use pontoon_proto::ExtentRequest;

use super::group::Group;
use super::peers::Lane;
use super::types::NodeId;

/// How long [`Group::connect_to_members`] waits for a member.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// A member of the newest membership in this node's log.
#[derive(Debug, Clone)]
pub struct MemberState {
    pub id: NodeId,
    pub peer_addr: String,
    pub is_voter: bool,
    /// False for a witness.
    pub has_data: bool,
}

impl Group {
    /// The members, including this node.
    pub fn members(&self) -> Vec<MemberState> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let members = membership.nodes().map(|(id, node)| MemberState {
            id: *id,
            peer_addr: node.peer_addr.clone(),
            is_voter: membership.voter_ids().any(|voter| voter == *id),
            has_data: node.data,
        });
        members.collect()
    }

    /// The current term, if this node is the primary and a majority has answered it recently.
    pub fn serving_term(&self) -> Option<u64> {
        let term = {
            let metrics = self.raft.server_metrics();
            let metrics = metrics.borrow_watched();
            (metrics.state == ServerState::Leader).then_some(metrics.vote.leader_id.term)?
        };
        // Also accept a recent acknowledgement from a majority, because a failed switchover revokes
        // the lease for the rest of the term.
        let has_majority = self.lease.valid() || !self.lacks_quorum();
        (self.engine.leading() && has_majority).then_some(term)
    }

    /// Opens the connections that carry votes, so that an election does not have to. Followers
    /// otherwise never connect to each other.
    pub async fn connect_to_members(&self) {
        let others = self.members().into_iter().filter(|m| m.id != self.id);
        join_all(others.map(|member| async move {
            let mut client = self.peers.client(member.id, &member.peer_addr, Lane::Log);
            let request = client.extent(ExtentRequest { admits: false });
            let _ = tokio::time::timeout(CONNECT_TIMEOUT, request).await;
        }))
        .await;
    }
}
