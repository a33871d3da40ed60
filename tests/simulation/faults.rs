//! Schedules and injects random, overlapping faults.
//!
//! The faults are limited to those that the cluster must survive without losing a committed write:
//!
//! - Only one disk at a time is lost or corrupt. Its node is replaced under a new ID before another
//!   disk fails.
//! - Only one clock at a time is far off (see `clocks`). No clock is skewed once the cluster may
//!   have shrunk to one voter, because that node has no other clock to compare its own with.

mod clocks;
mod members;
mod single;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tonic::Request;

use pontoon_proto::NodeRequest;
use pontoon_proto::admin_server::Admin as _;
use pontoon_raft::admin::Service;

use self::clocks::ClockFaults;
pub(crate) use self::members::repair_membership;
use crate::ledger::leading_epoch;
use crate::node::NodeHandles;
use crate::world::World;

/// Maximum time to wait for the leader to have unreplicated writes before it is cut off from the
/// other nodes anyway.
const ISOLATION_WAIT_MAX: Duration = Duration::from_millis(500);
/// Maximum time that a killed node is kept down while waiting for the leader to purge the log
/// entries that the node needs, which forces a snapshot transfer.
const LAGGING_DOWN_MAX: Duration = Duration::from_secs(16);
/// The offset of a skewed wall clock: one hour.
pub(crate) const CLOCK_SKEW_US: i64 = 3_600_000_000;
/// [`Faults::inject`] selects a fault by a number from 0 to 99, and each kind of fault has a range
/// of these numbers. Each of the following constants is the first number of such a range.
const KILL: u32 = 0;
const POWER_CUT: u32 = 18;
const TRANSFER: u32 = 70;
const CHANGE_MEMBERS: u32 = 79;
const LOSE_DISK: u32 = 82;
const DEPOSE: u32 = 85;
/// Number of switchovers at the start of each run. They come first because few switchovers succeed
/// among the later, overlapping faults.
const INITIAL_TRANSFERS: usize = 4;
/// Maximum number of extra faults that are injected on purpose because an event that every run
/// should cover, such as a log truncation, has not occurred yet.
const RETRIES_MAX: u32 = 4;
/// The interval between two replays of duplicate requests.
const REPLAY_INTERVAL_MS: std::ops::Range<u64> = 50..1500;
/// How often the replacement of a lost node is requested.
const REPAIR_INTERVAL: Duration = Duration::from_secs(3);

/// The fault injector's schedule, and the faults that are in progress.
pub(crate) struct Faults {
    rng: SmallRng,
    next_fault_at: Instant,
    clocks: ClockFaults,
    /// When the last membership change started.
    members_changed_at: Option<Instant>,
    repaired_at: Instant,
    /// When duplicate requests are next replayed.
    replay_at: Instant,
    /// The ID of the leader that was last cut off from the other nodes. It is set only if that
    /// leader's successor is to be cut off too (see `isolate_successor`).
    deposed: Option<u64>,
    heal_at: Option<Instant>,
    disks_recover_at: Option<Instant>,
    /// The ID of a leader to isolate as soon as it has unreplicated writes, and the time at which
    /// it is isolated even without them.
    pending_isolation: Option<(u64, Instant)>,
    /// A node that is kept down until it needs a snapshot: its ID, its last log index, and the
    /// deadline for restarting it anyway.
    lagging: Option<(u64, u64, Instant)>,
    /// A stack of faults that are injected one at a time before the random ones, so that every seed
    /// covers the important cases.
    initial: Vec<u32>,
    /// Number of extra faults that were added to `initial` because a required event had not
    /// occurred yet.
    retries: u32,
    /// Whether this run has cut off a leader that had acknowledged an asynchronous write but not
    /// yet proposed it to Raft.
    has_cut_exposed: bool,
    /// Whether a node may have become the only voter.
    may_have_single_voter: bool,
    /// The numbers of successful leadership transfers and membership changes.
    completed: Arc<[AtomicU64; 2]>,
    /// Set if the cluster started with one node.
    resizing: Option<single::Resizing>,
}

