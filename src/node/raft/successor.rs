//! Prefers, for a switchover, a standby that can search at once.
//!
//! A standby builds its indexes after every restart, and searches wait or fail until it is done.
//!
//! Invariant: the choice takes at most `ASK_TIMEOUT`, and a silent standby changes nothing.

use std::time::Duration;

use futures_util::future::join_all;
use openraft::rt::WatchReceiver as _;
use tokio::time::timeout;

use pontoon_engine::indexes;
use pontoon_proto::IndexProgressRequest;
use pontoon_proto::standby_progress_client::StandbyProgressClient;

use super::group::Group;
use super::peers::Lane;
use super::types::NodeId;

const ASK_TIMEOUT: Duration = Duration::from_millis(250);

/// What a standby reports as its unfinished indexes while it loads its data.
pub(crate) const LOADING: u64 = u64::MAX;

/// Asks a standby. One of an earlier release gives no answer.
pub(crate) async fn unfinished_indexes(
    group: &Group,
    id: NodeId,
    address: &str,
) -> Option<(NodeId, u64)> {
    let mut client = StandbyProgressClient::new(group.peers.channel(id, address, Lane::Heartbeat));
    let reply = timeout(ASK_TIMEOUT, client.indexes(IndexProgressRequest {}))
        .await
        .ok()?
        .ok()?;
    Some((id, reply.into_inner().unfinished))
}

impl Group {
    /// Returns `suggested`, unless another `eligible` standby has fewer unfinished indexes.
    pub async fn prefer_ready_successor(
        &self,
        suggested: NodeId,
        eligible: impl Fn(NodeId) -> bool,
    ) -> NodeId {
        let state = self.engine.lock_with_timeout().await;
        if state.is_none_or(|state| indexes::status(&state).indexes == 0) {
            return suggested;
        }

        let stored = self
            .raft
            .server_metrics()
            .borrow_watched()
            .membership_config
            .clone();
        let members = stored.membership();
        let is_candidate = |id: &NodeId| {
            *id != self.id && self.reachable(*id) && (*id == suggested || eligible(*id))
        };
        let requests = members.voter_ids().filter(is_candidate).filter_map(|id| {
            let node = members.get_node(&id).filter(|node| node.data)?;
            Some(unfinished_indexes(self, id, &node.peer_addr))
        });

        let answers: Vec<_> = join_all(requests).await.into_iter().flatten().collect();
        let Some(&(_, least)) = answers.iter().find(|(id, _)| *id == suggested) else {
            return suggested;
        };
        let better = answers.iter().filter(|(_, count)| *count < least);
        better
            .min_by_key(|(_, count)| *count)
            .map_or(suggested, |(id, _)| *id)
    }
}
