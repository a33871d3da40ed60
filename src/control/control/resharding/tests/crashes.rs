//! Runs the planner against shards that lag and fail over, a user who changes the goal, and a
//! controller that crashes. No slot may lose its owner, and no archive may lack a shard's keys.

use std::sync::LazyLock;

use rand::Rng;
use rand::rngs::StdRng;

use pontoon_net::shard_status::{MapSummary, Moving, Stage, Status};
use pontoon_resp::slot;

use crate::resharding::{Change, Completed, Occasion, ShardStep, Step};
use crate::testing::{Crash, Faults, Model, crash_at_every_step};

const SEEDS: u64 = 40;
const COUNT_MAX: u16 = 3;

/// The first slot and the length of each range that no layout divides.
static RANGES: LazyLock<Vec<(u16, u16)>> = LazyLock::new(|| {
    let slots = Vec::from_iter(0..slot::COUNT);
    let ranges = slots.chunk_by(|a, b| {
        (1..=COUNT_MAX).all(|count| slot::shard_of(*a, count) == slot::shard_of(*b, count))
    });
    ranges.map(|range| (range[0], range.len() as u16)).collect()
});

fn settled(count: u16) -> MapSummary {
    let runs = RANGES
        .iter()
        .map(|(first, len)| (*len, slot::shard_of(*first, count)));
    MapSummary {
        epoch: 0,
        goal: count,
        holder: 0,
        runs: runs.collect(),
    }
}

/// The first range that has the wrong owner, and its target.
fn next_move(map: &MapSummary) -> Option<(usize, u16)> {
    let targets = RANGES
        .iter()
        .map(|(first, _)| slot::shard_of(*first, map.goal));
    targets
        .enumerate()
        .find(|(range, target)| map.runs[*range].1 != *target)
}

#[derive(Clone, Default)]
struct Shard {
    map: Option<MapSummary>,
    moving: Option<Moving>,
    is_down: bool,
    is_established: bool,
    has_backup: bool,
    has_unarchived_log: bool,
}

#[derive(Default)]
struct World {
    /// The first `listed` belong to the service.
    shards: Vec<Shard>,
    listed: u16,
    /// The number of shards that the archive of shard 0 lists.
    archived_count: u16,
    map: Option<MapSummary>,
    epoch: u64,

    goal: u16,
    edits_left: u8,
    has_added: bool,
    has_moved: bool,
    /// The command line keeps `has_moved` only in memory.
    stores_moved: bool,
    has_finished: bool,
    completed: Completed,

    /// An injected bug, which replaces the planner's step.
    bug: Option<fn(Step) -> Step>,
    violation: Option<&'static str>,
}

impl World {
    fn new(rng: &mut StdRng) -> World {
        let count = rng.random_range(1..=COUNT_MAX);
        let map = (count > 1).then(|| settled(count));
        let shard = Shard {
            map: map.clone(),
            is_established: true,
            has_backup: true,
            has_unarchived_log: true,
            ..Shard::default()
        };
        World {
            shards: vec![shard; usize::from(count)],
            listed: count,
            archived_count: count,
            map,
            goal: rng.random_range(1..=COUNT_MAX),
            edits_left: 2,
            stores_moved: rng.random(),
            ..World::default()
        }
    }

    fn shard(&mut self, number: u16) -> &mut Shard {
        &mut self.shards[usize::from(number)]
    }

    /// The holder commits the next map, which ends its move.
    fn publish(&mut self, mut map: MapSummary) {
        let author = map.holder;
        self.epoch += 1;
        map.epoch = self.epoch;
        map.holder = next_move(&map).map_or(0, |(range, _)| map.runs[range].1);

        self.shard(author).moving = None;
        self.shard(author).map = Some(map.clone());
        self.map = Some(map);
    }

    fn set_goal(&mut self, holder: u16) {
        let map = self.map.clone().unwrap_or_else(|| settled(1));
        if self.map.is_none() && self.goal == 1 {
            self.completed.needs_no_map = true;
        } else if map.holder == holder && self.shards[usize::from(holder)].map == self.map {
            self.publish(MapSummary {
                goal: self.goal,
                ..map
            });
        }
    }

    fn hand_over(&mut self, epoch: u64) {
        let Some(mut map) = self.map.clone().filter(|map| map.epoch == epoch) else {
            return;
        };
        let (range, target) = next_move(&map).unwrap();
        let is_found = self.archived_count > target
            && (0..=target).all(|number| self.shard(number).has_backup);
        if !is_found || self.shard(target).has_unarchived_log {
            self.violation = Some("slots moved before their keys were archived");
        }

        self.shard(map.holder).has_unarchived_log = true;
        self.shard(target).has_unarchived_log = true;
        map.runs[range].1 = target;
        self.publish(map);
    }

    fn archive(
        &mut self,
        occasion: Occasion,
        shards: Vec<u16>,
        faults: &mut Faults,
    ) -> Result<(), Crash> {
        for number in shards {
            if self.shard(number).is_down {
                return Ok(());
            }
            self.shard(number).has_backup = true;
            self.shard(number).has_unarchived_log = false;
            if number == 0 {
                self.archived_count = self.listed;
            }
            faults.crash_point()?;
        }
        self.completed.archived = Some(occasion);
        Ok(())
    }

    fn delete_unlisted(&mut self, faults: &mut Faults) -> Result<(), Crash> {
        while self.shards.len() > usize::from(self.listed) {
            if self.shards.pop().unwrap().has_unarchived_log {
                self.violation = Some("a shard was deleted before its log was archived");
            }
            faults.crash_point()?;
        }
        Ok(())
    }