impl Faults {
    /// Creates the fault schedule. The first fault is delayed so that the nodes can elect a leader.
    pub(crate) fn new(seed: u64) -> Faults {
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut initial = if rng.random() {
            vec![KILL, POWER_CUT, DEPOSE, POWER_CUT]
        } else {
            vec![POWER_CUT, DEPOSE, POWER_CUT, KILL]
        };
        let member = [None, Some(CHANGE_MEMBERS), Some(LOSE_DISK)][rng.random_range(0..3)];
        initial = member.into_iter().chain(initial).collect();
        initial.extend([TRANSFER; INITIAL_TRANSFERS]);

        Faults {
            clocks: ClockFaults::new(rng.random()),
            rng,
            initial,
            retries: 0,
            has_cut_exposed: false,
            may_have_single_voter: false,
            next_fault_at: Instant::now() + Duration::from_millis(1500),
            members_changed_at: None,
            repaired_at: Instant::now(),
            replay_at: Instant::now(),
            deposed: None,
            heal_at: None,
            disks_recover_at: None,
            pending_isolation: None,
            lagging: None,
            completed: Arc::default(),
            resizing: None,
        }
    }

    /// The numbers of successful leadership transfers and membership changes.
    pub(crate) fn completed(&self) -> [u64; 2] {
        self.completed
            .each_ref()
            .map(|completed| completed.load(Relaxed))
    }

    /// Heals the faults that have expired, and injects a new one if it is due.
    pub(crate) fn tick(&mut self, world: &mut World) {
        let now = Instant::now();
        if self.heal_at.is_some_and(|at| at <= now) {
            self.heal_at = None;
            world.trace.record(|| "the network is whole".into());
            world.net.heal();
        }
        if self.disks_recover_at.is_some_and(|at| at <= now) {
            self.disks_recover_at = None;
            world.nodes.iter().for_each(|n| n.disk.set_slow(false));
        }

        if self.resizing.is_some() {
            self.resize(world);
        } else if now > self.repaired_at + REPAIR_INTERVAL {
            self.repaired_at = now;
            if world.nodes.iter().any(|n| n.is_lost) {
                repair_membership(world);
            }
        }
        if self.replay_at <= now {
            self.replay_at = now + Duration::from_millis(self.rng.random_range(REPLAY_INTERVAL_MS));
            world.net.replay_requests();
        }

        if self.clocks.is_due() && !self.may_have_single_voter {
            let victim = self.choose_victim(world);
            self.clocks.inject(world, victim);
        }

        self.isolate_successor(world);
        self.isolate_leader(world);
        self.restart_lagging_node(world);
        if now < self.next_fault_at {
            return;
        }

        if self.initial.is_empty()
            && self.retries < RETRIES_MAX
            && let Some(fault) =
                fault_for_missing_coverage(world).or((!self.has_cut_exposed).then_some(DEPOSE))
        {
            self.retries += 1;
            self.initial.push(fault);
        }

        // The scripted faults in `initial` are injected only while there is a leader and all nodes
        // are up.
        let is_healthy =
            self.leader(world).is_some() && world.nodes.iter().all(|n| n.is_lost || n.is_up());
        if !self.initial.is_empty() && !is_healthy {
            return;
        }

        // Occasionally leave a long gap between faults. It lets clients make progress, and lets the
        // leader purge log entries that a stopped node still needs.
        let pause = match self.rng.random_range(0..12) {
            _ if self.resizing.is_some() => single::FAULT_INTERVAL_MS,
            0 => 4000..7000,
            1..7 => 20..300,
            _ => 200..900,
        };
        self.next_fault_at = now + Duration::from_millis(self.rng.random_range(pause));
        self.inject(world);
    }

