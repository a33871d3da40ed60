//! Tests of the rate of cluster time, its continuation by a new primary, and its correction.

use bytes::Bytes;

use pontoon_common::clock::Manual;
use pontoon_keyspace::types::Seed;

use super::wall_clocks::lower_median;
use super::*;
use crate::command::Settings;

const START_MS: u64 = 1_700_000_000_000;
const HOUR_MS: i64 = 3_600_000;

/// An engine with clocks of its own.
struct Node {
    engine: Arc<Engine>,
    time: Arc<Manual>,
    machine: Clock,
}

impl Node {
    fn new(boot_ms: u64, skew_ms: i64) -> Node {
        let keyspace = || {
            let mut keyspace = pontoon_keyspace::Keyspace::new(1, Seed::new(1, 2));
            keyspace.set_cluster_version(version::supported());
            keyspace
        };
        let time = Manual::new(boot_ms, START_MS.saturating_add_signed(skew_ms));
        let machine = Clock::new(time.clone());
        let engine = Engine::with_clock(keyspace(), Settings::default(), machine.clone());
        engine.lock().reset(keyspace(), Default::default(), (0, 0));
        Node {
            engine,
            time,
            machine,
        }
    }

    fn primary() -> (Node, Bytes) {
        let node = Node::new(1_000, 0);
        let open = node.engine.lock().open_epoch(1);
        node.apply(&open);
        (node, open)
    }

    fn apply(&self, payload: &Bytes) {
        let mut state = self.engine.lock();
        let index = state.applied.0 + 1;
        state.apply(index, 1, payload).unwrap();
    }

    fn clock(&self) -> &ClusterClock {
        ClusterClock::of(&self.engine)
    }

    /// A poll of `voters` clocks. Those that answer differ from this node's by `skews_ms`.
    fn poll(&self, voters: usize, skews_ms: &[i64]) -> WallClocks {
        let readings = skews_ms.iter().zip(1..).map(|(skew_ms, node)| WallReading {
            node,
            wall_us: self.machine.wall_us().saturating_add_signed(skew_ms * 1000),
            boot_us: self.machine.boottime_us(),
            delay_us: 0,
        });
        WallClocks {
            voters,
            readings: readings.collect(),
        }
    }

    /// Polls three voters twice a second, and returns the step that is due after `seconds`.
    fn due_after(&self, seconds: u64, skews_ms: &[i64]) -> Option<i64> {
        for _ in 0..2 * seconds {
            self.time.advance(500);
            self.clock().steer(self.poll(3, skews_ms));
        }
        self.clock().due_step_ms()
    }

    fn follow(&self, primary: &Node) {
        let sample = primary.clock().sample(true).unwrap();
        self.clock().observe(sample, self.machine.boottime_us());
    }

    fn cluster_ms(&self) -> u64 {
        let mut state = self.engine.lock();
        state.tick();
        cluster_ms(&state)
    }
}

#[test]
fn only_a_majority_of_the_voters_changes_the_rate() {
    let cases: [(usize, &[i64], u64); 9] = [
        (3, &[HOUR_MS, 0, 0], 10_000),
        (3, &[0, 0, -HOUR_MS], 10_000),
        (3, &[HOUR_MS, 0], 10_000),
        (3, &[-HOUR_MS, 0], 10_000),
        (3, &[HOUR_MS], 10_000),
        (2, &[HOUR_MS, 0], 10_000),
        (3, &[HOUR_MS, 0, HOUR_MS], 10_040),
        (1, &[-HOUR_MS], 9_960),
        (1, &[7], 10_007),
    ];
    for (voters, skews_ms, expected_ms) in cases {
        let (node, _) = Node::primary();
        for _ in 0..20 {
            node.clock().steer(node.poll(voters, skews_ms));
            node.time.advance(500);
        }
        let elapsed_ms = node.cluster_ms() - START_MS;
        assert_eq!(elapsed_ms, expected_ms, "{skews_ms:?} of {voters}");
    }
}

#[test]
fn a_new_primary_continues_through_a_long_outage() {
    let (primary, open) = Node::primary();
    let standby = Node::new(77_000, HOUR_MS);
    standby.apply(&open);
    standby.follow(&primary);

    standby.time.advance(600_000);
    let open = standby.engine.lock().open_epoch(2);
    standby.apply(&open);
    assert_eq!(standby.cluster_ms(), START_MS + 600_000);
    assert_eq!(standby.clock().starts_from_wall_clocks(), 0);
}

#[test]
fn a_slow_reply_does_not_replace_a_better_estimate() {
    let (primary, _) = Node::primary();
    let standby = Node::new(5_000, 0);
    standby.follow(&primary);

    let sent_us = standby.machine.boottime_us();
    let sample = primary.clock().sample(true).unwrap();
    standby.time.advance(400);
    standby.clock().observe(sample, sent_us);
    assert_eq!(standby.clock().report().skew_ms, 0);
}

