//! Combines the reports of a service's nodes and of its provider into the observed state, for the
//! planner and the status cache.
//!
//! This module sends no requests and makes no decisions.

use std::collections::BTreeMap;
use std::time::Instant;

use pontoon_admin_client::Topology;
use pontoon_console_monitoring::alerts::{self, Kind, Subject};
use pontoon_console_provisioning::now_ms;
use pontoon_console_provisioning::provider::{DeployedNode, Deployment};
use pontoon_control::model::{DesiredState, Node, Service};
use pontoon_control::planner::{NodeStatus, ServiceStatus};
use pontoon_proto::StatusReply;
use pontoon_reconciler::repair::Membership;

/// How long a host may be unreachable before its unresponsive nodes count as failed.
const HOST_TIMEOUT_MS: u64 = 30_000;

/// Builds the planner's view of a service.
pub fn observe(
    service: &Service,
    program: &str,
    deployment: Option<&Deployment>,
    view: &Topology,
) -> ServiceStatus {
    let Some(deployment) = deployment else {
        return ServiceStatus::default();
    };

    let primary = view
        .primary
        .map(|(id, _)| id)
        .filter(|_| deployment.supervised);
    let now = Instant::now();
    let status = |id: u64| view.nodes.get(&id)?.status.as_ref();
    let replies = view.nodes.values().filter_map(|o| o.status.as_ref());
    let membership = Membership::new(primary.and_then(status), replies);

    let nodes = deployment.nodes.iter().map(|n| NodeStatus {
        running: n.running,
        answers: view.nodes.get(&n.id).is_some_and(|o| o.answers(now)),
        lost: n.lost || n.damaged,
        damaged: n.damaged,

        away: n.away_since_ms.is_some_and(|since| {
            let silent = view.nodes.get(&n.id).is_none_or(|o| !o.answers(now));
            silent && u64::try_from(now_ms()).is_ok_and(|now| now >= since + HOST_TIMEOUT_MS)
        }),
        outdated: n.program != program
            || !n.witness && n.memory_mib != u64::from(service.memory_mib),
        last: last_of(view, n.id),
        ..membership.describe(n.id, n.witness, status(n.id))
    });
    let mut nodes: Vec<NodeStatus> = nodes.collect();

    // Disregard a primary that has lost its majority. The node itself would notice the loss only at
    // its next write.

    let voters = || nodes.iter().filter(|n| n.voter);
    let gone = voters().filter(|n| (n.lost || n.away) && !membership.reaches(n.id));
    let primary = primary.filter(|_| gone.count() * 2 < voters().count());
    if let Some(id) = voter_to_move(&nodes, deployment, primary) {
        nodes.iter_mut().for_each(|n| n.crowded = n.id == id);
    }

    // Nodes outlive a killed supervisor. Report them as supervised, so that the planner stops them.
    let has_orphans =
        service.wanted != DesiredState::On && deployment.nodes.iter().any(|n| n.running);
    ServiceStatus {
        exists: true,
        supervised: deployment.supervised || has_orphans,
        planned: deployment.plan == service.plan
            && deployment.memory_mib == u64::from(service.memory_mib)
            && deployment.program == program,
        archived: false,
        quiet: false,
        archived_to: None,
        witness_full: any_node_reports(view, |s| s.log_at_cap),
        primary: primary.filter(|_| membership.is_known()),
        nodes,
    }
}

/// A node's last log index, if it responds.
fn last_of(view: &Topology, id: u64) -> Option<u64> {
    let node = view.nodes.get(&id).filter(|o| o.answers(Instant::now()))?;
    node.status.as_ref().map(|s| s.last_log)
}

