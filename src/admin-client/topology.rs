//! The observed cluster topology, and the decisions derived from it: which node is the primary, and
//! which nodes' connections must be closed. This module uses no clock and no network.
//!
//! An unreachable node keeps its last status, and its being unreachable causes no action on its
//! own. Connections are closed only when another node is serving as the primary.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use pontoon_proto::StatusReply;

/// A node that never says anything for this long, although it sends its status each second, does not answer.
pub const SILENCE: Duration = Duration::from_millis(2500);
/// How long a deposed primary has to say that it knows, before it counts as not answering.
pub const GRACE: Duration = Duration::from_millis(300);

/// Where a node is.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Address {
    /// `host:port` of its listener for clients.
    pub client: String,
    /// `host:port` of its listener for peers and operators.
    pub peer: String,
}

/// What is known of one node.
#[derive(Debug, Clone)]
pub struct ObservedNode {
    /// Where it is.
    pub address: Address,
    /// Whether a stream of its status is open.
    pub connected: bool,
    /// When it was last heard.
    pub heard: Option<Instant>,
    /// What it last said.
    pub status: Option<StatusReply>,
}

impl ObservedNode {
    /// A node of which nothing is known yet.
    #[must_use]
    pub fn new(address: Address) -> ObservedNode {
        ObservedNode {
            address,
            connected: false,
            heard: None,
            status: None,
        }
    }

    /// Whether it was heard recently on a stream that is open.
    #[must_use]
    pub fn answers(&self, now: Instant) -> bool {
        self.connected
            && self
                .heard
                .is_some_and(|h| now.saturating_duration_since(h) < SILENCE)
    }

    /// Its role as it last said, or `unknown` where it does not answer.
    #[must_use]
    pub fn role(&self, now: Instant) -> &str {
        match &self.status {
            Some(s) if self.answers(now) && !s.role.is_empty() => &s.role,
            _ => "unknown",
        }
    }

    /// The term in which it says that it is the primary and serves.
    fn serves(&self) -> Option<u64> {
        self.status
            .as_ref()
            .filter(|s| s.role == "primary" && s.serving)
            .map(|s| s.term)
    }
}

/// All nodes, and since when which one is the primary.
#[derive(Debug, Clone, Default)]
pub struct Topology {
    /// By id.
    pub nodes: BTreeMap<u64, ObservedNode>,
    /// The primary, and when it was first seen to be.
    pub primary: Option<(u64, Instant)>,
}

impl Topology {
    /// Works out the primary again: of the nodes that answer and say that they serve, the one with the highest term.
    /// A paused primary of an older term loses to it. True when it changed.
    pub fn settle(&mut self, now: Instant) -> bool {
        let best = self
            .nodes
            .iter()
            .filter(|(_, o)| o.answers(now))
            .filter_map(|(id, o)| Some((o.serves()?, *id)))
            .max()
            .map(|(_, id)| id);
        let was = self.primary.map(|(id, _)| id);
        if was != best {
            self.primary = best.map(|id| (id, now));
        }
        was != best
    }

    /// Where new connections go: the primary's id and client address.
    #[must_use]
    pub fn target(&self) -> Option<(u64, &str)> {
        let (id, _) = self.primary?;
        Some((id, self.nodes.get(&id)?.address.client.as_str()))
    }

    /// What a node's wall clock says now, Unix milliseconds, by what it last said of it. Nodes of earlier releases say nothing.
    #[must_use]
    pub fn wall_ms(&self, id: u64, now: Instant) -> Option<u64> {
        let node = self.nodes.get(&id)?;
        let said_ms = node.status.as_ref()?.wall_ms;
        let since = now.saturating_duration_since(node.heard?);
        (said_ms > 0).then(|| said_ms + since.as_millis() as u64)
    }

    /// The nodes whose connections must end now: they do not answer, or still believe in an older term, while another
    /// node serves. A node that is no longer known counts as one that does not answer.
    #[must_use]
    pub fn lost(&self, connected: impl Iterator<Item = u64>, now: Instant) -> Vec<u64> {
        let Some((primary, since)) = self.primary else {
            return Vec::new();
        };
        let term = self.nodes.get(&primary).and_then(ObservedNode::serves);
        let waited = now.saturating_duration_since(since) >= GRACE;
        let silent = |o: &ObservedNode| {
            o.heard
                .is_none_or(|h| now.saturating_duration_since(h) >= GRACE)
        };
        connected
            .filter(|id| *id != primary)
            .filter(|id| match self.nodes.get(id) {
                None => true,
                Some(o) if !o.answers(now) => waited && silent(o),
                Some(o) => waited && o.serves().is_some() && o.serves() < term,
            })
            .collect()
    }

    /// The members as the primary knows them, for nodes that joined or left since the gateway began.
    #[must_use]
    pub fn members(&self) -> Option<BTreeMap<u64, Address>> {
        let (id, _) = self.primary?;
        let status = self.nodes.get(&id)?.status.as_ref()?;
        let members: BTreeMap<u64, Address> = status
            .members
            .iter()
            .filter(|m| m.id != 0 && !m.peer_addr.is_empty() && !m.client_addr.is_empty())
            .map(|m| {
                (
                    m.id,
                    Address {
                        client: m.client_addr.clone(),
                        peer: m.peer_addr.clone(),
                    },
                )
            })
            .collect();
        members.contains_key(&id).then_some(members)
    }
}