#[test]
fn without_an_estimate_the_earlier_of_two_clocks_counts() {
    let node = Node::new(1_000, HOUR_MS);
    node.clock().fall_back_to(node.poll(3, &[0, -HOUR_MS]));
    let open = node.engine.lock().open_epoch(1);
    node.apply(&open);
    assert_eq!(node.cluster_ms(), START_MS);

    assert_eq!(lower_median(vec![3_607, 8, 7]), 8);
}

#[test]
fn a_correction_needs_a_majority_that_agrees() {
    let (node, _) = Node::primary();
    for skews_ms in [&[HOUR_MS][..], &[HOUR_MS, 0], &[HOUR_MS, 0, -HOUR_MS]] {
        node.clock().steer(node.poll(3, skews_ms));
        assert!(correct(&mut node.engine.lock()).is_err(), "{skews_ms:?}");
    }

    node.clock().steer(node.poll(3, &[HOUR_MS, 0, 0]));
    assert_eq!(correct(&mut node.engine.lock()).ok(), Some(0));

    node.clock().steer(node.poll(3, &[HOUR_MS, HOUR_MS]));
    node.engine.lock().ks.set_cluster_version(3);
    assert!(correct(&mut node.engine.lock()).is_err());
}

#[test]
fn a_step_forward_is_due_later_than_a_step_back() {
    for (step_ms, wait_s) in [(-HOUR_MS, 60), (HOUR_MS, 300)] {
        let (node, _) = Node::primary();
        let skews_ms = [step_ms, 0, step_ms];
        assert_eq!(node.due_after(wait_s, &skews_ms), None);
        assert_eq!(node.clock().trusted_wall_ms(), None);

        let due_ms = node.due_after(1, &skews_ms).unwrap();
        assert!(due_ms.abs_diff(step_ms) < 2000, "{due_ms}");
        let wall_ms = node.machine.wall_ms().saturating_add_signed(step_ms);
        assert_eq!(node.clock().trusted_wall_ms(), Some(wall_ms));

        correct(&mut node.engine.lock()).unwrap();
        assert_eq!(node.clock().due_step_ms(), None);
        assert_eq!(node.due_after(600, &skews_ms), None);
    }
}

#[test]
fn no_step_is_due_without_a_majority_that_agrees() {
    let cases: [&[i64]; 4] = [
        &[-HOUR_MS],
        &[-HOUR_MS, 0],
        &[-HOUR_MS, 0, 0],
        &[-HOUR_MS, -2 * HOUR_MS, -3 * HOUR_MS],
    ];
    for skews_ms in cases {
        let (node, _) = Node::primary();
        assert_eq!(node.due_after(600, skews_ms), None, "{skews_ms:?}");
    }
}

#[test]
fn the_wait_starts_again_unless_the_majority_was_only_briefly_absent() {
    let wrong = [-HOUR_MS; 3];
    let interruptions: [(u64, &[i64], bool); 4] = [
        (1, &[0; 3], false),
        (1, &[-2 * HOUR_MS; 3], false),
        (15, &[-HOUR_MS], false),
        (5, &[-HOUR_MS], true),
    ];
    for (seconds, skews_ms, is_due) in interruptions {
        let (node, _) = Node::primary();
        node.due_after(59, &wrong);
        assert_eq!(node.due_after(seconds, skews_ms), None);
        assert_eq!(node.due_after(30, &wrong).is_some(), is_due, "{skews_ms:?}");
    }
}

#[test]
fn a_correction_survives_a_leader_that_opens_before_applying_it() {
    for step_ms in [HOUR_MS, -HOUR_MS] {
        let (primary, open) = Node::primary();
        let standby = Node::new(9_000, 0);
        standby.apply(&open);
        standby.follow(&primary);

        primary.clock().steer(primary.poll(1, &[step_ms]));
        assert_eq!(correct(&mut primary.engine.lock()).ok(), Some(step_ms));
        let batch = primary.engine.lock().take_proposal().unwrap();

        let open = standby.engine.lock().open_epoch(2);
        standby.apply(&batch.payloads[0]);
        standby.apply(&open);
        assert!(standby.engine.leading());
        assert_eq!(standby.engine.lock().tick(), START_MS);
        let expected_ms = START_MS.saturating_add_signed(step_ms);
        assert_eq!(standby.cluster_ms(), expected_ms);
    }
}

#[test]
fn a_correction_that_does_not_commit_is_undone() {
    let (node, _) = Node::primary();
    node.clock().steer(node.poll(1, &[-HOUR_MS]));
    correct(&mut node.engine.lock()).unwrap();
    assert_eq!(node.clock().report().error_ms, 0);

    node.engine.lock().end_epoch();
    assert_eq!(node.cluster_ms(), START_MS);
    assert_eq!(node.clock().report().error_ms, HOUR_MS);
}