    /// What the shards do by themselves.
    fn run_shards(&mut self, rng: &mut StdRng) {
        for shard in &mut self.shards {
            shard.is_down = rng.random_ratio(1, 20);
            if rng.random_ratio(2, 3) {
                shard.map.clone_from(&self.map);
            }
        }

        let Some(map) = self.map.clone() else {
            return;
        };
        let holder = self.shard(map.holder).clone();
        match next_move(&map) {
            _ if holder.map != self.map => {}
            Some(_) if holder.is_down => self.publish(map),
            Some((range, target)) if holder.moving.is_none() => {
                self.shard(target).is_established = true;
                self.shard(target).has_unarchived_log = true;
                self.shard(map.holder).moving = Some(Moving {
                    epoch: map.epoch,
                    target,
                    slots: map.runs[range].0,
                    stage: Stage::AwaitingArchive,
                    keys_copied: 1,
                    keys_expected: 1,
                });
            }
            None if self.listed == 1 && rng.random_bool(0.5) => {
                self.map = None;
                self.shard(0).map = None;
            }
            _ => {}
        }
    }
}

impl Model for World {
    type Step = Step;

    fn plan(&self) -> Option<Step> {
        let shards = &self.shards[..usize::from(self.listed)];
        let change = Change {
            established: shards.iter().map(|shard| shard.is_established).collect(),
            has_added: self.has_added,
            has_moved: self.has_moved,
            ..super::change(0, self.goal)
        };
        let statuses = shards.iter().map(|shard| {
            (!shard.is_down).then(|| Status {
                listed: self.listed,
                map: shard.map.clone(),
                moving: shard.moving.clone(),
                ..Status::default()
            })
        });

        let step = super::plan(&change, &self.completed, &Vec::from_iter(statuses));
        match self.bug {
            _ if self.has_finished => None,
            Some(bug) => Some(bug(step)),
            None => Some(step),
        }
    }

    fn perform(&mut self, step: Step, faults: &mut Faults) -> Result<(), Crash> {
        match step {
            Step::Add => {
                self.delete_unlisted(faults)?;
                self.listed = self.listed.max(self.goal);
                self.shards.resize_with(self.listed.into(), Shard::default);
                self.has_added = true;
            }
            Step::Shards(ShardStep::SetGoal { holder, .. }) => self.set_goal(holder),
            Step::Shards(ShardStep::Confirm { epoch, .. }) => self.hand_over(epoch),
            Step::Shards(ShardStep::Drain) => self.completed.has_drained = true,
            Step::Shards(ShardStep::Wait(_)) | Step::Stalled(_) => {}
            Step::Archive(occasion, shards) => self.archive(occasion, shards, faults)?,
            Step::MarkMoved => self.has_moved = true,
            Step::Unlist => self.listed = self.goal,
            Step::Delete => {
                self.delete_unlisted(faults)?;
                self.completed.has_deleted = true;
            }
            Step::Finish => self.has_finished = true,
        }

        self.run_shards(&mut faults.rng);
        if !self.has_moved && self.edits_left > 0 && faults.rng.random_ratio(1, 10) {
            self.edits_left -= 1;
            self.goal = faults.rng.random_range(1..=COUNT_MAX);
            self.restart();
        }
        Ok(())
    }

    fn restart(&mut self) {
        self.completed = Completed::default();
        self.has_added = false;
        self.has_moved &= self.stores_moved;
    }

    fn check(&self) -> Result<(), String> {
        let mut runs = self.map.iter().flat_map(|map| &map.runs);
        if runs.any(|(_, owner)| *owner >= self.listed) {
            return Err("a removed shard owns slots".into());
        }
        self.violation.map_or(Ok(()), |text| Err(text.into()))
    }

    fn check_end(&self) -> Result<(), String> {
        let wanted = (self.goal > 1).then(|| settled(self.goal).runs);
        let is_settled = |shard: &Shard| shard.map.clone().map(|map| map.runs) == wanted;
        if self.shards.len() != usize::from(self.goal) || !self.shards.iter().all(is_settled) {
            return Err("the goal is not reached".into());
        }

        let lags = self.shards.iter().any(|shard| shard.has_unarchived_log);
        if lags || self.archived_count != self.goal {
            return Err("the result is not archived".into());
        }
        Ok(())
    }
}

#[test]
fn a_change_survives_a_crash_at_every_step() {
    crash_at_every_step(SEEDS, World::new).unwrap();
}

fn assert_caught(expected: &str, bug: fn(Step) -> Step) {
    let result = crash_at_every_step(SEEDS, |rng| World {
        bug: Some(bug),
        ..World::new(rng)
    });
    let violation = result.unwrap_err();
    assert!(violation.starts_with(expected), "{violation}");
}

#[test]
fn a_wrong_order_is_caught() {
    assert_caught("slots moved before", |step| match step {
        Step::Archive(Occasion::Handover { epoch, .. }, _) => {
            Step::Shards(ShardStep::Confirm { source: 0, epoch })
        }
        step => step,
    });
    assert_caught("a shard was deleted before", |step| match step {
        Step::Archive(Occasion::Removal, _) => Step::Unlist,
        step => step,
    });
    assert_caught("the result is not archived", |step| match step {
        Step::Archive(Occasion::End, _) => Step::Finish,
        step => step,
    });
}
