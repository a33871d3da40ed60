//! What goes wrong, when, and for how long: chosen by chance, several at a time.
//!
//! Always: what is done to a node is within what a group survives with all acknowledged writes; only a lost or rotten disk
//! counts against the majority, so there is one at a time, and the node is replaced under a new id before the next. So does a
//! wall clock that is wrong: there is none in a world where one node may vote alone, since that one has no other to ask.

mod members;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use tonic::Request;

use pontoon_proto::NodeRequest;
use pontoon_proto::admin_server::Admin as _;
use pontoon_raft::admin::Service;

pub use self::members::mend_members;
use crate::ledger::leading_epoch;
use crate::node::Inside;
use crate::world::World;

/// How long a leader is waited for to have an entry that no other node has.
const ARMED_MAX: Duration = Duration::from_millis(500);
/// How long a node stays down at most, so that the others purge what it would need.
const BEHIND_MAX: Duration = Duration::from_secs(16);
/// A wall clock that is wrong is off by this, one at a time.
pub const CLOCK_OFF_US: i64 = 3_600_000_000;
/// Some of the kinds of faults.
const KILL: u32 = 0;
const CUT: u32 = 18;
const TRANSFER: u32 = 73;
const CHANGE: u32 = 79;
const LOSE: u32 = 82;
const DEPOSE: u32 = 85;
/// Switchovers at the start of each seed. Among the later, overlapping faults, few succeed.
const FIRST_TRANSFERS: usize = 4;
/// How many of the faults that come first are repeated, each by itself, where what they are for has not come about.
const REPEATED_MAX: u32 = 4;
/// How long until requests arrive again, milliseconds.
const AGAIN_MS: std::ops::Range<u64> = 50..1500;
/// How often a lost node's replacement is asked for.
const MEND_EVERY: Duration = Duration::from_secs(3);

/// What goes on now.
pub struct Faults {
    rng: SmallRng,
    next: Instant,
    /// When the membership was last changed, and what may still be under way.
    changed: Option<Instant>,
    mended: Instant,
    /// When requests arrive again.
    again_at: Instant,
    /// The leader that was cut off last, while no other leads.
    deposed: Option<u64>,
    heal_at: Option<Instant>,
    quick_at: Option<Instant>,
    /// A leader that is to be cut off once it alone has an entry, or at that time.
    armed: Option<(u64, Instant)>,
    /// A node that stays down until the others have purged what it would need, its last index, or until that time.
    behind: Option<(u64, u64, Instant)>,
    /// What comes first, each by itself, the last one first: a seed in which it never came about says nothing of it.
    first: Vec<u32>,
    /// How many of them were repeated.
    repeated: u32,
    /// A leader was cut off with an acknowledged write that it had not proposed.
    has_cut_exposed: bool,
    /// A node may have become the only voter, and stay it.
    alone: bool,
    /// Transfers and changes of members that came about.
    done: Arc<[AtomicU64; 2]>,
}

impl Faults {
    /// None yet: the nodes have a moment to elect a leader.
    pub fn new(seed: u64) -> Faults {
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut first = if rng.random() {
            vec![KILL, CUT, DEPOSE, CUT]
        } else {
            vec![CUT, DEPOSE, CUT, KILL]
        };
        let member = [None, Some(CHANGE), Some(LOSE)][rng.random_range(0..3)];
        first = member.into_iter().chain(first).collect();
        first.extend([TRANSFER; FIRST_TRANSFERS]);
        Faults {
            rng,
            first,
            repeated: 0,
            has_cut_exposed: false,
            alone: false,
            next: Instant::now() + Duration::from_millis(1500),
            changed: None,
            mended: Instant::now(),
            again_at: Instant::now(),
            deposed: None,
            heal_at: None,
            quick_at: None,
            armed: None,
            behind: None,
            done: Arc::default(),
        }
    }

    /// How many transfers and changes of members came about.
    pub fn done(&self) -> [u64; 2] {
        self.done.each_ref().map(|done| done.load(Relaxed))
    }

