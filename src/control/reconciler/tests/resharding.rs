//! Changes the number of shards while they lag and fail over, and the user changes the goal. No slot
//! may lose its owner, and no archive may lack a shard's keys.

use std::io;
use std::sync::LazyLock;
use std::time::Instant;

use rand::RngExt;
use rand::rngs::StdRng;

use pontoon_net::shard_requests::ControllerRequest;
use pontoon_net::shard_status::{MapSummary, Moving, Stage, Status};
use pontoon_resp::slot;

use super::{Check, Fake, World, check_job, require};
use crate::Wording;
use crate::resharding::{Change, Driver, Occasion, Platform, Session, Step};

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
struct Service {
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
    violation: Option<&'static str>,
}

impl Service {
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

    fn set_goal(&mut self, holder: u16, goal: u16) {
        let map = self.map.clone().unwrap_or_else(|| settled(1));
        let needs_map = self.map.is_some() || goal > 1;
        if needs_map && map.holder == holder && self.shards[usize::from(holder)].map == self.map {
            self.publish(MapSummary { goal, ..map });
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

struct Primary {
    fake: Fake<Service>,
    number: u16,
}

impl Session for Primary {
    async fn status(&mut self) -> io::Result<Status> {
        let service = self.fake.world();
        let shard = service.shards.get(usize::from(self.number));
        let shard = shard
            .filter(|shard| !shard.is_down)
            .ok_or(io::ErrorKind::ConnectionReset)?;
        Ok(Status {
            listed: service.listed,
            map: shard.map.clone(),
            moving: shard.moving.clone(),
            ..Status::default()
        })
    }

    async fn send(&mut self, request: ControllerRequest) -> io::Result<()> {
        let name = format!("{request:?}");
        let receive = |service: &mut Service, _: &mut StdRng| match request {
            ControllerRequest::Goal { count, .. } => service.set_goal(self.number, count),
            ControllerRequest::Archived { epoch } => service.hand_over(epoch),
            _ => unreachable!("the driver sends no other request"),
        };
        self.fake.act(name, receive).await;
        Ok(())
    }
}

impl Platform for Fake<Service> {
    type Session = Primary;

    fn change(&self) -> anyhow::Result<Change> {
        let service = self.world();
        let listed = &service.shards[..usize::from(service.listed)];
        Ok(Change {
            goal: service.goal,
            may_evict: false,
            has_archive: true,
            established: listed.iter().map(|shard| shard.is_established).collect(),
            has_added: service.has_added,
            has_moved: service.has_moved,
            wording: Wording::default(),
        })
    }

    async fn connect(&self, number: u16) -> Option<Primary> {
        Some(Primary {
            fake: self.share(),
            number,
        })
    }

    fn show_progress(&mut self, _: &Step, percent: Option<u8>) {
        assert!(percent <= Some(100));
    }

    async fn add_shards(&mut self, _: &[Option<Status>]) -> anyhow::Result<()> {
        self.delete_shards().await?;

        let add = |service: &mut Service, _: &mut StdRng| {
            service.listed = service.listed.max(service.goal);
            service
                .shards
                .resize_with(service.listed.into(), Shard::default);
            service.has_added = true;
        };
        self.act("add", add).await;
        Ok(())
    }

    async fn archive(&mut self, _: Occasion, shards: &[u16]) -> anyhow::Result<bool> {
        for &number in shards {
            let archive = |service: &mut Service, rng: &mut StdRng| {
                if service.shard(number).is_down || rng.random_ratio(1, 10) {
                    return false;
                }
                service.shard(number).has_backup = true;
                service.shard(number).has_unarchived_log = false;
                if number == 0 {
                    service.archived_count = service.listed;
                }
                true
            };
            if !self.act(format!("archive {number}"), archive).await {
                return Ok(false);
            }
        }
        Ok(true)
    }

    async fn mark_moved(&mut self) -> anyhow::Result<()> {
        self.act("mark moved", |service, _| service.has_moved = true)
            .await;
        Ok(())
    }

    async fn unlist_shards(&mut self) -> anyhow::Result<()> {
        self.act("unlist", |service, _| service.listed = service.goal)
            .await;
        Ok(())
    }

    async fn delete_shards(&mut self) -> anyhow::Result<bool> {
        while self.world().shards.len() > self.world().listed.into() {
            let delete = |service: &mut Service, _: &mut StdRng| {
                if service.shards.pop().unwrap().has_unarchived_log {
                    service.violation = Some("a shard was deleted before its log was archived");
                }
            };
            self.act("delete a shard", delete).await;
        }
        Ok(true)
    }

    fn now(&self) -> Instant {
        self.0.borrow().now
    }

    async fn finish(&mut self) -> anyhow::Result<()> {
        self.act("finish", |service, _| service.has_finished = true)
            .await;
        Ok(())
    }
}

impl World for Service {
    const SEEDS: u64 = 60;
    type Memory = Driver<Primary>;

    fn new(rng: &mut StdRng) -> Service {
        let count = rng.random_range(1..=COUNT_MAX);
        let map = (count > 1).then(|| settled(count));
        let shard = Shard {
            map: map.clone(),
            is_established: true,
            has_backup: true,
            has_unarchived_log: true,
            ..Shard::default()
        };
        Service {
            shards: vec![shard; usize::from(count)],
            listed: count,
            archived_count: count,
            map,
            goal: rng.random_range(1..=COUNT_MAX),
            edits_left: 2,
            stores_moved: rng.random(),
            ..Service::default()
        }
    }

    async fn reconcile(fake: &mut Fake<Service>, driver: &mut Driver<Primary>) -> bool {
        let has_finished = fake.world().has_finished;
        has_finished || driver.advance(fake).await.unwrap() == Step::Finish
    }

    fn pass_time(&mut self, rng: &mut StdRng) {
        self.run_shards(rng);

        if !self.has_moved && !self.has_finished && self.edits_left > 0 && rng.random_ratio(1, 10) {
            self.edits_left -= 1;
            self.goal = rng.random_range(1..=COUNT_MAX);
            self.has_added = false;
        }
    }

    fn restart(&mut self) {
        self.has_added = false;
        self.has_moved &= self.stores_moved;
    }

    fn check(&self) -> Check {
        let mut runs = self.map.iter().flat_map(|map| &map.runs);
        require(
            runs.all(|(_, owner)| *owner < self.listed),
            "a removed shard owns slots",
        )?;
        self.violation.map_or(Ok(()), Err)
    }

    fn check_end(&self) -> Check {
        let wanted = (self.goal > 1).then(|| settled(self.goal).runs);
        let is_settled = |shard: &Shard| shard.map.clone().map(|map| map.runs) == wanted;
        let is_reached =
            self.shards.len() == usize::from(self.goal) && self.shards.iter().all(is_settled);
        require(is_reached, "the goal is not reached")?;

        let lags = self.shards.iter().any(|shard| shard.has_unarchived_log);
        require(
            !lags && self.archived_count == self.goal,
            "the result is not archived",
        )
    }
}

#[test]
fn every_slot_keeps_an_owner_whose_keys_are_archived() {
    check_job::<Service>(&[("assumes-archived", "the result is not archived")]);
}