    fn inject(&mut self, world: &mut World) {
        let index = self.choose_victim(world);
        let id = world.nodes[index].id;
        let trace_fault = |world: &World, description: &str| {
            let text = format!("fault: node {id}: {description}");
            world.trace.record(|| text);
        };

        let fault = match self.initial.pop() {
            Some(fault) => {
                // Delay the next fault until this one has had its effect.
                let duration = match fault {
                    DEPOSE => Duration::from_millis(3400),
                    TRANSFER => Duration::from_millis(200),
                    POWER_CUT => Duration::from_millis(1500),
                    CHANGE_MEMBERS | LOSE_DISK => Duration::from_millis(5000),
                    _ => LAGGING_DOWN_MAX,
                };
                self.next_fault_at = Instant::now() + duration;
                fault
            }
            // The remaining faults need three nodes.
            None if self.resizing.is_some() => self.rng.random_range(0..CHANGE_MEMBERS),
            None => self.rng.random_range(0..100),
        };

        match fault {
            0..10 => {
                trace_fault(world, "killed");
                world.coverage.kills += 1;
                let last = world.nodes[index]
                    .handles()
                    .and_then(|i| i.group.log.last())
                    .map_or(0, |id| id.index);
                world.nodes[index].crash(false);

                // Keep only one node down for long, and only if all others are up.
                let others_up = self.resizing.is_none()
                    && world
                        .nodes
                        .iter()
                        .enumerate()
                        .all(|(i, n)| i == index || n.is_up());
                if self.lagging.is_none() && last > 0 && others_up && !world.nodes[index].is_lost {
                    trace_fault(world, "stays down until the others have purged");
                    world.nodes[index].restart_at = None;
                    self.lagging = Some((id, last, Instant::now() + LAGGING_DOWN_MAX));
                } else {
                    self.schedule_restart(world, index);
                }
            }
            10..18 => {
                trace_fault(world, "its power is cut");
                world.coverage.power_cuts += 1;
                world.nodes[index].crash(true);
                self.schedule_restart(world, index);
            }
            18..32 => {
                trace_fault(world, "its power goes at the next write");
                world.nodes[index].disk.schedule_power_cut();
            }
            32..42 => {
                let ms = self.rng.random_range(50..3000);
                trace_fault(world, &format!("held for {ms} ms"));
                world.coverage.pauses += 1;
                world.nodes[index].paused_until = Some(Instant::now() + Duration::from_millis(ms));
            }
            42..54 => self.partition(world, index),
            54..59 => {
                trace_fault(world, "connections break");
                world.coverage.resets += 1;
                let others: Vec<u64> = world.nodes.iter().map(|n| n.id).collect();
                for other in others {
                    world.net.reset(id, other);
                }
                world.net.reset(id, crate::net::CLIENTS);
            }
            59..64 => {
                trace_fault(world, "the network is slow");
                world.coverage.resets += 1;
                let high = self.rng.random_range(2_000..150_000);
                world
                    .net
                    .set_slow((500, high), self.rng.random_range(0..300));
                self.heal_in(200..4000);
            }
            64..70 => {
                let fails = self.rng.random_range(0..3) == 0;
                trace_fault(
                    world,
                    if fails {
                        "a sync fails"
                    } else {
                        "its disk is slow"
                    },
                );
                world.coverage.disks += u64::from(!fails);
                if fails {
                    world.nodes[index].disk.fail_next_sync()
                } else {
                    world.nodes[index].disk.set_slow(true)
                }
                self.disks_recover_at =
                    Some(Instant::now() + Duration::from_millis(self.rng.random_range(200..4000)));
            }
            TRANSFER..CHANGE_MEMBERS => self.transfer(world),
            CHANGE_MEMBERS..LOSE_DISK => self.change_members(world),
            LOSE_DISK..DEPOSE => self.lose_disk(world),
            DEPOSE.. => self.plan_isolation(world),
        }
    }

    /// Chooses a node to fault: the leader half of the time, and otherwise a random running node.
    fn choose_victim(&mut self, world: &World) -> usize {
        let alive: Vec<usize> = (0..world.nodes.len())
            .filter(|index| world.nodes[*index].is_up())
            .collect();
        let leader = alive.iter().copied().find(|index| leads(world, *index));
        match leader {
            Some(index) if self.rng.random() => index,
            _ if alive.is_empty() => self.rng.random_range(0..world.nodes.len()),
            _ => alive[self.rng.random_range(0..alive.len())],
        }
    }

