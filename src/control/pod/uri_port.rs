//! Chooses the port at which the service URI reaches the primary of shard 0.
//!
//! The other shards recognize the clients of that URI by [`GUEST_PORT`]. OVN-Kubernetes supports
//! only one target port for a Service, so shard 0 uses that port too.
//!
//! Invariant: a primary of release 0.5.0 or earlier does not listen there, and leaves the slice's
//! port as it finds it. The port is therefore used only while no such node could take over.
//!
//! [`GUEST_PORT`]: pontoon_kube::names::GUEST_PORT

use std::net::SocketAddr;

use futures_util::future::join_all;
use tokio::time::timeout;

use pontoon_kube::names::PROBE_PORT;
use pontoon_raft::group::Group;

use crate::{Shared, probes};

/// Which port a primary writes to a slice that may use the guests' port.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Choice {
    #[default]
    ClientPort,
    GuestPort,
    /// Either port would do, and the slice keeps the one that it has.
    Unchanged,
}

/// The choice of a new primary, which has not asked the other nodes yet.
pub(crate) fn initial(shared: &Shared) -> Choice {
    choose(is_listening(shared), &[None])
}

/// Asks the other data nodes, including the learners, whether they would choose a port themselves.
pub(crate) async fn current(shared: &Shared, group: &Group) -> Choice {
    if !is_listening(shared) {
        return Choice::ClientPort;
    }

    let ask = async |id: u64| {
        let addr = SocketAddr::new(shared.addresses.verified(id)?, PROBE_PORT);
        let answer = timeout(probes::TIMEOUT, probes::chooses_port(addr)).await;
        answer.ok()?.ok()
    };
    let members = group.members();
    let others = members.iter().filter(|m| m.id != group.id && m.has_data);
    choose(true, &join_all(others.map(|member| ask(member.id))).await)
}

/// Whether this is a node of shard 0 that listens at the guests' port.
fn is_listening(shared: &Shared) -> bool {
    !shared.pod.takes_guests() && shared.guest_server.get().is_some()
}

/// Chooses the port from the answers of the `others`. `None` stands for a node that did not answer,
/// and leaves the port unchanged so that it does not flap.
fn choose(is_listening: bool, others: &[Option<bool>]) -> Choice {
    if !is_listening || others.contains(&Some(false)) {
        Choice::ClientPort
    } else if others.contains(&None) {
        Choice::Unchanged
    } else {
        Choice::GuestPort
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_port_changes_only_once_every_node_is_upgraded() {
        assert_eq!(choose(true, &[Some(true), Some(false)]), Choice::ClientPort);
        assert_eq!(choose(true, &[None, Some(false)]), Choice::ClientPort);
        assert_eq!(choose(true, &[Some(true), None]), Choice::Unchanged);
        assert_eq!(choose(true, &[Some(true), Some(true)]), Choice::GuestPort);
        assert_eq!(choose(true, &[]), Choice::GuestPort);
        assert_eq!(choose(false, &[Some(true)]), Choice::ClientPort);
    }
}
