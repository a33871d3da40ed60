//! Describes why a node was succeeded as primary or replaced, for failover and replacement events.
//!
//! A reason reports what was observed at that moment. No decision depends on it.

use std::time::Instant;

use pontoon_admin_client::Topology;

use crate::provider::Deployment;

/// A process that began so lately had ended when another node took over, seconds.
const RECENT_RESTART_S: u64 = 10;
/// The reason for a primary that is still running.
pub const STEPPED_DOWN: &str = "is healthy and stepped down";

/// Why another node serves as primary in the place of that one.
pub fn why_succeeded(old: u64, place: Option<&Deployment>, view: &Topology) -> &'static str {
    let node = place.and_then(|p| p.nodes.iter().find(|n| n.id == old));
    let seen = view.nodes.get(&old).filter(|o| o.answers(Instant::now()));
    let runs_for = seen.and_then(|o| o.status.as_ref()).map(|s| s.uptime_s);
    match (node, runs_for) {
        (None, _) => "was removed",
        (Some(n), _) if n.lost || n.damaged => "has a lost or corrupt disk",
        (Some(n), None) if n.away_since_ms.is_some() => "is on an unreachable host",
        (_, None) => "is unreachable",
        (_, Some(s)) if s < RECENT_RESTART_S => "restarted",
        (_, Some(_)) => STEPPED_DOWN,
    }
}

/// Why another node takes the place of that one.
pub fn why_replaced(old: u64, place: Option<&Deployment>, view: &Topology) -> String {
    let node = place.and_then(|p| p.nodes.iter().find(|n| n.id == old));
    let seen = view.nodes.get(&old);
    match node {
        Some(n) if !n.lost && !n.damaged && n.away_since_ms.is_some() => {
            format!("the host {} of node {old} is unreachable", n.host)
        }
        Some(n) if !n.lost && !n.damaged && seen.is_none_or(|o| !o.answers(Instant::now())) => {
            format!(
                "node {old} is unreachable, and the witness has no space left to keep the log for \
                 it"
            )
        }
        Some(n) if !n.lost && !n.damaged => {
            format!(
                "node {old} shares the host {} while another host is free",
                n.host
            )
        }
        _ => format!("the disk of node {old} is lost or corrupt"),
    }
}

#[cfg(test)]
pub(super) mod tests {
    use pontoon_admin_client::{Address, ObservedNode};
    use pontoon_net::tls::files::Pair;
    use pontoon_net::tls::peer::Files;
    use pontoon_proto::StatusReply;

    use super::*;
    use crate::provider::DeployedNode;

    fn address() -> Address {
        Address {
            client: String::new(),
            peer: String::new(),
        }
    }

    /// A deployment of node 1.
    pub fn deployment() -> Deployment {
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

    /// A node that answers.
    pub fn observed(uptime_s: u64, term: u64) -> ObservedNode {
        let mut seen = ObservedNode::new(address());
        let status = StatusReply {
            uptime_s,
            term,
            ..StatusReply::default()
        };
        (seen.connected, seen.heard, seen.status) = (true, Some(Instant::now()), Some(status));
        seen
    }

    #[test]
    fn a_failover_says_what_became_of_the_primary_before() {
        let mut place = deployment();
        let runs_for = |uptime_s| {
            let mut view = Topology::default();
            view.nodes.insert(1, observed(uptime_s, 1));
            view
        };
        let why = |place: &Deployment, view: &Topology| why_succeeded(1, Some(place), view);
        let silent = Topology::default();
        assert_eq!(why(&place, &silent), "is unreachable");
        assert_eq!(why(&place, &runs_for(1)), "restarted");
        assert!(why(&place, &runs_for(3600)).contains("stepped down"));
        place.nodes[0].away_since_ms = Some(7);
        assert_eq!(why(&place, &silent), "is on an unreachable host");
        place.nodes[0].lost = true;
        assert!(why(&place, &silent).contains("lost or corrupt disk"));
        place.nodes.clear();
        assert_eq!(why(&place, &silent), "was removed");
    }
}