    /// Ends what has lasted long enough, and begins something where it is time.
    pub fn strike(&mut self, world: &mut World) {
        let now = Instant::now();
        if self.heal_at.is_some_and(|at| at <= now) {
            self.heal_at = None;
            world.trace.note(|| "the network is whole".into());
            world.net.heal();
        }
        if self.quick_at.is_some_and(|at| at <= now) {
            self.quick_at = None;
            world.nodes.iter().for_each(|n| n.disk.slow(false));
        }
        if now > self.mended + MEND_EVERY {
            self.mended = now;
            if world.nodes.iter().any(|n| n.gone) {
                mend_members(world);
            }
        }
        if self.again_at <= now {
            self.again_at = now + Duration::from_millis(self.rng.random_range(AGAIN_MS));
            world.net.repeat();
        }
        self.roll(world);
        self.cut_off(world);
        self.catch_up(world);
        if now < self.next {
            return;
        }
        if self.first.is_empty()
            && self.repeated < REPEATED_MAX
            && let Some(what) = lacking(world).or((!self.has_cut_exposed).then_some(DEPOSE))
        {
            self.repeated += 1;
            self.first.push(what);
        }
        // What comes by itself finds all nodes up.
        let whole = self.leader(world).is_some() && world.nodes.iter().all(|n| n.gone || n.up());
        if !self.first.is_empty() && !whole {
            return;
        }
        // Now and then there is peace: long enough that the log is purged behind who is down, and clients get on.
        let pause = match self.rng.random_range(0..12) {
            0 => 4000..7000,
            1..7 => 20..300,
            _ => 200..900,
        };
        self.next = now + Duration::from_millis(self.rng.random_range(pause));
        self.one(world);
    }

    fn one(&mut self, world: &mut World) {
        let at = self.victim(world);
        let id = world.nodes[at].id;
        let say = |world: &World, what: &str| {
            let text = format!("fault: node {id}: {what}");
            world.trace.note(|| text);
        };
        let what = match self.first.pop() {
            Some(what) => {
                // Until it has come about.
                let last = match what {
                    DEPOSE => Duration::from_millis(3400),
                    TRANSFER => Duration::from_millis(200),
                    CUT => Duration::from_millis(1500),
                    CHANGE | LOSE => Duration::from_millis(5000),
                    _ => BEHIND_MAX,
                };
                self.next = Instant::now() + last;
                what
            }
            None => self.rng.random_range(0..100),
        };
        match what {
            0..10 => {
                say(world, "killed");
                world.coverage.kills += 1;
                let last = world.nodes[at]
                    .inside()
                    .and_then(|i| i.group.log.last())
                    .map_or(0, |id| id.index);
                world.nodes[at].crash(false);
                // One at a time, while the others are whole.
                let all = world
                    .nodes
                    .iter()
                    .enumerate()
                    .all(|(i, n)| i == at || n.up());
                if self.behind.is_none() && last > 0 && all && !world.nodes[at].gone {
                    say(world, "stays down until the others have purged");
                    world.nodes[at].back_at = None;
                    self.behind = Some((id, last, Instant::now() + BEHIND_MAX));
                } else {
                    self.back(world, at);
                }
            }
            10..18 => {
                say(world, "its power is cut");
                world.coverage.cuts += 1;
                world.nodes[at].crash(true);
                self.back(world, at);
            }
            18..32 => {
                say(world, "its power goes at the next write");
                world.nodes[at].disk.die_soon();
            }
            32..42 => {
                let ms = self.rng.random_range(50..3000);
                say(world, &format!("held for {ms} ms"));
                world.coverage.pauses += 1;
                world.nodes[at].held_until = Some(Instant::now() + Duration::from_millis(ms));
            }
            42..54 => self.partition(world, at),
            54..59 => {
                say(world, "connections break");
                world.coverage.resets += 1;
                let others: Vec<u64> = world.nodes.iter().map(|n| n.id).collect();
                for other in others {
                    world.net.reset(id, other);
                }
                world.net.reset(id, crate::net::CLIENTS);
            }
            59..64 => {
                say(world, "the network is slow");
                world.coverage.resets += 1;
                let high = self.rng.random_range(2_000..150_000);
                world.net.slow((500, high), self.rng.random_range(0..300));
                self.heal_in(200..4000);
            }
            64..70 => {
                let fails = self.rng.random_range(0..3) == 0;
                say(
                    world,
                    if fails {
                        "a sync fails"
                    } else {
                        "its disk is slow"
                    },
                );
                world.coverage.disks += u64::from(!fails);
                if fails {
                    world.nodes[at].disk.fail_next()
                } else {
                    world.nodes[at].disk.slow(true)
                }
                self.quick_at =
                    Some(Instant::now() + Duration::from_millis(self.rng.random_range(200..4000)));
            }
            70..73 if self.alone => {}
            70..73 => {
                let us = if self.rng.random() {
                    CLOCK_OFF_US
                } else {
                    -CLOCK_OFF_US
                };
                say(world, &format!("its wall clock is off by {us} us"));
                world.coverage.jumps += 1;
                world.set_clocks_right();
                world.nodes[at].clocks.set_off(us);
            }
            TRANSFER..CHANGE => self.transfer(world),
            CHANGE..LOSE => self.change(world),
            LOSE..DEPOSE => self.lose(world),
            DEPOSE.. => self.depose(world),
        }
    }

