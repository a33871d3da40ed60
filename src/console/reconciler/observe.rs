//! Combines the reports of a service's nodes and of its provider into the observed state, for the
//! planner and the status cache.
//!
//! This module sends no requests and makes no decisions.

use std::collections::BTreeMap;
use std::time::Instant;

use pontoon_admin_client::Topology;
use pontoon_control::model::{DesiredState, Node, Service};
use pontoon_control::planner::{NodeStatus, ServiceStatus};
use pontoon_proto::StatusReply;

use crate::alerts::{self, Kind};
use crate::provider::{DeployedNode, Deployment};
use crate::{now_ms, quorum_loss};

/// A host that does not answer for so long is given up, with those of its nodes that do not either, milliseconds.
const HOST_TIMEOUT_MS: u64 = 30_000;

/// What the planner is told.
pub fn observe(
    service: &Service,
    program: &str,
    place: Option<&Deployment>,
    view: &Topology,
) -> ServiceStatus {
    let Some(place) = place else {
        return ServiceStatus::default();
    };
    let primary = view.primary.map(|(id, _)| id).filter(|_| place.supervised);
    // Where none serves, those that the longest log has.
    let said = view.nodes.values().filter_map(|o| o.status.as_ref());
    let members = match primary {
        Some(primary) => view.nodes.get(&primary).and_then(|o| o.status.as_ref()),
        None => said.max_by_key(|s| s.last_log),
    };
    let members = members.map_or(&[][..], |s| &s.members);
    let now = Instant::now();
    let status = |id: u64| view.nodes.get(&id)?.status.as_ref();
    let committed = primary.and_then(status).map_or(0, |s| s.committed);
    let nodes = place.nodes.iter().map(|n| {
        let member = members.iter().find(|m| m.id == n.id);
        NodeStatus {
            id: n.id,
            member: member.is_some(),
            voter: member.is_some_and(|m| m.voter),
            witness: n.witness,
            silent: false,
            hangs: false,
            running: n.running,
            answers: view.nodes.get(&n.id).is_some_and(|o| o.answers(now)),
            lost: n.lost || n.damaged,
            damaged: n.damaged,
            crowded: false,
            away: n.away_since_ms.is_some_and(|since| {
                let silent = view.nodes.get(&n.id).is_none_or(|o| !o.answers(now));
                silent && u64::try_from(now_ms()).is_ok_and(|now| now >= since + HOST_TIMEOUT_MS)
            }),
            outdated: n.program != program
                || !n.witness && n.memory_mib != u64::from(service.memory_mib),
            lag: status(n.id).map_or(0, |s| lag_of(committed, s)),
            last: quorum_loss::last_of(view, n.id),
        }
    });
    let mut nodes: Vec<NodeStatus> = nodes.collect();
    // A leader notices that its majority is gone only at its next write.
    let is_reached = |id: u64| members.iter().any(|m| m.id == id && m.reachable);
    let voters = || nodes.iter().filter(|n| n.voter);
    let gone = voters().filter(|n| (n.lost || n.away) && !is_reached(n.id));
    let primary = primary.filter(|_| gone.count() * 2 < voters().count());
    if let Some(id) = crowded(&nodes, place, primary) {
        nodes.iter_mut().for_each(|n| n.crowded = n.id == id);
    }
    // Nodes run on where what keeps them running was killed: they are to end all the same.
    let left = service.wanted != DesiredState::On && place.nodes.iter().any(|n| n.running);
    ServiceStatus {
        exists: true,
        supervised: place.supervised || left,
        planned: place.plan == service.plan
            && place.memory_mib == u64::from(service.memory_mib)
            && place.program == program,
        archived: false,
        quiet: false,
        archived_to: None,
        witness_full: says(view, |s| s.log_at_cap),
        primary: primary.filter(|_| !members.is_empty()),
        nodes,
    }
}

/// Of the hosts that answer one has two voters fewer than another: a voter of that one, a standby if there is one.
fn crowded(nodes: &[NodeStatus], place: &Deployment, primary: Option<u64>) -> Option<u64> {
    let host = |id: u64| {
        place
            .nodes
            .iter()
            .find(|n| n.id == id)
            .map_or("", |n| &n.host)
    };
    let voters = |at: &str| {
        let there = nodes.iter().filter(|n| n.voter && host(n.id) == at);
        there.map(|n| n.id).collect::<Vec<_>>()
    };
    let all: Vec<Vec<u64>> = place.hosts.iter().map(|h| voters(h)).collect();
    let most = all.iter().max_by_key(|v| v.len())?;
    let least = all.iter().map(Vec::len).min()?;
    if most.len() < least + 2 {
        return None;
    }
    let standby = most.iter().find(|id| Some(**id) != primary);
    standby.or(most.first()).copied()
}

/// A node as the board shows it.
pub fn node_of(
    placed: &DeployedNode,
    seen: Option<&NodeStatus>,
    said: &StatusReply,
    role: String,
    committed: u64,
    troubles: Option<&BTreeMap<Kind, String>>,
) -> Node {
    Node {
        id: placed.id,
        role,
        running: placed.running,
        answers: seen.is_some_and(|s| s.answers),
        voter: seen.is_some_and(|s| s.voter),
        lost: placed.lost || placed.damaged,
        lag: lag_of(committed, said),
        keys: said.keys,
        used_memory: said.used_memory,
        memory_mib: placed.memory_mib,
        version: said.version.clone(),
        client_addr: placed.address.client.clone(),
        host: placed.host.clone(),
        // That it does not answer is said already.
        troubles: troubles.map_or_else(Vec::new, |all| {
            let others = all.iter().filter(|(k, _)| **k != Kind::Silent);
            others.map(|(_, text)| text.clone()).collect()
        }),
    }
}

/// A node's role; unknown where another serves as primary in its place.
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

/// What is wrong with the nodes.
pub fn sick(view: &Topology) -> BTreeMap<u64, BTreeMap<Kind, String>> {
    let now = Instant::now();
    let now_ms = now_ms();
    let committed = committed(view);
    let of = |(id, seen): (&u64, &pontoon_admin_client::ObservedNode)| {
        if !seen.answers(now) {
            return Some((*id, alerts::silent()));
        }
        let said = seen.status.as_ref()?;
        let heard = seen.heard?;
        let age = i64::try_from(now.saturating_duration_since(heard).as_millis()).ok()?;
        let lag = lag_of(committed, said);
        Some((*id, alerts::troubles(said, now_ms - age, lag)))
    };
    view.nodes.iter().filter_map(of).collect()
}

/// What the primary has committed, as far as it is known.
pub fn committed(view: &Topology) -> u64 {
    let primary = view.primary.and_then(|(id, _)| view.nodes.get(&id));
    let said = primary.and_then(|o| o.status.as_ref());
    said.map_or(0, |s| s.committed)
}

/// Entries that were committed and that a node has not; a witness applies none. What a node says is committed is the primary's word,
/// also where it has not got that far.
fn lag_of(committed: u64, said: &StatusReply) -> u64 {
    committed.saturating_sub(match said.role.as_str() {
        "witness" => said.last_log,
        _ => said.applied,
    })
}

/// Whether a node that answers says that of itself.
pub fn says(view: &Topology, what: impl Fn(&StatusReply) -> bool) -> bool {
    let now = Instant::now();
    let mut all = view.nodes.values().filter(|o| o.answers(now));
    all.any(|o| o.status.as_ref().is_some_and(&what))
}
