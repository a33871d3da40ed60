//! The observed cluster topology, and the decisions derived from it: which node is the primary, and
//! which nodes' connections must be closed. This module uses no clock and no network.
//!
//! An unreachable node keeps its last reported status. Being unreachable is not enough for its
//! client connections to be closed: that happens only once another node is serving as the primary.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use pontoon_proto::StatusReply;

/// A node counts as unreachable after this long without a status. Nodes send one every second.
pub const SILENCE: Duration = Duration::from_millis(2500);
/// How long a deposed primary has to report that it stepped down before its connections are closed.
pub const GRACE: Duration = Duration::from_millis(300);

/// A node's listening addresses.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Address {
    /// The `host:port` of the client listener.
    pub client: String,
    /// The `host:port` of the listener for other nodes and admin clients.
    pub peer: String,
}

/// The last known state of one node.
#[derive(Debug, Clone)]
pub struct ObservedNode {
    pub address: Address,
    /// Whether the node's status stream is open.
    pub connected: bool,
    /// When the last status arrived.
    pub heard: Option<Instant>,
    /// The last status that the node reported.
    pub status: Option<StatusReply>,
}

impl ObservedNode {
    /// Creates the entry for a node that has not reported a status yet.
    #[must_use]
    pub fn new(address: Address) -> ObservedNode {
        ObservedNode {
            address,
            connected: false,
            heard: None,
            status: None,
        }
    }

    /// Whether the node is reachable: its stream is open and has delivered a status recently.
    #[must_use]
    pub fn answers(&self, now: Instant) -> bool {
        self.connected
            && self
                .heard
                .is_some_and(|h| now.saturating_duration_since(h) < SILENCE)
    }

    /// The node's last reported role, or `unknown` if it is unreachable.
    #[must_use]
    pub fn role(&self, now: Instant) -> &str {
        match &self.status {
            Some(s) if self.answers(now) && !s.role.is_empty() => &s.role,
            _ => "unknown",
        }
    }

    /// The node's term, if it last reported that it is serving as the primary.
    fn serving_term(&self) -> Option<u64> {
        self.status
            .as_ref()
            .filter(|s| s.role == "primary" && s.serving)
            .map(|s| s.term)
    }
}

/// The observed state of all nodes, and the current primary.
#[derive(Debug, Clone, Default)]
pub struct Topology {
    /// The nodes by id.
    pub nodes: BTreeMap<u64, ObservedNode>,
    /// The primary's id, and when it was first observed in that role.
    pub primary: Option<(u64, Instant)>,
}

/// Returns the last status of each node that is connected.
pub fn statuses(topology: &Topology) -> impl Iterator<Item = &StatusReply> + Clone {
    let connected = topology.nodes.values().filter(|node| node.connected);
    connected.filter_map(|node| node.status.as_ref())
}

/// Whether a primary reaches a majority. One that does not keeps its role until a write fails,
/// which may never happen if clients only read or subscribe.
pub fn has_majority(primary: &StatusReply) -> bool {
    let voters = || primary.members.iter().filter(|member| member.voter);
    let unreachable = voters().filter(|voter| !voter.reachable).count();
    unreachable == 0 || unreachable * 2 < voters().count()
}

impl Topology {
    /// Recomputes the primary, and returns whether it changed. Among the reachable nodes that
    /// report serving as the primary, the highest term wins, which excludes a paused former
    /// primary.
    pub fn settle(&mut self, now: Instant) -> bool {
        let best = self
            .nodes
            .iter()
            .filter(|(_, node)| node.answers(now))
            .filter_map(|(id, node)| Some((node.serving_term()?, *id)))
            .max()
            .map(|(_, id)| id);

        let previous = self.primary.map(|(id, _)| id);
        if previous != best {
            self.primary = best.map(|id| (id, now));
        }
        previous != best
    }

    /// Returns the primary's id and client address, to which new client connections are routed.
    #[must_use]
    pub fn target(&self) -> Option<(u64, &str)> {
        let (id, _) = self.primary?;
        Some((id, self.nodes.get(&id)?.address.client.as_str()))
    }

    /// Estimates a node's wall clock in Unix milliseconds from its last status. Nodes of earlier
    /// releases do not report their clock.
    #[must_use]
    pub fn wall_ms(&self, id: u64, now: Instant) -> Option<u64> {
        let node = self.nodes.get(&id)?;
        let reported_ms = node.status.as_ref()?.wall_ms;
        let since = now.saturating_duration_since(node.heard?);
        (reported_ms > 0).then(|| reported_ms + since.as_millis() as u64)
    }

    /// Returns the nodes in `connected` whose client connections must be closed because another
    /// node is the primary: those that are unreachable, are no longer members, or still claim to be
    /// the primary of an older term.
    #[must_use]
    pub fn lost(&self, connected: impl Iterator<Item = u64>, now: Instant) -> Vec<u64> {
        let Some((primary, since)) = self.primary else {
            return Vec::new();
        };

        let term = self
            .nodes
            .get(&primary)
            .and_then(ObservedNode::serving_term);
        let grace_elapsed = now.saturating_duration_since(since) >= GRACE;
        let silent = |node: &ObservedNode| {
            node.heard
                .is_none_or(|h| now.saturating_duration_since(h) >= GRACE)
        };

        connected
            .filter(|id| *id != primary)
            .filter(|id| match self.nodes.get(id) {
                None => true,
                Some(node) if !node.answers(now) => grace_elapsed && silent(node),
                Some(node) => {
                    grace_elapsed && node.serving_term().is_some() && node.serving_term() < term
                }
            })
            .collect()
    }

    /// Returns the cluster's members as last reported by the primary. Returns `None` if there is no
    /// primary, or if its member list does not include the primary itself.
    #[must_use]
    pub fn members(&self) -> Option<BTreeMap<u64, Address>> {
        let (id, _) = self.primary?;
        let status = self.nodes.get(&id)?.status.as_ref()?;
        let members: BTreeMap<u64, Address> = status
            .members
            .iter()
            .filter(|member| {
                member.id != 0 && !member.peer_addr.is_empty() && !member.client_addr.is_empty()
            })
            .map(|member| {
                (
                    member.id,
                    Address {
                        client: member.client_addr.clone(),
                        peer: member.peer_addr.clone(),
                    },
                )
            })
            .collect();
        members.contains_key(&id).then_some(members)
    }
}