    /// The leader as often as not.
    fn victim(&mut self, world: &World) -> usize {
        let alive: Vec<usize> = (0..world.nodes.len())
            .filter(|at| world.nodes[*at].up())
            .collect();
        let leader = alive.iter().copied().find(|at| leads(world, *at));
        match leader {
            Some(at) if self.rng.random() => at,
            _ if alive.is_empty() => self.rng.random_range(0..world.nodes.len()),
            _ => alive[self.rng.random_range(0..alive.len())],
        }
    }

    /// When a node comes back: mostly soon, sometimes after the others have purged their logs.
    fn back(&mut self, world: &mut World, at: usize) {
        let ms = match self.rng.random_range(0..4) {
            0 => self.rng.random_range(6500..12_000),
            _ => self.rng.random_range(20..2500),
        };
        if !world.nodes[at].gone {
            world.nodes[at].back_at = Some(Instant::now() + Duration::from_millis(ms));
        }
    }

    fn heal_in(&mut self, ms: std::ops::Range<u64>) {
        self.heal_at = Some(Instant::now() + Duration::from_millis(self.rng.random_range(ms)));
    }

    fn partition(&mut self, world: &mut World, at: usize) {
        world.coverage.partitions += 1;
        let id = world.nodes[at].id;
        let others: Vec<u64> = world
            .nodes
            .iter()
            .map(|n| n.id)
            .filter(|o| *o != id)
            .collect();
        let kind = self.rng.random_range(0..4);
        world
            .trace
            .note(|| format!("fault: node {id}: cut off, kind {kind}"));
        for (i, other) in others.iter().enumerate() {
            match kind {
                // From all others.
                0 => {
                    world.net.cut(id, *other);
                    world.net.cut(*other, id);
                }
                // It is not heard.
                1 => world.net.cut(id, *other),
                // It does not hear.
                2 => world.net.cut(*other, id),
                // Only from one: a bridge is left.
                _ if i == 0 => {
                    world.net.cut(id, *other);
                    world.net.cut(*other, id);
                }
                _ => {}
            }
        }
        match self.rng.random_range(0..4) {
            0 => self.heal_in(5000..9000),
            _ => self.heal_in(100..3000),
        }
    }

    /// Who stayed down comes back once it needs a snapshot.
    fn catch_up(&mut self, world: &mut World) {
        let Some((id, last, until)) = self.behind else {
            return;
        };
        let purged = self
            .leader(world)
            .and_then(|(_, inside)| inside.group.log.purged())
            .is_some_and(|p| p.index > last);
        if !purged && until > Instant::now() {
            return;
        }
        self.behind = None;
        if self.next > Instant::now() + ARMED_MAX {
            self.next = Instant::now() + Duration::from_millis(3000);
        }
        if let Some(node) = world.nodes.iter_mut().find(|n| n.id == id)
            && !node.up()
            && !node.gone
            && node.back_at.is_none()
        {
            node.back_at = Some(Instant::now());
        }
    }

    /// The leader is cut off while clients write to it, until another leads.
    fn depose(&mut self, world: &mut World) {
        if let Some((at, _)) = self.leader(world) {
            let id = world.nodes[at].id;
            self.armed = Some((id, Instant::now() + ARMED_MAX));
        }
    }

