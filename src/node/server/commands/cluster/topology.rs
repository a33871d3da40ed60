//! The shards and nodes that CLUSTER reports.
//!
//! A service without shards lists its members, whose roles change in a failover. A service with
//! shards lists each shard's two stable endpoints instead.
//!
//! Invariant: with shards, the map is complete on every node, whatever has failed.

use std::ops::RangeInclusive;
use std::sync::atomic::Ordering::Relaxed;

use sha2::{Digest, Sha256};

use pontoon_keyspace::shard::Ownership;
use pontoon_net::shard_directory::Entry;
use pontoon_resp::slot;

use crate::Peer;
use crate::dispatch::Exec;
use crate::shards::Shards;

pub(super) struct Topology {
    pub shards: Vec<Shard>,
    own_number: usize,
    /// The name of the node that the client has connected to.
    pub own_name: String,
    pub epoch: u64,
}

pub(super) struct Shard {
    pub name: String,
    pub slots: Vec<RangeInclusive<u16>>,
    /// The primary comes first, if one is known.
    pub nodes: Vec<Node>,
    pub is_available: bool,
}

pub(super) struct Node {
    pub name: String,
    pub address: String,
    pub is_primary: bool,
    pub is_unreachable: bool,
    /// The last log index that the node is known to have, or 0.
    pub offset: u64,
}

/// Derives the 40-digit ID of a node or shard. It is the same on every node and after restarts.
fn derive_name(scope: &str, part: &str) -> String {
    let hash = Sha256::digest(format!("{scope}/{part}"));
    hex::encode(&hash[..20])
}

impl Shard {
    pub(super) fn primary(&self) -> Option<&Node> {
        self.nodes.first().filter(|node| node.is_primary)
    }
}

impl Topology {
    pub(super) fn of(exec: &Exec<'_>) -> Topology {
        match exec.server.shards() {
            Some(shards) => Topology::of_endpoints(exec, shards),
            None => Topology::of_members(exec),
        }
    }

    pub(super) fn own_shard(&self) -> &Shard {
        &self.shards[self.own_number]
    }

    pub(super) fn nodes(&self) -> impl Iterator<Item = (&Shard, &Node)> {
        let shards = self.shards.iter();
        shards.flat_map(|shard| shard.nodes.iter().map(move |node| (shard, node)))
    }

    fn of_members(exec: &Exec<'_>) -> Topology {
        let view = exec.server.view.borrow().clone();
        let raft_stats = (exec.server.facts)();
        let name = |id: u64| derive_name(&view.cluster_id, &format!("node {id}"));
        let is_primary = |member: &Peer| view.leader.as_ref().is_some_and(|l| l.id == member.id);

        let node = |member: &Peer| {
            let mut followers = raft_stats.followers.iter();
            let follower = followers.find(|(address, ..)| *address == member.announced);
            Node {
                name: name(member.id),
                address: member.announced.clone(),
                is_primary: is_primary(member),
                // Only the primary knows that.
                is_unreachable: exec.leading()
                    && follower.is_some_and(|(.., reachable)| !reachable),
                offset: follower
                    .filter(|_| !is_primary(member))
                    .map_or(raft_stats.applied, |(_, matched, _)| *matched),
            }
        };
        let mut members = view.members.clone();
        members.sort_by_key(|member| (!is_primary(member), member.id));

        let shard = Shard {
            name: derive_name(&view.cluster_id, "shard"),
            slots: std::iter::once(0..=slot::COUNT - 1).collect(),
            nodes: members.iter().map(node).collect(),
            is_available: view.leader.is_some(),
        };
        Topology {
            shards: vec![shard],
            own_number: 0,
            own_name: name(view.node_id),
            epoch: view.term,
        }
    }

    fn of_endpoints(exec: &Exec<'_>, all: &Shards) -> Topology {
        let has_primary = exec.server.view.borrow().leader.is_some();
        let directory = all.directory();
        let map = Ownership::of(&exec.core.ks.system).map(|own| &own.map);
        let first_count = if directory.is_converted {
            1
        } else {
            all.listed()
        };
        let owners = map.map_or(slot::layout(first_count), |map| map.owners());

        let node = |address: &String, is_primary| Node {
            name: derive_name(address, "node"),
            address: address.clone(),
            is_primary,
            is_unreachable: false,
            offset: 0,
        };

        let shard = |(number, entry): (u16, &Entry)| {
            let mut nodes = vec![node(&entry.endpoint, true)];
            nodes.extend(
                entry
                    .replica_endpoint
                    .iter()
                    .map(|address| node(address, false)),
            );
            Shard {
                name: derive_name(&entry.endpoint, "shard"),
                slots: slot::ranges_of(owners, number),
                nodes,
                is_available: if number == all.number {
                    has_primary && all.check_placement(exec.core).is_ok()
                } else {
                    !all.is_down(number)
                },
            }
        };
        // Drivers connect to every listed node, so a shard that is being added or removed is left
        // out.
        let is_shown = |(number, _): &(u16, &Entry)| {
            *number == all.number || owners.contains(&(*number as u8))
        };
        let shown: Vec<_> = (0..).zip(&directory.shards).filter(is_shown).collect();
        let own_number = shown
            .iter()
            .position(|(number, _)| *number == all.number)
            .unwrap_or(0);
        let shards: Vec<Shard> = shown.into_iter().map(shard).collect();

        let client = &exec.session.client;
        let is_guest = client.is_guest.load(Relaxed);
        let own_nodes = &shards[if is_guest { 0 } else { own_number }].nodes;
        let is_replica = client.uses_replica_endpoint.load(Relaxed);
        let own_node = own_nodes
            .get(usize::from(is_replica))
            .unwrap_or(&own_nodes[0]);
        Topology {
            own_name: own_node.name.clone(),
            shards,
            own_number,
            epoch: map.map_or(1, |map| map.version),
        }
    }
}
