//! Deployments and node statuses for the reconciler's unit tests.

use std::time::Instant;

use pontoon_admin_client::{Address, ObservedNode};
use pontoon_console_provisioning::provider::{DeployedNode, Deployment};
use pontoon_net::tls::files::Pair;
use pontoon_net::tls::peer::Files;
use pontoon_proto::StatusReply;

fn address() -> Address {
    Address {
        client: String::new(),
        peer: String::new(),
    }
}

/// Returns a deployment with a single running node, whose ID is 1.
pub(crate) fn deployment() -> Deployment {
    let pair = Pair {
        cert: "admin.pem".into(),
        key: "admin.key".into(),
    };
    Deployment {
        cluster: "c".into(),
        name: String::new(),
        operator: Files {
            ca: "ca.pem".into(),
            pair,
        },
        supervised: true,
        plan: "premium".into(),
        memory_mib: 64,
        program: String::new(),
        nodes: vec![DeployedNode {
            id: 1,
            address: address(),
            announced: String::new(),
            running: true,
            lost: false,
            damaged: false,
            witness: false,
            memory_mib: 64,
            program: String::new(),
            host: String::new(),
            away_since_ms: None,
        }],
        hosts: Vec::new(),
        connection: None,
    }
}

/// Returns a responsive node with the given uptime and Raft term.
pub(crate) fn observed(uptime_s: u64, term: u64) -> ObservedNode {
    let mut peer = ObservedNode::new(address());
    let status = StatusReply {
        uptime_s,
        term,
        ..StatusReply::default()
    };
    (peer.connected, peer.heard, peer.status) = (true, Some(Instant::now()), Some(status));
    peer
}
