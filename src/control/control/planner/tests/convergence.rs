//! Runs the planner through seeded random spec changes and losses of disks and machines. Once the
//! spec can be met and the faults stop, the service must converge. No step may leave it without a
//! majority of healthy voters.

use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use crate::planner::*;

const SEEDS: u64 = 20_000;
const EVENTS: usize = 60;
const STEPS_TO_CONVERGE: usize = 100;

/// A number that represents one combination of a node's memory size and release.
type Revision = u8;
/// A node of this revision never starts.
const IMPOSSIBLE: Revision = 0;

struct Node {
    status: NodeStatus,
    revision: Revision,
    encrypted: bool,
}

impl Node {
    fn is_up(&self) -> bool {
        self.revision != IMPOSSIBLE && !self.status.lost && !self.status.away
    }
}

struct World {
    spec: ServiceSpec,
    wanted: Revision,
    /// The revision with which nodes start.
    applied: Revision,
    wants_encryption: bool,
    /// Whether new nodes are encrypted.
    encrypts: bool,
    nodes: Vec<Node>,
    primary: u64,
    last_id: u64,
    history: Vec<String>,
}

impl World {
    fn new(seed: u64) -> World {
        let mut world = World {
            spec: ServiceSpec {
                wanted: DesiredState::On,
                data: 1,
                witnesses: 0,
                restore: false,
            },
            wanted: 1,
            applied: 1,
            wants_encryption: false,
            encrypts: false,
            nodes: Vec::new(),
            primary: 1,
            last_id: 0,
            history: vec![format!("seed {seed}")],
        };
        world.add(false);
        while !world.catch_up(1) {}
        world
    }

    fn observe(&self) -> ServiceStatus {
        let nodes = self.nodes.iter().map(|node| NodeStatus {
            answers: node.is_up(),
            silent: !node.is_up(),
            outdated: node.revision != self.applied,
            ..node.status.clone()
        });
        ServiceStatus {
            exists: true,
            supervised: true,
            planned: self.applied == self.wanted && self.encrypts == self.wants_encryption,
            primary: Some(self.primary),
            nodes: nodes.collect(),
            ..ServiceStatus::default()
        }
    }

    fn node(&mut self, id: u64) -> &mut Node {
        self.nodes.iter_mut().find(|n| n.status.id == id).unwrap()
    }

    fn add(&mut self, witness: bool) {
        self.last_id += 1;
        self.nodes.push(Node {
            status: NodeStatus {
                id: self.last_id,
                witness,
                ..NodeStatus::default()
            },
            revision: self.applied,
            encrypted: self.encrypts,
        });
    }

    /// Advances a running node by one step: from non-member to learner, or from learner to voter.
    /// Returns whether the node is now a voter.
    fn catch_up(&mut self, id: u64) -> bool {
        let node = self.node(id);
        if node.is_up() {
            node.status.voter = node.status.member;
            node.status.member = true;
        }
        node.status.voter
    }

    /// The node that would be the primary if node `id` stopped.
    fn primary_without(&self, id: u64) -> Option<u64> {
        let voters = || self.nodes.iter().filter(|node| node.status.voter);
        let left = || voters().filter(|node| node.is_up() && node.status.id != id);
        let candidates = left().filter(|node| !node.status.witness);
        let elected = candidates
            .map(|n| n.status.id)
            .max_by_key(|id| *id == self.primary);
        elected.filter(|_| left().count() * 2 > voters().count())
    }

    /// Carries out the planner's next step. False if there is none.
    fn step(&mut self) -> bool {
        let mismatched = self
            .nodes
            .iter()
            .filter(|n| n.encrypted != self.wants_encryption);
        let disks = DiskStatus {
            mismatched: mismatched.map(|n| n.status.id).collect(),
            ..DiskStatus::default()
        };
        let Some(action) = next_with_disks(&self.spec, &self.observe(), &disks) else {
            return false;
        };
        self.history.push(format!("{action:?}"));

        let mut stopped = 0;
        match action {
            Action::SetPlan => {
                self.applied = self.wanted;
                self.encrypts = self.wants_encryption;
            }
            Action::AddNode { witness, .. } => self.add(witness),
            Action::Join(id) => _ = self.catch_up(id),
            Action::Replace { old, new } => {
                if self.catch_up(new) {
                    self.nodes.retain(|node| node.status.id != old);
                }
            }
            Action::HandOver(id) => self.primary = id,
            Action::Restart(id) => {
                self.node(id).revision = self.applied;
                stopped = id;
            }
            Action::Leave(id) | Action::RemoveNode(id) => self.nodes.retain(|n| n.status.id != id),
            _ => panic!("unexpected step: {:?}", self.history),
        }

        assert_eq!(
            self.primary_without(stopped),
            Some(self.primary),
            "{:?}",
            self.history
        );
        true
    }

    fn edit(&mut self, rng: &mut StdRng) {
        if rng.random() {
            (self.spec.data, self.spec.witnesses) = shape_of(Plan::NAMES.choose(rng).unwrap());
        } else if rng.random_ratio(1, 3) {
            self.wants_encryption = !self.wants_encryption;
        } else {
            self.wanted = rng.random_range(0..3);
        }
        self.history.push(format!(
            "edit: {} data nodes, revision {}, encrypted: {}",
            self.spec.data, self.wanted, self.wants_encryption
        ));
    }

    /// Destroys the disk or the machine of a random node, unless no primary could be elected then.
    fn lose(&mut self, rng: &mut StdRng) {
        let id = self.nodes.choose(rng).unwrap().status.id;
        let Some(primary) = self.primary_without(id) else {
            return;
        };

        self.primary = primary;
        let is_disk = rng.random::<bool>();
        let status = &mut self.node(id).status;
        status.lost |= is_disk;
        status.away |= !is_disk;
        self.history
            .push(format!("lose node {id}, disk: {is_disk}"));
    }

    fn has_converged(&self) -> bool {
        let count = |witness| {
            self.nodes
                .iter()
                .filter(|n| n.status.witness == witness)
                .count()
        };
        let is_current = |n: &Node| n.is_up() && n.status.voter && n.revision == self.wanted;
        count(false) == self.spec.data
            && count(true) == self.spec.witnesses
            && self.nodes.iter().all(is_current)
            && self
                .nodes
                .iter()
                .all(|n| n.encrypted == self.wants_encryption)
    }
}

#[test]
fn any_sequence_of_edits_and_losses_converges() {
    for seed in 0..SEEDS {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut world = World::new(seed);
        for _ in 0..rng.random_range(1..=EVENTS) {
            match rng.random_range(0..10) {
                0 | 1 => world.edit(&mut rng),
                2 => world.lose(&mut rng),
                _ => _ = world.step(),
            }
        }

        world.wanted = world.wanted.max(IMPOSSIBLE + 1);
        world.history.push("the faults stop".into());
        let has_ended = (0..STEPS_TO_CONVERGE).any(|_| !world.step());
        world.history.dedup();
        assert!(has_ended && world.has_converged(), "{:?}", world.history);
    }
}