    /// Schedules a node's restart. It is usually soon, but sometimes so late that the other nodes
    /// have purged log entries that the node needs.
    fn schedule_restart(&mut self, world: &mut World, index: usize) {
        let ms = match self.rng.random_range(0..4) {
            _ if self.resizing.is_some() => self.rng.random_range(20..500),
            0 => self.rng.random_range(6500..12_000),
            _ => self.rng.random_range(20..2500),
        };
        if !world.nodes[index].is_lost {
            world.nodes[index].restart_at = Some(Instant::now() + Duration::from_millis(ms));
        }
    }

    fn heal_in(&mut self, ms: std::ops::Range<u64>) {
        self.heal_at = Some(Instant::now() + Duration::from_millis(self.rng.random_range(ms)));
    }

    fn partition(&mut self, world: &mut World, index: usize) {
        world.coverage.partitions += 1;
        let id = world.nodes[index].id;
        let others: Vec<u64> = world
            .nodes
            .iter()
            .map(|n| n.id)
            .filter(|o| *o != id)
            .collect();
        let kind = self.rng.random_range(0..6);
        world.coverage.refusals += u64::from(kind >= 4);
        world
            .trace
            .record(|| format!("fault: node {id}: cut off, kind {kind}"));

        for (i, other) in others.iter().enumerate() {
            match kind {
                // Full isolation.
                0 => {
                    world.net.cut(id, *other);
                    world.net.cut(*other, id);
                }
                // Only outgoing traffic is blocked.
                1 => world.net.cut(id, *other),
                // Only incoming traffic is blocked.
                2 => world.net.cut(*other, id),
                // Only the link to one other node is cut, so the third node can still reach both.
                3 if i == 0 => {
                    world.net.cut(id, *other);
                    world.net.cut(*other, id);
                }
                // The node seems to have exited, to all others or to one, but still has clients.
                4 => world.net.refuse(id, *other),
                5 if i == 0 => world.net.refuse(id, *other),
                _ => {}
            }
        }

        match self.rng.random_range(0..4) {
            0 => self.heal_in(5000..9000),
            // The leader's messages then race with an early election.
            1 if kind >= 4 => self.heal_in(30..200),
            _ => self.heal_in(100..3000),
        }
    }

    /// Restarts the node in `self.lagging` once the leader has purged log entries that the node
    /// needs, so that it must catch up by snapshot. After the deadline, restarts it regardless.
    fn restart_lagging_node(&mut self, world: &mut World) {
        let Some((id, last, until)) = self.lagging else {
            return;
        };
        let purged = self
            .leader(world)
            .and_then(|(_, handles)| handles.group.log.purged())
            .is_some_and(|p| p.index > last);
        if !purged && until > Instant::now() {
            return;
        }

        self.lagging = None;
        if self.next_fault_at > Instant::now() + ISOLATION_WAIT_MAX {
            self.next_fault_at = Instant::now() + Duration::from_millis(3000);
        }
        if let Some(node) = world.nodes.iter_mut().find(|n| n.id == id)
            && !node.is_up()
            && !node.is_lost
            && node.restart_at.is_none()
        {
            node.restart_at = Some(Instant::now());
        }
    }

    /// Schedules a partition that cuts the current leader off from the other nodes.
    /// [`Faults::isolate_leader`] applies it once the leader has unreplicated writes.
    fn plan_isolation(&mut self, world: &mut World) {
        if let Some((index, _)) = self.leader(world) {
            let id = world.nodes[index].id;
            self.pending_isolation = Some((id, Instant::now() + ISOLATION_WAIT_MAX));
        }
    }