/// Chooses a voter to move to another host, if one reachable host has at least two more voters than
/// another. A standby is preferred to the primary.
fn voter_to_move(
    nodes: &[NodeStatus],
    deployment: &Deployment,
    primary: Option<u64>,
) -> Option<u64> {
    let host = |id: u64| {
        deployment
            .nodes
            .iter()
            .find(|n| n.id == id)
            .map_or("", |n| &n.host)
    };
    let voters = |at: &str| {
        let there = nodes.iter().filter(|n| n.voter && host(n.id) == at);
        there.map(|n| n.id).collect::<Vec<_>>()
    };

    let all: Vec<Vec<u64>> = deployment.hosts.iter().map(|h| voters(h)).collect();
    let fullest = all.iter().max_by_key(|v| v.len())?;
    let least = all.iter().map(Vec::len).min()?;
    if fullest.len() < least + 2 {
        return None;
    }

    let standby = fullest.iter().find(|id| Some(**id) != primary);
    standby.or(fullest.first()).copied()
}

/// A node's status as the API shows it.
pub fn node_of(
    deployed: &DeployedNode,
    observed: Option<&NodeStatus>,
    reply: &StatusReply,
    role: String,
    committed: u64,
    troubles: Option<&BTreeMap<Kind, String>>,
) -> Node {
    Node {
        id: deployed.id,
        role,
        running: deployed.running,
        answers: observed.is_some_and(|s| s.answers),
        voter: observed.is_some_and(|s| s.voter),
        lost: deployed.lost || deployed.damaged,
        lag: lag_of(committed, reply),
        keys: reply.keys,
        used_memory: reply.used_memory,
        memory_mib: deployed.memory_mib,
        version: reply.version.clone(),
        client_addr: deployed.address.client.clone(),
        host: deployed.host.clone(),
        // Omit the "unreachable" condition, because the `answers` field already reports it.
        troubles: troubles.map_or_else(Vec::new, |all| {
            let others = all.iter().filter(|(k, _)| **k != Kind::Silent);
            others.map(|(_, text)| text.clone()).collect()
        }),
    }
}

/// Returns a node's role, such as `standby`. A former primary that still claims to be the primary
/// is reported as `unknown`.
pub fn role_of(view: &Topology, id: u64) -> String {
    let role = view
        .nodes
        .get(&id)
        .map_or("unknown", |o| o.role(Instant::now()));
    match role {
        "primary" if view.primary.map(|(p, _)| p) != Some(id) => "unknown".into(),
        role => role.into(),
    }
}

/// The alert conditions of each node.
pub fn node_conditions(view: &Topology) -> BTreeMap<Subject, BTreeMap<Kind, String>> {
    let now = Instant::now();
    let now_ms = now_ms();
    let committed = committed(view);
    let conditions_of = |(id, observed): (&u64, &pontoon_admin_client::ObservedNode)| {
        if !observed.answers(now) {
            return Some((Subject::Node(*id), alerts::silent()));
        }

        let reply = observed.status.as_ref()?;
        let heard = observed.heard?;
        let age = i64::try_from(now.saturating_duration_since(heard).as_millis()).ok()?;
        let lag = lag_of(committed, reply);
        Some((
            Subject::Node(*id),
            alerts::troubles(reply, now_ms - age, lag),
        ))
    };
    view.nodes.iter().filter_map(conditions_of).collect()
}

/// The primary's commit index; 0 if it is unknown.
pub fn committed(view: &Topology) -> u64 {
    let primary = view.primary.and_then(|(id, _)| view.nodes.get(&id));
    let reply = primary.and_then(|o| o.status.as_ref());
    reply.map_or(0, |s| s.committed)
}

/// Returns the number of log entries by which a node is behind the `committed` index. This uses the
/// node's applied index, or the last log index for a witness, which applies nothing. The node's own
/// `committed` field is useless here, because it only echoes the primary's.
fn lag_of(committed: u64, reply: &StatusReply) -> u64 {
    committed.saturating_sub(match reply.role.as_str() {
        "witness" => reply.last_log,
        _ => reply.applied,
    })
}

/// Whether the status of any responsive node satisfies `predicate`.
pub(crate) fn any_node_reports(view: &Topology, predicate: impl Fn(&StatusReply) -> bool) -> bool {
    let now = Instant::now();
    let mut all = view.nodes.values().filter(|o| o.answers(now));
    all.any(|o| o.status.as_ref().is_some_and(&predicate))
}
