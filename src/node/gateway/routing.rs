//! Chooses the node to which a client is routed: the primary for the service endpoint, and
//! preferably a standby for the replica endpoint.
//!
//! Invariants: the replica endpoint never routes to a witness, a learner, or a standby that is
//! loading, lagging or cut off from the primary. This module uses no clock and no network.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use pontoon_admin_client::grpc::LAG_MAX;
use pontoon_admin_client::{ObservedNode, Topology};

/// How long a node may be cut off from the primary before the replica endpoint's connections to it
/// are closed. It is longer than an election plus the status reports that follow it.
const CUT_OFF_TIMEOUT: Duration = Duration::from_secs(5);

/// Where a client has connected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Endpoint {
    Primary,
    Replica,
    /// The service endpoint of shard 0, whose gateway has passed the client to this one.
    Guest,
}

/// Returns the IDs and client addresses of the nodes to try, in order. `turn` is a round-robin
/// counter that selects the first standby for the replica endpoint.
pub(crate) fn targets(
    topology: &Topology,
    endpoint: Endpoint,
    turn: usize,
    now: Instant,
) -> Vec<(u64, String)> {
    let mut found = Vec::new();
    if endpoint == Endpoint::Replica {
        let standbys = topology.nodes.iter();
        let standbys = standbys.filter(|(id, node)| serves_reads(topology, **id, node, now));
        found.extend(standbys.map(|(id, node)| (*id, node.address.client.clone())));
        let first = turn % found.len().max(1);
        found.rotate_left(first);
    }

    found.extend(topology.target().map(|(id, addr)| (id, addr.to_string())));
    found
}

/// Whether the replica endpoint may route to a node: it must be a running standby, in contact with
/// the primary if there is one, and at most `LAG_MAX` log entries behind.
fn serves_reads(topology: &Topology, id: u64, node: &ObservedNode, now: Instant) -> bool {
    let Some(node_status) = node.status.as_ref() else {
        return false;
    };

    // The nodes' status reports arrive up to a second apart, so a lag is only computed from log
    // indexes that come from the same report.
    let unapplied = node_status.committed.saturating_sub(node_status.applied);
    node.role(now) == "standby"
        && matches!(node_status.state.as_str(), "running" | "disk low")
        && unreplicated(topology, id).is_some_and(|entries| entries.max(unapplied) <= LAG_MAX)
}

/// Returns the number of committed entries that the primary has yet to replicate to node `id`, or
/// `None` if the two are not in contact. Returns 0 if there is no primary; each standby still
/// enforces its own staleness limit.
fn unreplicated(topology: &Topology, id: u64) -> Option<u64> {
    let Some((primary, _)) = topology.primary.filter(|(primary, _)| *primary != id) else {
        return Some(0);
    };

    let status = |id: u64| topology.nodes.get(&id)?.status.as_ref();
    let node_status = status(id)?;
    let primary_status = status(primary)?;
    let member = primary_status
        .members
        .iter()
        .find(|member| member.id == id)?;
    (member.reachable && node_status.leader == primary)
        .then_some(primary_status.committed.saturating_sub(member.matched))
}

/// Tracks the nodes that have connections from the replica endpoint but are cut off from the
/// primary, each with the time at which that was first seen. Such a node refuses reads, and a
/// client's connection pool would keep using it unless the connections are closed.
#[derive(Default)]
pub(crate) struct CutOff(BTreeMap<u64, Instant>);

impl CutOff {
    /// Returns the nodes in `connected` that have been cut off for at least [`CUT_OFF_TIMEOUT`].
    pub(crate) fn update(
        &mut self,
        topology: &Topology,
        connected: impl Iterator<Item = u64>,
        now: Instant,
    ) -> Vec<u64> {
        let cut_off = connected.filter(|id| unreplicated(topology, *id).is_none());
        let since = |id| (id, self.0.get(&id).copied().unwrap_or(now));
        self.0 = cut_off.map(since).collect();

        let overdue = self.0.iter();
        let overdue = overdue.filter(|(_, at)| now.duration_since(**at) >= CUT_OFF_TIMEOUT);
        overdue.map(|(id, _)| *id).collect()
    }
}

#[cfg(test)]
mod tests {
    use pontoon_proto::StatusReply;

    use super::*;
    use crate::testing::replicating;

    fn cluster() -> Topology {
        replicating(["a", "b", "c"])
    }

    fn status(topology: &mut Topology, id: u64) -> &mut StatusReply {
        topology
            .nodes
            .get_mut(&id)
            .unwrap()
            .status
            .as_mut()
            .unwrap()
    }

    fn order(topology: &Topology, endpoint: Endpoint, turn: usize) -> Vec<u64> {
        let found = targets(topology, endpoint, turn, Instant::now());
        found.into_iter().map(|(id, _)| id).collect()
    }

    #[test]
    fn standbys_take_turns_and_the_primary_comes_last() {
        let mut topology = cluster();
        assert_eq!(order(&topology, Endpoint::Replica, 0), [2, 3, 1]);
        assert_eq!(order(&topology, Endpoint::Replica, 1), [3, 2, 1]);
        assert_eq!(order(&topology, Endpoint::Primary, 1), [1]);

        topology.nodes.get_mut(&1).unwrap().connected = false;
        topology.settle(Instant::now());
        assert_eq!(order(&topology, Endpoint::Replica, 0), [2, 3]);
        assert!(order(&topology, Endpoint::Primary, 0).is_empty());
    }

    #[test]
    fn only_a_healthy_standby_that_is_caught_up_gets_connections() {
        let faults: [fn(&mut Topology); 9] = [
            |topology| topology.nodes.get_mut(&2).unwrap().connected = false,
            |topology| status(topology, 2).role = "witness".into(),
            |topology| status(topology, 2).role = "learner".into(),
            |topology| status(topology, 2).state = "loading".into(),
            |topology| status(topology, 2).leader = 0,
            |topology| status(topology, 2).applied -= LAG_MAX + 1,
            |topology| status(topology, 1).members[1].matched -= LAG_MAX + 1,
            |topology| status(topology, 1).members[1].reachable = false,
            |topology| status(topology, 1).members.retain(|member| member.id != 2),
        ];

        for (number, fault) in faults.iter().enumerate() {
            let mut topology = cluster();
            fault(&mut topology);
            assert_eq!(
                order(&topology, Endpoint::Replica, 0),
                [3, 1],
                "fault {number}"
            );
        }
    }

    #[test]
    fn an_outdated_standby_report_does_not_count_as_lag() {
        let mut topology = cluster();
        let standby = status(&mut topology, 2);
        (standby.committed, standby.applied) = (1, 1);
        assert_eq!(order(&topology, Endpoint::Replica, 0), [2, 3, 1]);
    }

    #[test]
    fn a_node_is_reported_once_it_stays_cut_off() {
        let mut topology = cluster();
        let mut cut_off = CutOff::default();
        let start = Instant::now();
        let mut after =
            |topology: &Topology, n| cut_off.update(topology, 1..=3, start + CUT_OFF_TIMEOUT * n);
        status(&mut topology, 1).members[1].reachable = false;
        status(&mut topology, 1).members[2].matched = 0;

        assert!(after(&topology, 0).is_empty());
        assert!(after(&cluster(), 1).is_empty());
        assert!(
            after(&topology, 2).is_empty(),
            "it was in contact in between"
        );
        assert_eq!(after(&topology, 3), [2], "lag alone closes nothing");
    }
}
