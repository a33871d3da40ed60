//! The simulation of a service with a standby in another region, whose roles change under faults.
//!
//! `operator` promotes and partitions the regions, and `supervisor` gives them new copies, while
//! `faults` hits their nodes. `invariants` watches the nodes, and `history` and `locks` check what
//! the clients see.
//!
//! The seed chooses each region's plan, the tiering, whether some writes are asynchronous, the
//! distance between the regions, and how far their wall clocks differ.

mod clients;
mod faults;
mod history;
mod invariants;
mod link;
mod locks;
mod operator;
mod supervisor;

use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use tokio::runtime::Runtime;
use tokio::task::LocalSet;

use pontoon_engine::region;

pub(crate) use self::link::Site;

use self::clients::Shared;
use self::faults::Faults;
use self::invariants::Invariants;
use self::link::Endpoints;
use crate::net::Net;
use crate::node::{self, Node, NodeHandles};
use crate::shards::Outcome;
use crate::trace::Trace;
use crate::world::Plan;

/// The events that most seeds must have.
pub(crate) const REQUIRED_COVERAGE: [&str; 7] = [
    "planned",
    "forced",
    "outages",
    "copies",
    "mirrored",
    "large-writes",
    "carried-ttls",
];
/// The turns of a round with one Raft group, so that `--steps` stands for the same simulated time.
const STEPS_PER_ROUND: u64 = 4;
/// How far the second region's wall clocks may be ahead of the first's, or behind.
const SKEWS_US: [i64; 3] = [700_000, 20_000_000, 3_600_000_000];
/// How long any one step of the operator may take, with all the faults that delay it.
const STEP_TIMEOUT: Duration = Duration::from_secs(90);

/// One of the two regions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Side {
    First,
    Second,
}

impl Side {
    const BOTH: [Side; 2] = [Side::First, Side::Second];

    fn other(self) -> Side {
        match self {
            Side::First => Side::Second,
            Side::Second => Side::First,
        }
    }

    /// The region's hosts: that of its supervisor, and then those of up to three nodes.
    fn hosts(self) -> [u64; 4] {
        [0, 1, 2, 3].map(|number| 10 * (self as u64 + 1) + number)
    }

    fn of(host: u64) -> Side {
        Side::BOTH[host as usize / 10 - 1]
    }
}

/// Each host of the first region with each of the second, in both directions.
fn long_links() -> impl Iterator<Item = (u64, u64)> {
    let near = Side::BOTH.into_iter().flat_map(Side::hosts);
    near.flat_map(|from| Side::of(from).other().hosts().map(|to| (from, to)))
}

/// Ends a run early. Its violation has been recorded.
struct Violated;

struct World {
    seed: u64,
    dir: PathBuf,
    rng: SmallRng,
    net: Net,
    trace: Trace,
    nodes: Vec<Node>,
    endpoints: Endpoints,
    /// The error of each region's wall clocks.
    skews_us: [i64; 2],
    runtime: Runtime,
    local: LocalSet,
    shared: Rc<Shared>,
    faults: Faults,
    invariants: Invariants,
    /// The region that the operator has last made the source.
    source: Side,
    clusters_created: u64,
    steps: u64,
}

pub(crate) fn run(plan: &Plan, dir: &Path) -> anyhow::Result<Outcome> {
    let mut world = World::new(plan, dir)?;
    for event in REQUIRED_COVERAGE {
        world.shared.add(event, 0);
    }

    let is_complete = world.operate(plan.steps).is_ok();
    assert!(is_complete || world.shared.has_violations());

    let violations = world.shared.violations.take();
    let outcome = (violations, world.trace.clone(), world.shared.coverage());
    std::mem::forget(world);
    Ok(outcome)
}

impl World {
    /// Creates a world without nodes.
    fn new(plan: &Plan, dir: &Path) -> anyhow::Result<World> {
        let mut rng = SmallRng::seed_from_u64(plan.seed);
        let trace = Trace::new(plan.print);
        let net = Net::new(rng.random(), trace.clone());
        let distance = Duration::from_millis(rng.random_range(2..=40));
        long_links().for_each(|(from, to)| net.set_distance(from, to, distance));

        let skew_us = SKEWS_US.choose(&mut rng).copied().unwrap_or_default();
        let skew_us = if rng.random() { skew_us } else { -skew_us };
        trace.record(|| format!("the regions are {distance:?} apart, and {skew_us} us by clock"));

        Ok(World {
            seed: plan.seed,
            dir: dir.into(),
            nodes: Vec::new(),
            endpoints: Endpoints::default(),
            skews_us: [0, skew_us],
            runtime: tokio::runtime::Builder::new_current_thread()
                .enable_time()
                .build()?,
            local: LocalSet::new(),
            shared: Rc::new(Shared::new(rng.random(), net.clone(), trace.clone())),
            faults: Faults::default(),
            invariants: Invariants::default(),
            source: Side::First,
            clusters_created: 0,
            steps: 0,
            rng,
            net,
            trace,
        })
    }

