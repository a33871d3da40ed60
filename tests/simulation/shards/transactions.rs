//! The simulation of transactions across shards, under faults and while slots move.
//!
//! It checks that transfers between accounts are strictly serializable, that no lock, intent or
//! decision outlives its transaction, and that a restore to a random time tears none.
//!
//! Each seed starts with one of the `scenarios`, and continues with random faults.

mod bank;
mod restored;
mod scenarios;
mod workload;

use std::path::Path;
use std::rc::Rc;

use pontoon_engine::transactions::{Statistics, statistics};
use pontoon_testkit::serializability;

use self::bank::{Bank, Statement};
use super::clients::Client;
use super::faults::Faults;
use super::{Layout, Outcome, STEPS_PER_ROUND, World, shard_of};
use crate::node::Node;
use crate::trace::Trace;
use crate::world::Plan;

/// The events that most seeds must have.
pub(crate) const REQUIRED_COVERAGE: [&str; 4] = ["bank-writes", "bank-reads", "audits", "lmoves"];

pub(crate) fn run(plan: &Plan, dir: &Path) -> anyhow::Result<Outcome> {
    let layout = Layout {
        service: "sim",
        is_converted: scenarios::starts_without_shards(plan.seed),
        nodes_per_shard: 3,
    };
    let mut world = World::new(plan.seed, dir, layout, Trace::new(plan.print))?;
    world.nodes.iter_mut().for_each(Node::start);

    let is_async = plan.seed.is_multiple_of(8);
    let bank = Rc::new(Bank::new(&world.shared));
    let mut faults = Faults::of_transactions(!is_async);
    let statement = run_load(&mut world, &bank, &mut faults, plan, is_async);
    anyhow::ensure!(
        statement.is_some() || world.shared.has_violations(),
        "a shard has lost its primary without a fault"
    );

    if let Some(statement) = statement {
        match serializability::check(&bank.history.borrow(), &statement) {
            Some(violation) => world.shared.violate(format!("serializable: {violation}")),
            None => restored::check(&mut world, &bank, &statement, plan.seed, dir)?,
        }
    }
    Ok(world.into_outcome(&faults))
}

/// Returns the final state of the accounts, or `None` after a violation.
fn run_load(
    world: &mut World,
    bank: &Rc<Bank>,
    faults: &mut Faults,
    plan: &Plan,
    is_async: bool,
) -> Option<Statement> {
    world.complete("the service does not start", bank.clone().open(is_async))?;
    scenarios::play(world, bank, plan.seed)?;

    world.local.spawn_local(workload::run(bank.clone()));
    for _ in 0..plan.steps / STEPS_PER_ROUND {
        world.round();
        world.change_goal(&[2, 3]);
        faults.tick(world);
        if world.shared.has_violations() {
            return None;
        }
    }

    // The idle clients stay connected, so closing them cannot be what releases their locks.
    world.shared.is_stopping.set(true);
    world.converge();
    world.run_until("rest: the clients do not stop", |_| bank.is_idle());
    let client = Client::new(&world.shared, false);
    settle(world, bank, client)
}

/// Waits until all transactions have ended, and reads the accounts.
fn settle(world: &mut World, bank: &Rc<Bank>, client: Client) -> Option<Statement> {
    let audit = bank.clone().final_audit(client);
    let statement = world.complete("rest: the accounts cannot be read", audit)?;

    let failure = "leftovers: a lock, an intent or a decision outlives its transaction";
    let is_clean = |world: &World| world.nodes.iter().all(holds_nothing);
    world.run_until(failure, is_clean).then_some(statement)
}

fn statistics_of(node: &Node) -> Option<Statistics> {
    Some(statistics(&node.handles()?.server.engine.lock()))
}

fn holds_nothing(node: &Node) -> bool {
    let held = |now: Statistics| now.locked_keys + now.waiting + now.intents + now.decisions;
    statistics_of(node).map(held) == Some(0)
}

impl World {
    /// Whether a node has prepared a transaction that it has not finished.
    pub(super) fn has_intent(&self, id: u64) -> bool {
        let node = self.nodes.iter().find(|node| node.id == id);
        node.and_then(statistics_of)
            .is_some_and(|now| now.intents > 0)
    }

    fn primary_of(&self, shard: u16) -> Option<u64> {
        let mut primaries = self.primaries().into_iter().map(|(id, _)| id);
        primaries.find(|id| shard_of(*id) == shard)
    }
}
