//! The simulation of one seed: its nodes, clients and main loop.
//!
//! A step is one host's turn, in which its tasks are polled a limited number of times while time
//! stands still. In a round, every host takes a turn in random order. Time advances by one to three
//! milliseconds between rounds.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use openraft::rt::WatchReceiver as _;
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use pontoon_engine::clock::ClusterClock;

use crate::clients::Clients;
use crate::coverage::Coverage;
use crate::faults::{self, Faults};
use crate::invariants::Invariants;
use crate::net::Net;
use crate::node::{self, Node, Tiered};
use crate::rows;
use crate::trace::Trace;

/// The parameters of a run.
pub(crate) struct Plan {
    pub seed: u64,
    pub steps: u64,
    pub print: bool,
    /// Whether the cluster starts with one node instead of three.
    pub single: bool,
}

/// The complete state of one simulation.
pub(crate) struct World {
    pub rng: SmallRng,
    pub net: Net,
    pub trace: Trace,
    pub nodes: Vec<Node>,
    pub clients: Clients,
    pub coverage: Coverage,
    /// The invariant violations found so far.
    pub violations: Vec<String>,
    seed: u64,
    dir: std::path::PathBuf,
}

/// How soon a node must detect a corrupt disk. It reads all of its files when it starts.
const CORRUPTION_TIMEOUT: Duration = Duration::from_millis(50);
/// How long the cluster may take to converge after the last fault.
const CONVERGE_TIMEOUT: Duration = Duration::from_secs(60);

/// How often a node's process has set cluster time from the wall clocks.
fn time_guesses(node: &Node) -> u64 {
    node.handles().map_or(0, |handles| {
        ClusterClock::of(&handles.server.engine).starts_from_wall_clocks()
    })
}

impl World {
    /// Creates the nodes, without starting them, and the clients.
    pub(crate) fn new(plan: &Plan, dir: &Path) -> World {
        let mut rng = SmallRng::seed_from_u64(plan.seed);
        let trace = Trace::new(plan.print);
        let net = Net::new(rng.random(), trace.clone());

        // Every third seed has two data nodes and a witness.
        let has_witness = plan.seed.is_multiple_of(3);
        let count = if plan.single { 1 } else { 3 };
        let members: Vec<_> = (1..=count)
            .map(|id| node::member_of(id, has_witness && id == 3))
            .collect();
        let nodes = (1..=count)
            .map(|id| {
                let dir = dir.join(id.to_string());
                let tiered = Tiered::of_seed(plan.seed);
                Node::new(id, dir, rng.random(), net.clone(), members.clone(), tiered)
            })
            .collect();

        let data = members.iter().filter(|m| m.data).map(|m| m.id).collect();
        let clients = Clients::start(rng.random(), &net, data, &trace);
        World {
            rng,
            net,
            trace,
            nodes,
            clients,
            coverage: Coverage::default(),
            violations: Vec::new(),
            seed: plan.seed,
            dir: dir.to_path_buf(),
        }
    }

    /// Injects faults for `plan.steps` steps, lets the cluster converge, and checks the histories.
    pub(crate) fn run(&mut self, plan: &Plan) {
        let mut invariants = Invariants::default();
        let mut faults = if plan.single {
            Faults::of_single_node(self.rng.random())
        } else {
            Faults::new(self.rng.random())
        };
        for node in &mut self.nodes {
            node.start();
        }
        // In half of the seeds, one clock is ahead from the start.
        if let Some(node) = self.nodes.get(plan.seed as usize % 6)
            && !plan.single
        {
            node.clocks.set_skew(faults::CLOCK_SKEW_US, 0);
        }

        let mut steps = 0;
        while steps < plan.steps && self.violations.is_empty() {
            steps += self.round();
            faults.tick(self);
            invariants.check(self);
        }

        if self.violations.is_empty() {
            self.converge(&mut invariants);
        }
        if self.violations.is_empty() {
            invariants.check_histories(self);
        }

        self.collect_coverage(&faults);
    }

