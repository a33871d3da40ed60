//! Why a node gave its place to another, for people: the end of what the events of failovers and replacements say.
//!
//! Always: it is what was seen at that moment. Nothing is decided by it.

use std::time::Instant;

use pontoon_admin_client::Topology;

use crate::provider::Deployment;

/// A process that began so lately had ended when another node took over, seconds.
const ANEW_S: u64 = 10;

/// Why another node serves as primary in the place of that one.
pub fn why_succeeded(old: u64, place: Option<&Deployment>, view: &Topology) -> &'static str {
    let node = place.and_then(|p| p.nodes.iter().find(|n| n.id == old));
    let seen = view.nodes.get(&old).filter(|o| o.answers(Instant::now()));
    let runs_for = seen.and_then(|o| o.status.as_ref()).map(|s| s.uptime_s);
    match (node, runs_for) {
        (None, _) => "which was taken out",
        (Some(n), _) if n.lost || n.damaged => "whose disk is gone or damaged",
        (Some(n), None) if n.away_since_ms.is_some() => "whose host does not answer",
        (_, None) => "which does not answer",
        (_, Some(s)) if s < ANEW_S => "whose process had ended",
        (_, Some(_)) => "which answers, and gave it up",
    }
}

/// Why another node takes the place of that one.
pub fn why_replaced(old: u64, place: Option<&Deployment>, view: &Topology) -> String {
    let node = place.and_then(|p| p.nodes.iter().find(|n| n.id == old));
    let seen = view.nodes.get(&old);
    match node {
        Some(n) if !n.lost && !n.damaged && n.away_since_ms.is_some() => {
            format!("the host {} of node {old} does not answer", n.host)
        }
        Some(n) if !n.lost && !n.damaged && seen.is_none_or(|o| !o.answers(Instant::now())) => {
            format!(
                "node {old} does not answer, and the witness has no room to keep the log for it"
            )
        }
        Some(n) if !n.lost && !n.damaged => {
            format!(
                "node {old} shares the host {} while another is free",
                n.host
            )
        }
        _ => format!("the disk of node {old} is gone or damaged"),
    }
}

#[cfg(test)]
mod tests {
    use pontoon_admin_client::{Address, ObservedNode};
    use pontoon_net::tls::files::Pair;
    use pontoon_net::tls::peer::Files;
    use pontoon_proto::StatusReply;

    use super::*;
    use crate::provider::DeployedNode;

    #[test]
    fn a_failover_says_what_became_of_the_primary_before() {
        let address = Address {
            client: String::new(),
            peer: String::new(),
        };
        let pair = Pair {
            cert: "admin.pem".into(),
            key: "admin.key".into(),
        };
        let mut place = Deployment {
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
                address: address.clone(),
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
        };
        let runs_for = |uptime_s| {
            let mut seen = ObservedNode::new(address.clone());
            let status = StatusReply {
                uptime_s,
                ..StatusReply::default()
            };
            (seen.connected, seen.heard, seen.status) = (true, Some(Instant::now()), Some(status));
            let mut view = Topology::default();
            view.nodes.insert(1, seen);
            view
        };
        let why = |place: &Deployment, view: &Topology| why_succeeded(1, Some(place), view);
        let silent = Topology::default();
        assert_eq!(why(&place, &silent), "which does not answer");
        assert_eq!(why(&place, &runs_for(1)), "whose process had ended");
        assert!(why(&place, &runs_for(3600)).contains("gave it up"));
        place.nodes[0].away_since_ms = Some(7);
        assert_eq!(why(&place, &silent), "whose host does not answer");
        place.nodes[0].lost = true;
        assert!(why(&place, &silent).contains("disk is gone"));
        place.nodes.clear();
        assert_eq!(why(&place, &silent), "which was taken out");
    }
}
