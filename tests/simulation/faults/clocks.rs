//! Steps and drifts of the wall clocks, and an operator's corrections of cluster time. They have a
//! schedule of their own, so that they overlap all other faults.
//!
//! In three of five seeds, only one clock at a time is wrong. In the others, all clocks also step
//! together. Those steps are shorter than the TTL of the keys that must outlast a run, because
//! cluster time is set from the wall clocks if all machines reboot.

use std::time::{Duration, Instant};

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use pontoon_engine::clock;

use super::CLOCK_SKEW_US;
use crate::world::World;

/// The time between two events. It exceeds the age of a node's readings of the wall clocks, so that
/// two clocks that are wrong one after the other never look like a majority.
const INTERVAL_MS: std::ops::Range<u64> = 1500..4000;
/// The largest step of all clocks together.
const COMMON_STEP_MAX_US: i64 = 60_000_000;
/// The largest drift of a wrong clock: 10 %.
const DRIFT_MAX_PPM: i64 = 100_000;

pub(super) struct ClockFaults {
    rng: SmallRng,
    next_at: Instant,
}

impl ClockFaults {
    pub(super) fn new(seed: u64) -> ClockFaults {
        ClockFaults {
            rng: SmallRng::seed_from_u64(seed),
            next_at: Instant::now() + Duration::from_millis(INTERVAL_MS.end),
        }
    }

    /// Injects the next event, if it is due. `victim` is the index of a running node.
    pub(super) fn inject(&mut self, world: &mut World, victim: usize) {
        self.next_at = Instant::now() + Duration::from_millis(self.rng.random_range(INTERVAL_MS));
        let kinds = if world.seed() % 5 < 2 { 6 } else { 2 };
        match self.rng.random_range(0..kinds) {
            0 => {
                let step_us = [CLOCK_SKEW_US, -CLOCK_SKEW_US][self.rng.random_range(0..2)];
                skew_one(world, victim, step_us, 0);
            }
            1 => {
                let drift_ppm = self.rng.random_range(-DRIFT_MAX_PPM..=DRIFT_MAX_PPM);
                skew_one(world, victim, 0, drift_ppm);
            }
            2 | 3 => {
                let step_us = self
                    .rng
                    .random_range(-COMMON_STEP_MAX_US..=COMMON_STEP_MAX_US);
                skew_all(world, step_us);
            }
            _ => correct(world),
        }
    }

    pub(super) fn is_due(&self) -> bool {
        self.next_at <= Instant::now()
    }
}

fn skew_one(world: &mut World, index: usize, step_us: i64, drift_ppm: i64) {
    let id = world.nodes[index].id;
    world.trace.record(|| {
        format!("fault: node {id}: its wall clock is off by {step_us} us and {drift_ppm} ppm")
    });
    world.coverage.clock_jumps += u64::from(step_us != 0);
    world.coverage.clock_drifts += u64::from(drift_ppm != 0);
    world.reset_clocks();
    world.nodes[index].clocks.set_skew(step_us, drift_ppm);
}

fn skew_all(world: &mut World, step_us: i64) {
    let text = format!("fault: all wall clocks are off by {step_us} us");
    world.trace.record(|| text);
    world.coverage.clock_jumps += 1;
    world.clients.observed.lock().locks.majority_was_wrong = true;
    for node in &world.nodes {
        node.clocks.set_skew(step_us, 0);
    }
}

/// Asks every node to correct cluster time. Only a primary does, even one that has been replaced.
fn correct(world: &mut World) {
    for handles in world.nodes.iter().filter_map(|node| node.handles()) {
        let engine = &handles.server.engine;
        if !engine.pause.active()
            && let Ok(step_ms) = clock::correct(&mut engine.lock())
            && step_ms != 0
        {
            let text = format!("cluster time is corrected by {step_ms} ms");
            world.trace.record(|| text);
            world.coverage.corrections += 1;
        }
    }
}
