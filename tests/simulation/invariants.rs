//! What must hold, each in a file of its own. Looked at from outside, between two steps, through what the nodes say of
//! themselves and what is in their logs and memory.

mod acknowledged;
mod committed;
mod durability;
mod election;
mod equal;
mod fresh;
mod gate;
mod linearizable;
mod matching;
mod undo;
mod whole;

use std::time::{Duration, Instant};

use openraft::rt::WatchReceiver as _;

pub use self::gate::{mark, marks};
use crate::hash_fields;
use crate::node::Inside;
use crate::world::World;

/// How often logs and memories are compared: it takes longer than a step.
const COMPARE_EVERY: Duration = Duration::from_millis(40);

/// What was seen so far.
#[derive(Default)]
pub struct Invariants {
    election: election::Election,
    committed: committed::Committed,
    equal: equal::Equal,
    gate: gate::Gate,
    matching: matching::Matching,
    compared: Option<Instant>,
}

/// A node that serves.
pub struct Seen {
    pub id: u64,
    /// Which of its lives it is.
    pub life: u64,
    pub inside: Inside,
    /// It keeps the log alone.
    pub witness: bool,
}

impl Seen {
    /// Of those, the ones with data.
    fn with_data(nodes: &[Seen]) -> impl Iterator<Item = &Seen> {
        nodes.iter().filter(|n| !n.witness)
    }
}

impl Invariants {
    /// Looks at all nodes. What is wrong is told to the world.
    pub fn look(&mut self, world: &mut World) {
        let nodes: Vec<Seen> = world
            .nodes
            .iter()
            .filter_map(|n| {
                Some(Seen {
                    id: n.id,
                    life: n.lives,
                    witness: n.witness,
                    inside: n.inside()?,
                })
            })
            .collect();
        let mut wrong = Vec::new();
        self.election
            .look(&nodes, &mut world.coverage, &world.trace, &mut wrong);
        self.count_early_replies(world);
        let heard = std::mem::take(&mut world.clients.seen.lock().heard);
        self.gate.look(&nodes, &world.nodes, heard, &mut wrong);
        let due = self.compared.is_none_or(|at| at.elapsed() >= COMPARE_EVERY);
        if due {
            self.compared = Some(Instant::now());
            self.committed.look(&nodes, &self.election, &mut wrong);
            self.matching.look(&nodes, &mut world.coverage, &mut wrong);
            self.equal.look(&nodes, &mut world.coverage, &mut wrong);
            undo::look(&nodes, &mut world.coverage, &mut wrong);
        }
        let unexpected = std::mem::take(&mut world.clients.seen.lock().wrong);
        wrong.extend(unexpected);
        world.wrong.extend(wrong);
    }

    /// Counts the writes that were acknowledged before a majority had them on disk.
    fn count_early_replies(&self, world: &mut World) {
        let ledger = &mut world.clients.seen.lock().ledger;
        let acknowledged = ledger.just_acknowledged.drain(..);
        let early = acknowledged.filter(|mark| !self.gate.committed.contains(mark));
        world.coverage.early_replies += early.count() as u64;
    }

    /// Whether all nodes have applied all there is, and hold the same; and no change of members is left half done.
    pub fn agree(&self, world: &World) -> bool {
        let mut found = Vec::new();
        for node in world.nodes.iter().filter(|n| !n.gone && !n.witness) {
            let Some(inside) = node.inside() else {
                return false;
            };
            {
                let core = inside.server.engine.lock();
                found.push(core.committed_digest());
                // Clients have stopped, so only active expiry can delete their short-lived fields.
                let horizon = core.sequence.time_ms + hash_fields::LIFE_MS_MAX;
                if !core.ks.due_hashes(horizon, 1).is_empty() {
                    return false;
                }
            }
            let metrics = inside.group.raft.metrics();
            let membership = metrics.borrow_watched().membership_config.clone();
            if membership.membership().get_joint_config().len() > 1 {
                return false;
            }
            // Who was lost is replaced, and all others vote.
            let voters: Vec<u64> = membership.voter_ids().collect();
            if world.nodes.iter().any(|n| voters.contains(&n.id) == n.gone) {
                return false;
            }
        }
        found.windows(2).all(|pair| pair[0] == pair[1])
    }

    /// What all that the clients saw comes to.
    pub fn verdict(&self, world: &mut World) {
        {
            let seen = world.clients.seen.lock();
            whole::look(&seen.together, &mut world.wrong);
            fresh::look(&seen.together, &mut world.wrong);
        }
        let histories = world.clients.seen.lock().histories.clone();
        acknowledged::look(&histories, &mut world.wrong);
        if world.wrong.is_empty() {
            linearizable::look(&histories, &mut world.wrong);
        }

        let ledger = &world.clients.seen.lock().ledger;
        durability::look(ledger, &self.gate, &mut world.coverage, &mut world.wrong);
    }
}