    /// Applies the partition that [`Faults::plan_isolation`] scheduled. It waits until the leader
    /// has a log entry that no other node has, and has acknowledged a write that it has not yet
    /// proposed to Raft, so that both are lost. After the deadline, the leader is cut off
    /// regardless.
    fn isolate_leader(&mut self, world: &mut World) {
        let Some((leader_id, until)) = self.pending_isolation else {
            return;
        };
        let leader = self
            .leader(world)
            .filter(|l| world.nodes[l.0].id == leader_id);
        let Some((index, handles)) = leader else {
            self.pending_isolation = None;
            return;
        };

        let others = world
            .nodes
            .iter()
            .filter(|n| n.id != leader_id)
            .filter_map(|n| n.handles()?.group.log.last())
            .map(|id| id.index)
            .max();
        let has_unreplicated_entry = handles.group.log.last().map(|id| id.index) > others;
        let is_exposed = {
            let ledger = &world.clients.observed.lock().ledger;
            ledger.has_unproposed_reply(&handles.server.engine.lock())
        };
        if !(has_unreplicated_entry && is_exposed) && until > Instant::now() {
            return;
        }

        self.pending_isolation = None;
        self.has_cut_exposed |= is_exposed;
        world.coverage.partitions += 1;
        let id = world.nodes[index].id;
        let is_refused: bool = self.rng.random();
        world.coverage.refusals += u64::from(is_refused);
        world
            .trace
            .record(|| format!("fault: node {id} leads and is cut off, refused: {is_refused}"));

        for other in world.nodes.iter().map(|n| n.id).filter(|o| *o != id) {
            if is_refused {
                world.net.refuse(id, other);
            } else {
                world.net.cut(id, other);
                world.net.cut(other, id);
            }
        }
        self.heal_in(1200..3000);
        self.deposed = self.rng.random::<bool>().then_some(id);
    }

    /// Tests that votes are durable. Once an isolated leader has a successor, this reconnects the
    /// old leader, isolates the new one, and cuts the power of the node that voted for it.
    fn isolate_successor(&mut self, world: &mut World) {
        let Some(old) = self.deposed else {
            return;
        };
        let new = (0..world.nodes.len())
            .find(|index| world.nodes[*index].id != old && leads(world, *index));
        let Some(new) = new else {
            return;
        };

        self.deposed = None;
        let new_id = world.nodes[new].id;
        world
            .trace
            .record(|| format!("fault: node {new_id} is cut off in its turn"));

        world.net.heal();
        for index in 0..world.nodes.len() {
            let id = world.nodes[index].id;
            if index == new {
                continue;
            }
            world.net.cut(new_id, id);
            world.net.cut(id, new_id);
            if id != old && world.nodes[index].is_up() {
                world.coverage.power_cuts += 1;
                world.nodes[index].crash(true);
                if !world.nodes[index].is_lost {
                    world.nodes[index].restart_at =
                        Some(Instant::now() + Duration::from_millis(50));
                }
            }
        }

        self.heal_in(1500..3000);
    }

    fn leader(&self, world: &World) -> Option<(usize, NodeHandles)> {
        let index = (0..world.nodes.len()).find(|index| leads(world, *index))?;
        Some((index, world.nodes[index].handles()?))
    }

    fn transfer(&mut self, world: &mut World) {
        let Some((index, handles)) = self.leader(world) else {
            return;
        };
        let others: Vec<u64> = (0..world.nodes.len())
            .filter(|other| *other != index && world.nodes[*other].is_up())
            .map(|other| world.nodes[other].id)
            .collect();
        if others.is_empty() {
            return;
        }

        let to = others[self.rng.random_range(0..others.len())];
        world
            .trace
            .record(|| format!("fault: leadership goes to node {to}"));

        let completed = self.completed.clone();
        let observed = world.clients.observed.clone();
        world.nodes[index].spawn(async move {
            let epoch = leading_epoch(&handles.server.engine.lock());
            let request = Request::new(NodeRequest { id: to });
            let result = Service(handles.group).transfer(request).await;
            if result.is_ok() {
                completed[0].fetch_add(1, Relaxed);
                observed.lock().ledger.switchovers.extend(epoch);
            }
        });
    }
}

/// Returns a fault that should cause an event that this run still lacks: a log truncation, a
/// rollback of uncommitted writes, or the loss of unsynced sectors.
fn fault_for_missing_coverage(world: &World) -> Option<u32> {
    if world.coverage.truncations == 0 || world.coverage.undos == 0 {
        return Some(DEPOSE);
    }
    let lost = world.nodes.iter().any(|n| n.disk.losses().0 > 0);
    (!lost).then_some(POWER_CUT)
}

/// Whether a node considers itself the leader.
pub(crate) fn leads(world: &World, index: usize) -> bool {
    world.nodes[index]
        .handles()
        .is_some_and(|handles| handles.group.is_leader())
}
