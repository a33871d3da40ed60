//! Describes why a node stopped being the primary or is being replaced, for the texts of failover
//! and replacement events.
//!
//! A reason only describes what was observed when the event was raised. The planner's decisions do
//! not depend on it.

use std::time::Instant;

use pontoon_admin_client::Topology;
use pontoon_console_provisioning::provider::Deployment;

/// An uptime below this many seconds means that the old primary restarted.
const RECENT_RESTART_S: u64 = 10;
/// The reason given when the old primary still responds and has not restarted.
pub(super) const STEPPED_DOWN: &str = "is healthy and stepped down";

/// Describes why node `old` is no longer the primary.
pub(super) fn failover_reason(
    old: u64,
    deployment: Option<&Deployment>,
    view: &Topology,
) -> &'static str {
    let node = deployment.and_then(|p| p.nodes.iter().find(|n| n.id == old));
    let peer = view.nodes.get(&old).filter(|o| o.answers(Instant::now()));
    let uptime_s = peer.and_then(|o| o.status.as_ref()).map(|s| s.uptime_s);
    match (node, uptime_s) {
        (None, _) => "was removed",
        (Some(n), _) if n.lost || n.damaged => "has a lost or corrupt disk",
        (Some(n), None) if n.away_since_ms.is_some() => "is on an unreachable host",
        (_, None) => "is unreachable",
        (_, Some(s)) if s < RECENT_RESTART_S => "restarted",
        (_, Some(_)) => STEPPED_DOWN,
    }
}

/// Describes why node `old` is being replaced.
pub(super) fn replacement_reason(
    old: u64,
    deployment: Option<&Deployment>,
    view: &Topology,
) -> String {
    let node = deployment.and_then(|p| p.nodes.iter().find(|n| n.id == old));
    let peer = view.nodes.get(&old);
    match node {
        Some(n) if !n.lost && !n.damaged && n.away_since_ms.is_some() => {
            format!("the host {} of node {old} is unreachable", n.host)
        }
        Some(n) if !n.lost && !n.damaged && peer.is_none_or(|o| !o.answers(Instant::now())) => {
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
mod tests {
    use super::*;
    use crate::reconciler::testing::{deployment, observed};

    #[test]
    fn a_failover_reports_the_state_of_the_old_primary() {
        let mut deployment = deployment();
        let with_uptime = |uptime_s| {
            let mut view = Topology::default();
            view.nodes.insert(1, observed(uptime_s, 1));
            view
        };
        let why =
            |deployment: &Deployment, view: &Topology| failover_reason(1, Some(deployment), view);
        let silent = Topology::default();

        assert_eq!(why(&deployment, &silent), "is unreachable");
        assert_eq!(why(&deployment, &with_uptime(1)), "restarted");
        assert!(why(&deployment, &with_uptime(3600)).contains("stepped down"));
        deployment.nodes[0].away_since_ms = Some(7);
        assert_eq!(why(&deployment, &silent), "is on an unreachable host");
        deployment.nodes[0].lost = true;
        assert!(why(&deployment, &silent).contains("lost or corrupt disk"));
        deployment.nodes.clear();
        assert_eq!(why(&deployment, &silent), "was removed");
    }
}