    /// Copies the event counts of the clients, the network, the disks and `faults` into
    /// `self.coverage`.
    fn collect_coverage(&mut self, faults: &Faults) {
        let observed = self.clients.observed.lock();
        self.coverage.acknowledged = observed.acknowledged;
        self.coverage.unknown = observed.unknown;
        [self.coverage.execs, self.coverage.scripts] = observed.multi_key.transfers;
        self.coverage.standby_reads = observed.multi_key.standby_reads.len() as u64;
        self.coverage.messages = observed.messages;
        self.coverage.expiring = observed.fields.expiring;
        self.coverage.expired = observed.fields.expired;
        self.coverage.json_writes = observed.documents.confirmed.len() as u64;
        self.coverage.searches = observed.documents.searches;
        self.coverage.cold_reads = rows::COLD_READS.load(Ordering::Relaxed);
        self.coverage.faulty_reads = rows::FAULTY_READS.load(Ordering::Relaxed);
        self.coverage.locks = observed.locks.timed;
        self.coverage.time_guesses = observed.locks.guesses;

        [
            self.coverage.duplicate_appends,
            self.coverage.duplicate_votes,
        ] = self.net.replayed_counts();
        self.coverage.link_writes = self.net.inner().link_writes;
        [self.coverage.transfers, self.coverage.changes] = faults.completed();
        for (lost, failed) in self.nodes.iter().map(|n| n.disk.losses()) {
            self.coverage.losses += lost;
            self.coverage.failed_syncs += failed;
        }
    }

    /// Advances simulated time, and then polls the tasks of each running node and of the clients,
    /// in random order. Returns the number of hosts that were polled.
    pub(crate) fn round(&mut self) -> u64 {
        // Simulated time advances only here.
        std::thread::sleep(Duration::from_millis(self.rng.random_range(1..=3)));
        let mut order: Vec<usize> = (0..=self.nodes.len()).collect();
        order.shuffle(&mut self.rng);

        let mut steps = 0;
        for index in order {
            let Some(node) = self.nodes.get_mut(index) else {
                node::run_turn(&self.clients.runtime, &self.clients.local);
                steps += 1;
                continue;
            };

            let now = Instant::now();
            if node.restart_at.is_some_and(|at| at <= now) {
                let id = node.id;
                self.trace.record(|| format!("node {id} starts"));
                node.start();
                node.corrupt_since = node.is_lost.then_some(now);
            }
            if node.paused_until.is_some_and(|until| until > now) || !node.is_up() {
                continue;
            }

            steps += 1;
            let guesses = time_guesses(node);
            let exit_reason = node.run_turn();
            self.clients.observed.lock().locks.guesses +=
                time_guesses(node).saturating_sub(guesses);
            if let Some(handles) = node.handles().filter(|_| !node.witness) {
                let ledger = &mut self.clients.observed.lock().ledger;
                ledger.observe(node.id, &handles.server.engine.lock());

                let known = handles.group.raft.metrics().borrow_watched().last_log_index;
                let applied = handles.server.engine.lock().applied.0;
                self.coverage.direct += u64::from(applied > known.unwrap_or(0));
            }

            if node
                .corrupt_since
                .is_some_and(|at| at.elapsed() > CORRUPTION_TIMEOUT)
            {
                self.violations.push(format!(
                    "node {} started on a log with a flipped bit",
                    node.id
                ));
                node.corrupt_since = None;
            }

            if exit_reason.is_some() || node.disk.is_offline() {
                self.coverage.power_cuts += u64::from(node.disk.is_offline());
                let reason = exit_reason.unwrap_or_else(|| "its power went".into());
                // Remove the temporary directory's path from the message. It differs between runs,
                // and two runs of a seed must produce the same trace.
                let id = node.id;
                let reason = reason.replace(&*self.dir.to_string_lossy(), "…");
                self.trace.record(|| format!("node {id} is down: {reason}"));
                node.crash(true);
                node.restart_at =
                    Some(now + Duration::from_millis(self.rng.random_range(100..2500)));
                self.handle_exit(index, &reason);
            }
        }
        steps
    }

    /// Reports a node's exit as a violation, unless an injected fault explains it.
    fn handle_exit(&mut self, index: usize, reason: &str) {
        let expected = ["its power went", "the log stopped", "the power is off"];
        // A direct commit may fail only with the disk, and never disagree with Raft.
        let is_expected = expected.iter().any(|text| reason.contains(text))
            || reason.contains("Raft stopped") && !reason.contains("direct commit");
        let is_corrupt = reason.contains("corrupt")
            || reason.contains("checksum")
            || reason.contains("incomplete");

        if self.nodes[index].is_lost && is_corrupt {
            // The node detected the injected corruption. It stays down and is replaced.
            self.nodes[index].restart_at = None;
            self.nodes[index].corrupt_since = None;
            let id = self.nodes[index].id;
            self.clients.observed.lock().nodes.retain(|n| *n != id);
        } else if !is_expected || reason.contains("digest") {
            self.violations.push(format!(
                "exit: node {} ended: {reason}",
                self.nodes[index].id
            ));
        }
    }

