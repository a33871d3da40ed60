//! The thread of one workload in one round.
//!
//! Invariant: no name is used twice. A write with an unknown outcome may still run after its
//! connection has closed, so a workload continues with other keys.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::{Duration, Instant};

use anyhow::ensure;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::Run;
use super::client::{Client, Interrupted};
use super::service::{RECOVERY_TIMEOUT, wait_for};

/// The pause between two steps, which leaves CPU time to the nodes.
pub(super) const STEP_INTERVAL: Duration = Duration::from_millis(10);
const IDLE_INTERVAL: Duration = Duration::from_millis(100);
const RECONNECT_INTERVAL: Duration = Duration::from_millis(200);

pub(super) struct Progress {
    name: &'static str,
    steps: AtomicU64,
    has_failed: AtomicBool,
}

impl Progress {
    pub(super) fn new(name: &'static str) -> Progress {
        Progress {
            name,
            steps: AtomicU64::new(0),
            has_failed: AtomicBool::new(false),
        }
    }
}

/// Waits until each workload has started and completed a step, or has reported a difference.
pub(super) fn wait_for_steps(workloads: &[Progress]) -> anyhow::Result<()> {
    let goals: Vec<u64> = workloads
        .iter()
        .map(|workload| workload.steps.load(SeqCst) + 2)
        .collect();
    wait_for("the workloads", || {
        for (workload, goal) in workloads.iter().zip(&goals) {
            let is_done = workload.steps.load(SeqCst) >= *goal || workload.has_failed.load(SeqCst);
            ensure!(is_done, "no progress in {}", workload.name);
        }
        Ok(())
    })
}

pub(super) struct Worker<'a> {
    pub run: &'a Run,
    pub rng: StdRng,
    progress: &'a Progress,
    prefix: String,
    names_used: u64,
    last_success: Instant,
}

impl<'a> Worker<'a> {
    pub(super) fn new(run: &'a Run, progress: &'a Progress, prefix: String, seed: u64) -> Self {
        Worker {
            run,
            rng: StdRng::seed_from_u64(seed),
            progress,
            prefix,
            names_used: 0,
            last_success: Instant::now(),
        }
    }

    pub(super) fn run(mut self, workload: fn(&mut Worker<'_>) -> anyhow::Result<()>) {
        if let Err(error) = workload(&mut self) {
            self.run.report(self.progress.name, &error);
            self.progress.has_failed.store(true, SeqCst);
        }
    }

    pub(super) fn connect(&self, resp: u8) -> anyhow::Result<Client<'a>> {
        Client::connect(self.run, resp)
    }

    pub(super) fn new_name(&mut self) -> String {
        self.names_used += 1;
        format!("{}n{}", self.prefix, self.names_used)
    }

    /// An unused key with a random hash tag.
    pub(super) fn new_key(&mut self) -> String {
        format!("{{{}}}{}", self.rng.random::<u16>(), self.new_name())
    }

    pub(super) fn is_running(&self) -> bool {
        !self.run.is_round_over.load(SeqCst)
    }

    /// Counts a step whose effect the workload has checked.
    pub(super) fn complete_step(&mut self) {
        self.progress.steps.fetch_add(1, SeqCst);
        self.run.effects.add(self.progress.name, 1);
        self.last_success = Instant::now();
        std::thread::sleep(STEP_INTERVAL);
    }

    /// Lets the faults go on, for a workload that is waiting for one.
    pub(super) fn complete_idle_step(&mut self) {
        self.progress.steps.fetch_add(1, SeqCst);
        self.last_success = Instant::now();
        std::thread::sleep(IDLE_INTERVAL);
    }

    /// Calls `session`, which opens its own connections, until no fault interrupts it.
    pub(super) fn retry(
        &mut self,
        mut session: impl FnMut(&mut Self) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        self.last_success = Instant::now();
        loop {
            match session(self) {
                Err(error) if error.is::<Interrupted>() => ensure!(
                    self.last_success.elapsed() < RECOVERY_TIMEOUT,
                    "no success for {RECOVERY_TIMEOUT:?}: {error:#}"
                ),
                result => return result,
            }
            std::thread::sleep(RECONNECT_INTERVAL);
        }
    }
}
