//! The simulation of a service with three shards, whose slots move back and forth under faults.
//!
//! It checks that no slot has two owners, that hidden keys are counted exactly, that histories are
//! linearizable, that pipelines keep their order, that scans are complete, that moves finish, and
//! that a restore to any time is whole.
//!
//! Odd seeds start as a service without shards. Every fourth seed has asynchronous writes and no
//! failover, so that it must lose nothing either. In half of the seeds, moves wait for archives.

mod clients;
mod controller;
mod faults;
mod membership;
mod restores;
pub(crate) mod transactions;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use rand::rngs::SmallRng;
use rand::seq::{IteratorRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use tokio::runtime::Runtime;
use tokio::task::{JoinHandle, LocalSet};

use pontoon_keyspace::shard::{self, Hidden, Ownership, Phase, SlotMap};
use pontoon_resp::slot;

pub(crate) use self::membership::Membership;

use self::clients::{Client, Shared};
use self::restores::Archive;
use crate::invariants::linearizable;
use crate::net::Net;
use crate::node::{self, Node, Tiered};
use crate::trace::Trace;
use crate::world::Plan;

const SHARDS: u16 = 3;
/// The events that most seeds must have.
pub(crate) const REQUIRED_COVERAGE: [&str; 4] = ["moves", "scans", "pipelines", "restores"];
/// The turns of a round without shards, so that `--steps` stands for the same simulated time.
const STEPS_PER_ROUND: u64 = 4;
/// The largest error of a shard's clocks, which is half the difference that a move accepts.
const SKEW_MAX_US: i64 = 100_000;
/// The number of pipelines that may wait for a handover.
const BURSTS_MAX: usize = 24;
const CONVERGE_TIMEOUT: Duration = Duration::from_secs(60);

/// The violations, the trace, and how often each kind of event has occurred.
pub(crate) type Outcome = (Vec<String>, Trace, Vec<(&'static str, u64)>);

/// How a simulated service is set up.
#[derive(Clone, Copy)]
struct Layout {
    /// The start of the shards' cluster IDs.
    service: &'static str,
    /// Whether the service starts without shards.
    is_converted: bool,
    nodes_per_shard: usize,
}

struct World {
    layout: Layout,
    rng: SmallRng,
    net: Net,
    trace: Trace,
    nodes: Vec<Node>,
    runtime: Runtime,
    local: LocalSet,
    shared: Rc<Shared>,
    archives: Vec<Archive>,
    /// The versions of the slot map that have been seen.
    versions: BTreeSet<u64>,
    /// The target of each attempt at a move, by its epoch.
    attempts: BTreeMap<u64, u16>,
}

/// The IDs of a shard's nodes. The last is a witness.
fn nodes_of(shard: u16) -> [u64; 3] {
    [1, 2, 3].map(|number| u64::from(shard) * 10 + number)
}

fn shard_of(node: u64) -> u16 {
    (node / 10) as u16
}

pub(crate) fn run(plan: &Plan, dir: &Path) -> anyhow::Result<Outcome> {
    let layout = Layout {
        service: "sim",
        is_converted: plan.seed % 2 == 1,
        nodes_per_shard: 3,
    };
    let mut world = World::new(plan.seed, dir, layout, Trace::new(plan.print))?;
    world.nodes.iter_mut().for_each(Node::start);
    for event in REQUIRED_COVERAGE {
        world.shared.add(event, 0);
    }

    let is_async = plan.seed.is_multiple_of(4);
    clients::start(&world.local, &world.shared, is_async);

    let mut faults = faults::Faults::new(!is_async);
    if world.run_until("the service does not start", |world| {
        world.shared.is_filled.get()
    }) {
        world.start_controller(plan.seed % 8 < 4);
        let mut bursts = Vec::new();
        for _ in 0..plan.steps / STEPS_PER_ROUND {
            world.round();
            world.check_hidden_keys();
            world.change_goal(&[1, 2, 3]);
            world.start_burst(&mut bursts);
            faults.tick(&mut world);
            if world.shared.has_violations() {
                break;
            }
        }
    }
    world.converge();
    let read = clients::read_all(world.shared.clone());
    if world
        .complete("rest: the keys cannot be read", read)
        .is_some()
    {
        let mut violations = world.shared.violations.borrow_mut();
        linearizable::check(&world.shared.histories.borrow(), &mut violations);
        let restores = restores::check(&world.archives, &mut violations)?;
        world.shared.add("restores", restores);
    }
    Ok(world.into_outcome(&faults))
}

impl World {
    /// Creates the nodes, without starting them.
    fn new(seed: u64, dir: &Path, layout: Layout, trace: Trace) -> anyhow::Result<World> {
        let mut rng = SmallRng::seed_from_u64(seed);
        let net = Net::new(rng.random(), trace.clone());
        let directory = membership::write_directory(dir, layout)?;

        let mut nodes = Vec::new();
        for number in 0..SHARDS {
            let ids = nodes_of(number);
            let members = ids.map(|id| node::member_of(id, id == ids[2]));
            let members = &members[..layout.nodes_per_shard];
            let skew_us = rng.random_range(-SKEW_MAX_US..=SKEW_MAX_US);
            for id in members.iter().map(|member| member.id) {
                let dir = dir.join(id.to_string());
                let tiered = if seed % 3 == 1 {
                    Tiered::Always
                } else {
                    Tiered::Never
                };
                let mut node = Node::new(
                    id,
                    dir.clone(),
                    rng.random(),
                    net.clone(),
                    members.to_vec(),
                    tiered,
                );
                node.shard = Some(Membership {
                    service: layout.service,
                    number,
                    directory: directory.clone(),
                    dir,
                });
                node.clocks.set_skew(skew_us, 0);
                nodes.push(node);
            }
        }

        Ok(World {
            shared: Rc::new(Shared::new(rng.random(), net.clone(), trace.clone())),
            runtime: tokio::runtime::Builder::new_current_thread()
                .enable_time()
                .build()?,
            local: LocalSet::new(),
            archives: (0..SHARDS).map(|_| Archive::new()).collect(),
            versions: Default::default(),
            attempts: Default::default(),
            layout,
            rng,
            net,
            trace,
            nodes,
        })
    }

    fn into_outcome(self, faults: &faults::Faults) -> Outcome {
        let mut coverage = self.shared.coverage();
        coverage.extend([
            ("moves", self.versions.len().saturating_sub(1) as u64),
            ("attempts", self.attempts.len() as u64),
            ("faults", faults.injected),
        ]);

        let outcome = (self.shared.violations.take(), self.trace.clone(), coverage);
        std::mem::forget(self);
        outcome
    }

    fn start_controller(&self, has_archives: bool) {
        let shared = || self.shared.clone();
        self.local
            .spawn_local(controller::set_goals(shared(), has_archives));
        if has_archives {
            self.local
                .spawn_local(controller::archive_targets(shared()));
        }
    }

    /// Advances simulated time, and gives every host a turn.
    fn round(&mut self) {
        std::thread::sleep(Duration::from_millis(self.rng.random_range(1..=3)));
        let mut order: Vec<usize> = (0..=self.nodes.len()).collect();
        order.shuffle(&mut self.rng);

        for index in order {
            let Some(node) = self.nodes.get_mut(index) else {
                node::run_turn(&self.runtime, &self.local);
                continue;
            };
            let now = Instant::now();
            if node.restart_at.is_some_and(|at| at <= now) {
                node.start();
            }
            if node.paused_until.is_some_and(|until| until > now) {
                continue;
            }

            if let Some(reason) = node.run_turn() {
                self.shared
                    .violate(format!("exit: node {} ended: {reason}", node.id));
            }
            if let Some(handles) = node.handles().filter(|_| !node.witness) {
                self.archives[usize::from(shard_of(node.id))].extend(&handles);
            }
        }

        if let Some(shard) = self.shared.to_archive.take()
            && let Err(error) = self.archives[usize::from(shard)].store()
        {
            self.shared.violate(format!("archive: {error:#}"));
        }
        self.check_owners();
    }

    /// The nodes that may serve as a primary now, with their state.
    fn primaries(&self) -> Vec<(u64, Option<Arc<Ownership>>)> {
        let state_of = |node: &Node| {
            let engine = &node.handles()?.server.engine;
            let core = engine.lock();
            let serves = core.is_serving() && engine.lease_valid();
            serves.then(|| (node.id, Ownership::of(&core.ks.system).cloned()))
        };
        self.nodes.iter().filter_map(state_of).collect()
    }

    fn check_owners(&mut self) {
        let primaries = self.primaries();
        let owners: Vec<_> = primaries.into_iter().filter_map(|(_, own)| own).collect();
        for own in &owners {
            let attempt = own.map.moving.map(|moving| (own.map.epoch, moving.target));
            self.attempts.extend(attempt);
            if self.versions.insert(own.map.version) && own.map.awaits_archive {
                self.check_archive(&own.map);
            }
        }

        // A move takes thousands of slots, so a sample finds it.
        for slot in (0..slot::COUNT).step_by(256) {
            let serves = |own: &&Arc<Ownership>| {
                own.owns(slot) && !(own.phase == Phase::Frozen && own.map.is_moving(slot))
            };
            let serving: Vec<u16> = owners.iter().filter(serves).map(|own| own.number).collect();
            if serving.len() > 1 {
                return self
                    .shared
                    .violate(format!("one owner: shards {serving:?} serve slot {slot}"));
            }
        }
    }

    /// DBSIZE subtracts the count of hidden keys, which only a move may therefore change.
    fn check_hidden_keys(&self) {
        for node in &self.nodes {
            let Some(handles) = node.handles() else {
                continue;
            };
            let core = handles.server.engine.lock();
            let counted = Hidden::of(&core.ks.system).count(0);
            if !core.is_serving() || counted == 0 {
                continue;
            }

            let keys = core.ks.keys(0);
            let found = keys.filter(|key| shard::is_hidden(&core.ks, key.name()));
            let found = found.count() as u64;
            if found != counted {
                let id = node.id;
                self.shared.violate(format!(
                    "hidden keys: node {id} has {found}, but counts {counted}"
                ));
            }
        }
    }

    /// The source deletes its copy after the move that has led to `map`. If the target is lost
    /// then, its archive has the only one.
    fn check_archive(&self, map: &SlotMap) {
        let Some(&target) = self.attempts.get(&(map.version - 1)) else {
            return;
        };
        if let Some(key) = self.archives[usize::from(target)].missing_key(target, map) {
            self.shared
                .violate(format!("archive: that of shard {target} lacks {key}"));
        }
    }

    /// Whether all shards have a primary with the slots of the current goal, and no leftovers.
    fn is_settled(&self) -> bool {
        let goal = self.shared.goal.get();
        let is_done = |(_, own): &(u64, Option<Arc<Ownership>>)| {
            own.as_ref().is_some_and(|own| {
                own.map.goal == goal && own.map.is_settled() && !own.has_leftovers
            })
        };
        self.primaries()
            .iter()
            .filter(|state| is_done(state))
            .count()
            == usize::from(SHARDS)
    }

    /// Chooses another of the `goals`, mostly after the last one has been reached.
    fn change_goal(&mut self, goals: &[u16]) {
        let odds = if self.is_settled() { 30 } else { 1500 };
        if self.rng.random_range(0..odds) == 0 {
            let current = self.shared.goal.get();
            let others = goals.iter().copied().filter(|goal| *goal != current);
            let goal = others.choose(&mut self.rng).unwrap_or(current);
            self.trace.record(|| format!("the goal is {goal} shards"));
            self.shared.goal.set(goal);
        }
    }

    /// Starts a pipeline at the target of a move, for a slot that is about to arrive there. The
    /// other pipelines wait for the frozen slots by then, so none would straddle the change.
    fn start_burst(&mut self, bursts: &mut Vec<JoinHandle<()>>) {
        bursts.retain(|burst| !burst.is_finished());
        if bursts.len() >= BURSTS_MAX || self.rng.random_range(0..3) != 0 {
            return;
        }

        for (node, own) in self.primaries() {
            let Some(own) = own.filter(|own| own.phase == Phase::Prepared) else {
                continue;
            };
            let mut keys = (0..100).map(|number| format!("burst:{number}"));
            if let Some(key) = keys.find(|key| own.map.is_moving(slot::of(key.as_bytes()))) {
                let client = Client::at(&self.shared, node);
                bursts.push(self.local.spawn_local(client.burst(key)));
            }
        }
    }

    /// Ends all faults. The moves must then finish.
    fn converge(&mut self) {
        // The goal may have become one shard before the conversion, which then never happens.
        if self.versions.is_empty() {
            self.shared.goal.set(SHARDS);
        }
        self.net.heal();
        for node in &mut self.nodes {
            node.paused_until = None;
            node.restart_at = node.restart_at.map(|_| Instant::now());
        }
        self.run_until("moves: they do not finish", World::is_settled);
    }

    /// Runs rounds until a task of the clients has finished. Returns `None` after a violation.
    fn complete<T: 'static>(
        &mut self,
        failure: &str,
        task: impl Future<Output = T> + 'static,
    ) -> Option<T> {
        let task = self.local.spawn_local(task);
        let is_finished = self.run_until(failure, |_| task.is_finished());
        task.now_or_never()?.ok().filter(|_| is_finished)
    }

    /// Runs rounds until `is_done`. Returns false after a violation, which a timeout is too.
    fn run_until(&mut self, failure: &str, is_done: impl Fn(&World) -> bool) -> bool {
        let started = Instant::now();
        while !self.shared.has_violations() && !is_done(self) {
            self.round();
            if started.elapsed() > CONVERGE_TIMEOUT {
                let describe = |(node, own): (u64, Option<Arc<Ownership>>)| {
                    (
                        node,
                        own.map(|own| (own.map.epoch, own.map.goal, own.phase, own.has_leftovers)),
                    )
                };
                let states: Vec<_> = self.primaries().into_iter().map(describe).collect();
                self.shared.violate(format!("{failure}: {states:?}"));
            }
        }
        !self.shared.has_violations()
    }
}