    /// Heals all faults and restarts all nodes. The cluster must then converge in time.
    fn converge(&mut self, invariants: &mut Invariants) {
        self.trace.record(|| "no more faults".into());
        self.net.heal();
        self.reset_clocks();
        let now = Instant::now();
        for node in self.nodes.iter_mut().filter(|n| !n.is_lost) {
            node.paused_until = None;
            node.disk.set_slow(false);
            if !node.is_up() {
                node.restart_at = Some(now);
            }
        }

        // First, the cluster must acknowledge requests again.
        let acknowledged = self.clients.observed.lock().acknowledged;
        let makes_progress = |world: &mut World, _: &Invariants| {
            world.clients.observed.lock().acknowledged >= acknowledged + 50
        };
        if !self.run_until(invariants, "nothing is acknowledged", makes_progress) {
            return;
        }

        self.clients.observed.lock().stop = true;
        let done = Arc::new(Mutex::new(false));
        let net = self.net.clone();
        let trace = self.trace.clone();
        self.clients.read_all(&net, &trace, done.clone());

        let mut repaired_at = Instant::now();
        self.run_until(
            invariants,
            "the nodes do not agree",
            |world: &mut World, invariants: &Invariants| {
                if *done.lock() && invariants.has_converged(world) {
                    return true;
                }
                if repaired_at.elapsed() > Duration::from_secs(2) {
                    repaired_at = Instant::now();
                    faults::repair_membership(world);
                }
                false
            },
        );
    }

    /// Runs rounds until `done` returns true. Returns false after a violation, or after a timeout,
    /// which is reported with the message `timeout_message`.
    fn run_until(
        &mut self,
        invariants: &mut Invariants,
        timeout_message: &str,
        mut done: impl FnMut(&mut World, &Invariants) -> bool,
    ) -> bool {
        let started = Instant::now();
        while !done(self, invariants) {
            self.round();
            invariants.check(self);
            if started.elapsed() > CONVERGE_TIMEOUT {
                self.violations.push(format!(
                    "rest: {timeout_message} {} s after the last fault: {}",
                    CONVERGE_TIMEOUT.as_secs(),
                    self.describe()
                ));
            }
            if !self.violations.is_empty() {
                return false;
            }
        }
        true
    }

    /// Removes the skew from all wall clocks.
    pub(crate) fn reset_clocks(&self) {
        self.nodes.iter().for_each(|n| n.clocks.set_skew(0, 0));
    }

    /// Summarizes the state of each node, for error messages.
    pub(crate) fn describe(&self) -> String {
        let describe_node = |n: &Node| match n.handles() {
            None => format!(
                "node {} is {}",
                n.id,
                if n.is_up() { "starting" } else { "down" }
            ),
            Some(handles) => {
                let engine = handles.server.engine.lock();
                format!(
                    "node {}: {:?}, applied {:?}, last {:?}",
                    n.id,
                    engine.role,
                    engine.applied,
                    handles.group.log.last()
                )
            }
        };
        let all: Vec<_> = self.nodes.iter().map(describe_node).collect();
        all.join("; ")
    }

    /// Starts a node with a new ID and an empty disk. It is not a member yet.
    pub(crate) fn add_node(&mut self, witness: bool) {
        let id = self.nodes.iter().map(|n| n.id).max().unwrap_or(0) + 1;
        // A new witness needs the list of data nodes, which it consults before it joins.
        let mut members = Vec::new();
        if witness {
            let data = self.nodes.iter().filter(|n| !n.is_lost && !n.witness);
            members.extend(data.map(|n| node::member_of(n.id, false)));
            members.push(node::member_of(id, true));
        }

        let dir = self.dir.join(id.to_string());
        let seed = self.rng.random();
        let tiered = Tiered::of_seed(self.seed);
        let mut node = Node::new(id, dir, seed, self.net.clone(), members, tiered);
        node.start();
        self.nodes.push(node);
        if !witness {
            self.clients.observed.lock().nodes.push(id);
        }
    }

    pub(crate) fn seed(&self) -> u64 {
        self.seed
    }
}