    /// Advances simulated time, gives every host a turn, and checks the invariants.
    fn round(&mut self) -> Result<(), Violated> {
        std::thread::sleep(Duration::from_millis(self.rng.random_range(1..=3)));
        self.steps += STEPS_PER_ROUND;
        let mut order: Vec<usize> = (0..=self.nodes.len()).collect();
        order.shuffle(&mut self.rng);

        for index in order {
            if index == self.nodes.len() {
                node::run_turn(&self.runtime, &self.local);
            } else {
                self.run_node(index);
            }
        }

        for side in Side::BOTH {
            let primary = self.primary(side).map(|(node, _)| node.id);
            self.endpoints.route(side, primary);
        }
        self.invariants.check(&self.nodes, &self.shared);
        self.inject_faults();

        if self.shared.has_violations() {
            return Err(Violated);
        }
        Ok(())
    }

    fn run_node(&mut self, index: usize) {
        let node = &mut self.nodes[index];
        let id = node.id;
        let now = Instant::now();
        if node.restart_at.is_some_and(|at| at <= now) {
            self.trace.record(|| format!("node {id} starts"));
            node.start();
        }
        if !node.is_up() || node.paused_until.is_some_and(|until| until > now) {
            return;
        }

        let exit_reason = node.run_turn();
        self.invariants.observe(node, &self.shared);

        if node.disk.is_offline() {
            self.trace.record(|| format!("node {id} loses power"));
            self.shared.count("torn-writes");
            node.crash(true);
            node.restart_at = Some(now + Duration::from_millis(self.rng.random_range(50..1500)));
        } else if let Some(reason) = exit_reason {
            self.shared
                .violate(format!("exit: node {id} ended: {reason}"));
        }
    }

    fn nodes_mut(&mut self, side: Side) -> impl Iterator<Item = &mut Node> {
        let nodes = self.nodes.iter_mut();
        nodes.filter(move |node| Side::of(node.id) == side)
    }

    /// The node to which a region's endpoint leads. If none has a lease, that may be a deposed one.
    fn primary(&self, side: Side) -> Option<(&Node, NodeHandles)> {
        let nodes = self.nodes.iter().filter(|node| Side::of(node.id) == side);
        let running = nodes.filter_map(|node| Some((node, node.handles()?)));
        running
            .filter(|(node, handles)| !node.witness && handles.server.engine.leading())
            .max_by_key(|(_, handles)| handles.server.engine.lease_valid())
    }

    /// What a region's primary knows about the pair, including changes that have yet to commit.
    fn status(&self, side: Side) -> Option<region::Status> {
        let (_, handles) = self.primary(side)?;
        let engine = &handles.server.engine;
        engine.lease_valid().then(|| region::status(&engine.lock()))
    }

    /// Runs rounds for a random number of milliseconds.
    fn run_for(&mut self, ms: std::ops::Range<u64>) -> Result<(), Violated> {
        let until = Instant::now() + Duration::from_millis(self.rng.random_range(ms));
        while Instant::now() < until {
            self.round()?;
        }
        Ok(())
    }

    /// Runs rounds until `is_done`. A timeout is the violation `failure`.
    fn run_until(
        &mut self,
        failure: &str,
        mut is_done: impl FnMut(&World) -> bool,
    ) -> Result<(), Violated> {
        self.retry(failure, |world| Ok(is_done(world).then_some(())))
    }

    /// Repeats `attempt` after each round until it has a result. A timeout is the violation
    /// `failure`.
    fn retry<T>(
        &mut self,
        failure: &str,
        mut attempt: impl FnMut(&mut World) -> Result<Option<T>, Violated>,
    ) -> Result<T, Violated> {
        let deadline = Instant::now() + STEP_TIMEOUT;
        while Instant::now() < deadline {
            if let Some(result) = attempt(self)? {
                return Ok(result);
            }
            self.round()?;
        }
        Err(self.fail(failure))
    }

    /// Records a violation, with the state of both regions.
    fn fail(&self, failure: &str) -> Violated {
        let states = Side::BOTH.map(|side| self.status(side));
        self.shared.violate(format!("{failure}: {states:?}"));
        Violated
    }

    /// Runs rounds until a task on the clients' host has finished.
    fn complete<T: 'static>(
        &mut self,
        failure: &str,
        task: impl Future<Output = T> + 'static,
    ) -> Result<T, Violated> {
        let task = self.local.spawn_local(task);
        self.run_until(failure, |_| task.is_finished())?;

        let result = task.now_or_never().and_then(Result::ok);
        result.ok_or_else(|| self.fail(failure))
    }
}