    /// Cuts off the armed leader once it has an entry that no other node has, and an acknowledged
    /// write that it has not proposed. Both are lost with it.
    fn cut_off(&mut self, world: &mut World) {
        let Some((wanted, until)) = self.armed else {
            return;
        };
        let leader = self.leader(world).filter(|l| world.nodes[l.0].id == wanted);
        let Some((at, inside)) = leader else {
            self.armed = None;
            return;
        };
        let others = world
            .nodes
            .iter()
            .filter(|n| n.id != wanted)
            .filter_map(|n| n.inside()?.group.log.last())
            .map(|id| id.index)
            .max();
        let alone = inside.group.log.last().map(|id| id.index) > others;
        let is_exposed = {
            let ledger = &world.clients.seen.lock().ledger;
            ledger.has_unproposed_reply(&inside.server.engine.lock())
        };
        if !(alone && is_exposed) && until > Instant::now() {
            return;
        }
        self.armed = None;
        self.has_cut_exposed |= is_exposed;
        world.coverage.partitions += 1;
        let id = world.nodes[at].id;
        world
            .trace
            .note(|| format!("fault: node {id} leads and is cut off"));
        for other in world.nodes.iter().map(|n| n.id).filter(|o| *o != id) {
            world.net.cut(id, other);
            world.net.cut(other, id);
        }
        self.heal_in(1200..3000);
        self.deposed = self.rng.random::<bool>().then_some(id);
    }

    /// Once another leads in place of one that was cut off: that one is back, the new leader is cut off in its turn, and who
    /// elected it loses its power. It must remember its vote.
    fn roll(&mut self, world: &mut World) {
        let Some(old) = self.deposed else {
            return;
        };
        let new = (0..world.nodes.len()).find(|at| world.nodes[*at].id != old && leads(world, *at));
        let Some(new) = new else {
            return;
        };
        self.deposed = None;
        let new_id = world.nodes[new].id;
        world
            .trace
            .note(|| format!("fault: node {new_id} is cut off in its turn"));
        world.net.heal();
        for at in 0..world.nodes.len() {
            let id = world.nodes[at].id;
            if at == new {
                continue;
            }
            world.net.cut(new_id, id);
            world.net.cut(id, new_id);
            if id != old && world.nodes[at].up() {
                world.coverage.cuts += 1;
                world.nodes[at].crash(true);
                if !world.nodes[at].gone {
                    world.nodes[at].back_at = Some(Instant::now() + Duration::from_millis(50));
                }
            }
        }
        self.heal_in(1500..3000);
    }

    fn leader(&self, world: &World) -> Option<(usize, Inside)> {
        let at = (0..world.nodes.len()).find(|at| leads(world, *at))?;
        Some((at, world.nodes[at].inside()?))
    }

    fn transfer(&mut self, world: &mut World) {
        let Some((at, inside)) = self.leader(world) else {
            return;
        };
        let others: Vec<u64> = (0..world.nodes.len())
            .filter(|other| *other != at && world.nodes[*other].up())
            .map(|other| world.nodes[other].id)
            .collect();
        if others.is_empty() {
            return;
        }
        let to = others[self.rng.random_range(0..others.len())];
        world
            .trace
            .note(|| format!("fault: leadership goes to node {to}"));
        let done = self.done.clone();
        let seen = world.clients.seen.clone();
        world.nodes[at].spawn(async move {
            let epoch = leading_epoch(&inside.server.engine.lock());
            let request = Request::new(NodeRequest { id: to });
            let handed = Service(inside.group).transfer(request).await;
            if handed.is_ok() {
                done[0].fetch_add(1, Relaxed);
                seen.lock().ledger.switchovers.extend(epoch);
            }
        });
    }
}

/// The fault that is for something which has not come about yet.
fn lacking(world: &World) -> Option<u32> {
    if world.coverage.truncations == 0 || world.coverage.undos == 0 {
        return Some(DEPOSE);
    }
    let lost = world.nodes.iter().any(|n| n.disk.losses().0 > 0);
    (!lost).then_some(CUT)
}

/// Whether a node leads, as it sees it.
pub fn leads(world: &World, at: usize) -> bool {
    world.nodes[at]
        .inside()
        .is_some_and(|inside| inside.group.leads())
}
