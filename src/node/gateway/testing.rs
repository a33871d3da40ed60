//! Topologies for the tests of this crate.

use std::time::Instant;

use pontoon_admin_client::topology::{Address, ObservedNode, Topology};
use pontoon_proto::{Member, StatusReply};

fn status(role: &str, term: u64) -> StatusReply {
    StatusReply {
        role: role.into(),
        serving: role == "primary",
        term,
        ..StatusReply::default()
    }
}

pub(crate) fn node(client: &str, role: &str, term: u64) -> ObservedNode {
    ObservedNode {
        connected: true,
        heard: Some(Instant::now()),
        status: Some(status(role, term)),
        ..ObservedNode::new(Address {
            client: client.into(),
            peer: String::new(),
        })
    }
}

pub(crate) fn topology(nodes: impl IntoIterator<Item = (u64, ObservedNode)>) -> Topology {
    let mut topology = Topology {
        nodes: nodes.into_iter().collect(),
        primary: None,
    };
    topology.settle(Instant::now());
    topology
}

/// Builds a topology in which node 1 is the primary and the others are caught-up standbys.
pub(crate) fn replicating<const N: usize>(addrs: [&str; N]) -> Topology {
    const INDEX: u64 = 50_000;
    let member = |id| Member {
        id,
        matched: INDEX,
        reachable: true,
        ..Member::default()
    };
    topology((1..).zip(addrs).map(|(id, addr)| {
        let role = if id == 1 { "primary" } else { "standby" };
        let mut node = node(addr, role, 1);
        node.status = Some(StatusReply {
            state: "running".into(),
            leader: 1,
            committed: INDEX,
            applied: INDEX,
            members: (1..=N as u64).map(member).collect(),
            ..status(role, 1)
        });
        (id, node)
    }))
}
