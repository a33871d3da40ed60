//! The faults of the simulation with shards. Most hit a party of a move or a transaction, often
//! while it decides.

use std::time::{Duration, Instant};

use rand::RngExt;
use rand::seq::IndexedRandom;
use tonic::Request;

use pontoon_keyspace::shard::Phase;
use pontoon_proto::NodeRequest;
use pontoon_proto::admin_server::Admin as _;
use pontoon_raft::admin::Service;

use super::{SHARDS, World, nodes_of, shard_of};
use crate::net::CLIENTS;
use crate::node::Node;

pub(super) struct Faults {
    /// Whether faults may cause a failover.
    has_failovers: bool,
    has_transactions: bool,
    /// When the current fault ends.
    ends_at: Option<Instant>,
    pub injected: u64,
}

impl Faults {
    pub(super) fn new(has_failovers: bool) -> Faults {
        Faults {
            has_failovers,
            has_transactions: false,
            ends_at: None,
            injected: 0,
        }
    }

    /// Shorter faults, which include switchovers, and often strike while an intent exists.
    pub(super) fn of_transactions(has_failovers: bool) -> Faults {
        Faults {
            has_transactions: true,
            ..Faults::new(has_failovers)
        }
    }

    pub(super) fn tick(&mut self, world: &mut World) {
        if self.ends_at.take_if(|at| *at <= Instant::now()).is_some() {
            world.net.heal();
        }
        if self.ends_at.is_some() {
            return;
        }

        let primaries = world.primaries();
        let in_phase = |wanted: &[Phase]| -> Vec<u64> {
            let found = primaries
                .iter()
                .filter(|(_, own)| own.iter().any(|own| wanted.contains(&own.phase)));
            found.map(|(node, _)| *node).collect()
        };
        let deciding = in_phase(&[Phase::Frozen, Phase::Prepared]);
        let importing = in_phase(&[Phase::Importing, Phase::Copied]);
        let all: Vec<u64> = primaries.iter().map(|(node, _)| *node).collect();
        let (candidates, odds) = match (deciding.is_empty(), importing.is_empty()) {
            _ if self.has_transactions => {
                let has_intent = all.iter().any(|node| world.has_intent(*node));
                (all, if has_intent { 120 } else { 600 })
            }
            (false, _) => (deciding, 40),
            (_, false) => (importing, 150),
            _ => (all, 1000),
        };

        let node = candidates.choose(&mut world.rng).copied();
        if let Some(node) = node.filter(|_| world.rng.random_range(0..odds) == 0) {
            let longest_ms = if self.has_transactions { 1000 } else { 2500 };
            let duration = Duration::from_millis(world.rng.random_range(100..longest_ms));
            let until = Instant::now() + duration;
            self.inject(world, node, until);
            self.ends_at = Some(until);
            self.injected += 1;
        }
    }

    fn inject(&self, world: &mut World, id: u64, until: Instant) {
        let shard = shard_of(id);
        let other = nodes_of((shard + world.rng.random_range(1..SHARDS)) % SHARDS);
        let net = &world.net;
        let cut = |peer: u64| {
            net.cut(id, peer);
            net.cut(peer, id);
        };
        let Some(node) = world.nodes.iter_mut().find(|node| node.id == id) else {
            return;
        };

        let kind = world
            .rng
            .random_range(0..if self.has_failovers { 12 } else { 3 });
        world.trace.record(|| format!("fault {kind} at node {id}"));
        match kind {
            0 => other.into_iter().for_each(|peer| net.reset(id, peer)),
            1 => other.into_iter().for_each(cut),
            2 => other.into_iter().for_each(|peer| net.cut(id, peer)),
            10.. if self.has_transactions => switch_over(node),
            // The most frequent fault: the other shards still hear a primary that cannot commit.
            3 | 9.. => nodes_of(shard).into_iter().for_each(cut),
            4 => (0..SHARDS)
                .flat_map(nodes_of)
                .chain([CLIENTS])
                .for_each(cut),
            5 => node.paused_until = Some(until),
            6 => net.set_slow((2_000, 30_000), 20),
            _ => {
                node.crash(kind == 8);
                node.restart_at = Some(until);
            }
        }
    }
}

/// Makes a primary hand its role to the other data node of its shard.
fn switch_over(primary: &Node) {
    let [first, second, _] = nodes_of(shard_of(primary.id));
    let id = if primary.id == first { second } else { first };
    if let Some(handles) = primary.handles() {
        primary.spawn(async move {
            let request = Request::new(NodeRequest { id });
            let _ = Service(handles.group).transfer(request).await;
        });
    }
}
