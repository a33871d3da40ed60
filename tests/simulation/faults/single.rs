//! The schedule of a single node, which gains and loses a standby by turns, amid other faults.
//!
//! Invariant: a standby is shut down only after its removal has committed.

use std::ops::Range;
use std::time::{Duration, Instant};

use openraft::rt::WatchReceiver as _;
use rand::RngExt;
use tonic::Request;

use pontoon_proto::admin_server::Admin as _;
use pontoon_proto::{NodeRequest, PromoteRequest};
use pontoon_raft::admin::Service;

use super::members::add_request;
use super::{Faults, POWER_CUT, RETRIES_MAX};
use crate::node::NodeHandles;
use crate::world::World;

/// How often the primary is asked for the next step of a membership change.
const STEP_INTERVAL: Duration = Duration::from_millis(150);
/// For how many of those steps a primary is to be alone, and to have a standby.
const ALONE_STEPS: Range<u32> = 8..30;
const REPLICATED_STEPS: Range<u32> = 2..12;
/// The time between two faults. It leaves time to serve, because every crash is an outage here.
pub(super) const FAULT_INTERVAL_MS: Range<u64> = 300..4000;

pub(super) struct Resizing {
    wants_standby: bool,
    steps_left: u32,
    step_at: Instant,
}

impl Faults {
    /// Creates the schedule of a cluster that starts with one node.
    pub(crate) fn of_single_node(seed: u64) -> Faults {
        Faults {
            initial: vec![POWER_CUT],
            retries: RETRIES_MAX,
            may_have_single_voter: true,
            next_fault_at: Instant::now() + Duration::from_secs(4),
            resizing: Some(Resizing {
                wants_standby: false,
                steps_left: ALONE_STEPS.end / 2,
                step_at: Instant::now(),
            }),
            ..Faults::new(seed)
        }
    }

    /// Takes the next step toward the wanted number of nodes, if it is due.
    pub(super) fn resize(&mut self, world: &mut World) {
        let now = Instant::now();
        let leader = self.leader(world);
        let resizing = self.resizing.as_mut().filter(|r| r.step_at <= now);
        let Some((resizing, (index, handles))) = resizing.zip(leader) else {
            return;
        };

        resizing.step_at = now + STEP_INTERVAL;
        resizing.steps_left -= 1;
        if resizing.steps_left == 0 {
            resizing.wants_standby = !resizing.wants_standby;
            let steps = if resizing.wants_standby {
                REPLICATED_STEPS
            } else {
                ALONE_STEPS
            };
            resizing.steps_left = self.rng.random_range(steps);
        }

        let other = (0..world.nodes.len()).find(|i| *i != index && !world.nodes[*i].is_lost);
        match (resizing.wants_standby, other) {
            (true, None) => world.add_node(false),
            (true, Some(other)) => world.nodes[index].spawn(grow(handles, world.nodes[other].id)),
            (false, _) => shrink(world, index, handles, other),
        }
    }
}

async fn grow(handles: NodeHandles, id: u64) {
    let admin = Service(handles.group);
    let _ = admin
        .add_learner(Request::new(add_request(id, false)))
        .await;
    let _ = admin
        .promote(Request::new(PromoteRequest { id, lag_max: 0 }))
        .await;
}

/// Asks the node at `leader` to remove another member. If there is none, shuts down `other`.
fn shrink(world: &mut World, leader: usize, handles: NodeHandles, other: Option<usize>) {
    let metrics = handles.group.raft.metrics().borrow_watched().clone();
    let stored = &metrics.membership_config;
    let mut members = stored.membership().nodes().map(|(id, _)| *id);

    if let Some(id) = members.find(|id| *id != handles.group.id) {
        world.nodes[leader].spawn(async move {
            let request = Request::new(NodeRequest { id });
            let _ = Service(handles.group).remove(request).await;
        });
    } else if let Some(other) = other
        && *stored.log_id() <= metrics.last_applied
    {
        let node = &mut world.nodes[other];
        let id = node.id;
        node.crash(false);
        node.is_lost = true;
        node.restart_at = None;

        world.clients.observed.lock().nodes.retain(|n| *n != id);
        world.coverage.retired += 1;
        world.trace.record(|| format!("node {id} is shut down"));
    }
}
