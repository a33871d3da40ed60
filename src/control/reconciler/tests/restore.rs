//! Restores a service from backups that may be missing, corrupt or torn, in both of the ways in which
//! controllers keep their records.

use std::sync::Arc;

use rand::RngExt;
use rand::rngs::StdRng;

use pontoon_backup::shards::coverage::{Layout, RestoredShard};
use pontoon_keyspace::shard::{Ownership, Phase, SlotMap};
use pontoon_keyspace::transactions::Stamp;

use super::{Check, Fake, World, check_job, require};
use crate::restore::{Observed, Platform, Stage, Task, Verdict, advance};

const END: Stamp = Stamp {
    time_ms: 1000,
    index: 10,
};

#[derive(Clone, Copy, Default)]
struct Shard {
    has_backup_loaded: bool,
    /// Its nodes would start with the restored data.
    uses_backup: bool,
    has_given_up_data: bool,
    is_retired: bool,
}

#[derive(Clone, Copy, PartialEq)]
enum Defect {
    NoBackup(u16),
    CorruptBackup(u16),
    MissingSlots,
    /// The last shard's archive ends before its part of a transaction.
    Tear,
    /// The user may withdraw the request at any step.
    Withdrawal,
}

struct Service {
    /// The operator stores every stage, loads in the background, and runs a controller for each
    /// shard. The command line stores only an accepted verdict, and otherwise starts over.
    is_operator: bool,
    /// The shard whose controller takes the next step.
    acting: u16,
    defect: Option<Defect>,
    /// The number of shards that the restored slot maps need.
    needed: u16,
    shards: Vec<Shard>,
    record: Observed,
    has_loaded_again: bool,
    has_succeeded: Option<bool>,
}

impl Service {
    fn run_task(&mut self, number: u16, task: Task) {
        let shard = &mut self.shards[usize::from(number)];
        self.record.stages[usize::from(number)] = match task {
            Task::Prepare if self.defect == Some(Defect::NoBackup(number)) => {
                self.record.has_failed = true;
                Stage::Pending
            }
            Task::Prepare => Stage::Prepared,
            Task::Load => {
                shard.uses_backup |= self.is_operator;
                Stage::Loading
            }
            Task::Switch | Task::Retire => {
                shard.uses_backup = true;
                shard.has_given_up_data = true;
                shard.is_retired = task == Task::Retire;
                Stage::Ended
            }
            Task::Discard => {
                shard.has_backup_loaded = false;
                shard.uses_backup = shard.has_given_up_data;
                Stage::Ended
            }
        };
    }

    fn describe(&self, number: u16) -> RestoredShard {
        let count = match self.defect {
            Some(Defect::MissingSlots) => self.record.sources + 1,
            _ => self.needed,
        };
        let own = Ownership {
            number,
            cluster: 7,
            map: SlotMap::even(count, 5),
            phase: Phase::Idle,
            has_leftovers: false,
        };

        let later = Stamp {
            index: END.index + 1,
            ..END
        };
        let dependency = self.is_torn().then_some((self.record.sources - 1, later));
        RestoredShard {
            own: Some(Arc::new(own)),
            has_keys: true,
            time_ms: END.time_ms,
            index: END.index,
            dependencies: Vec::from_iter(dependency),
            is_standby: false,
        }
    }

    fn is_torn(&self) -> bool {
        self.defect == Some(Defect::Tear) && !self.has_loaded_again
    }

    fn is_accepted(&self) -> bool {
        matches!(self.record.verdict, Some(Verdict::Accepted { .. }))
    }

    /// Whether the controller keeps all nodes from starting.
    fn is_held(&self) -> bool {
        let is_held = if self.is_operator {
            self.record.is_mixed()
        } else {
            self.is_accepted()
        };
        is_held && self.has_succeeded.is_none()
    }
}

impl Platform for Fake<Service> {
    fn observe(&self) -> Observed {
        self.world().record.clone()
    }

    fn is_leader(&self) -> bool {
        self.world().acting == 0
    }

    async fn add_shards(&mut self, count: u16) -> anyhow::Result<()> {
        while self.world().shards.len() < count.into() {
            let add = |service: &mut Service, _: &mut StdRng| {
                service.shards.push(Shard::default());
                service.record.stages.push(Stage::Pending);
            };
            self.act("add a shard", add).await;
        }
        Ok(())
    }

    async fn perform(&mut self, shard: u16, task: Task) -> anyhow::Result<()> {
        if !self.world().is_operator || self.world().acting == shard {
            let name = format!("{task:?} {shard}");
            self.act(name, |service, _| service.run_task(shard, task))
                .await;
        }
        Ok(())
    }

    fn loaded_shards(&self) -> Option<Vec<RestoredShard>> {
        let service = self.world();
        Some(Vec::from_iter(
            (0..service.record.sources).map(|number| service.describe(number)),
        ))
    }

    async fn load_again(&mut self, until_ms: u64) -> anyhow::Result<bool> {
        assert!(until_ms < END.time_ms);
        let unload = |service: &mut Service, _: &mut StdRng| {
            service.has_loaded_again = true;
            service.record.stages.fill(Stage::Loading);
            service
                .shards
                .iter_mut()
                .for_each(|shard| shard.has_backup_loaded = false);
        };
        self.act("load again", unload).await;
        Ok(true)
    }

    async fn accept(&mut self, Layout { count, .. }: Layout) -> anyhow::Result<()> {
        let verdict = Some(Verdict::Accepted { count });
        self.act("accept", |service, _| service.record.verdict = verdict)
            .await;
        Ok(())
    }

    async fn reject(&mut self, _: Option<anyhow::Error>) -> anyhow::Result<()> {
        let verdict = Some(Verdict::Rejected);
        self.act("reject", |service, _| service.record.verdict = verdict)
            .await;
        Ok(())
    }

    async fn finish(&mut self) -> anyhow::Result<()> {
        let remove = |service: &mut Service, _: &mut StdRng| {
            service.shards.retain(|shard| !shard.is_retired);
            service.record.stages.truncate(service.shards.len());
        };
        self.act("remove the retired shards", remove).await;
        self.act("finish", |service, _| service.has_succeeded = Some(true))
            .await;
        Ok(())
    }

    async fn abort(&mut self) -> anyhow::Result<()> {
        self.act("abort", |service, _| service.has_succeeded = Some(false))
            .await;
        Ok(())
    }
}

impl World for Service {
    const SEEDS: u64 = 150;
    type Memory = ();

    fn new(rng: &mut StdRng) -> Service {
        let count = rng.random_range(1..=3usize);
        let sources = rng.random_range(1..=3u16);
        let is_operator = rng.random();
        let defect = match rng.random_range(0..8u8) {
            0 => Some(Defect::NoBackup(rng.random_range(0..sources))),
            1 => Some(Defect::CorruptBackup(rng.random_range(0..sources))),
            2 => Some(Defect::MissingSlots),
            3 if sources > 1 => Some(Defect::Tear),
            4 if is_operator => Some(Defect::Withdrawal),
            _ => None,
        };

        Service {
            is_operator,
            acting: 0,
            defect,
            needed: rng.random_range(1..=sources),
            shards: vec![Shard::default(); count],
            record: Observed {
                sources,
                stages: vec![Stage::Pending; count],
                ..Observed::default()
            },
            has_loaded_again: false,
            has_succeeded: None,
        }
    }

    async fn reconcile(fake: &mut Fake<Service>, (): &mut ()) -> bool {
        let has_ended = fake.world().has_succeeded.is_some();
        has_ended || advance(fake).await.unwrap().is_some()
    }

    fn pass_time(&mut self, rng: &mut StdRng) {
        if self.is_operator {
            self.acting = rng.random_range(0..self.shards.len() as u16);
        }
        self.record.has_failed |=
            self.defect == Some(Defect::Withdrawal) && rng.random_ratio(1, 12);

        // The operator starts no pod while the shards are mixed.
        if self.is_operator && self.record.is_mixed() {
            return;
        }
        for (number, stage) in (0u16..).zip(&mut self.record.stages) {
            if *stage != Stage::Loading || self.is_operator && rng.random() {
                continue;
            }
            if self.defect == Some(Defect::CorruptBackup(number)) {
                self.record.has_failed = true;
            } else {
                self.shards[usize::from(number)].has_backup_loaded = true;
                *stage = Stage::Loaded;
            }
        }
    }

    fn restart(&mut self) {
        if self.is_operator {
            return;
        }

        self.record.stages.fill(Stage::Pending);
        if !self.is_accepted() {
            self.record.verdict = None;
            self.record.has_failed = false;
            self.has_loaded_again = false;
        }
    }

    fn check(&self) -> Check {
        let restored = self.shards.iter().filter(|s| s.uses_backup).count();
        let is_uniform = restored == 0 || restored == self.shards.len();
        require(
            self.is_held() || is_uniform,
            "restored and previous shards can run together",
        )?;

        let lacks_backup = matches!(self.defect, Some(Defect::NoBackup(_)));
        require(!lacks_backup || restored == 0, "a needless outage")?;

        if self.shards.iter().all(|shard| !shard.has_given_up_data) {
            return Ok(());
        }
        let mut needed = self.shards.iter().take(self.needed.into());
        let is_complete = needed.all(|shard| shard.has_backup_loaded)
            && self.defect != Some(Defect::MissingSlots);
        require(is_complete, "data is lost")?;
        require(!self.is_torn(), "a part of a transaction is restored")
    }

    fn check_end(&self) -> Check {
        if self.has_succeeded == Some(false) {
            let may_fail = !matches!(self.defect, None | Some(Defect::Tear));
            require(may_fail, "a needless failure")?;

            let is_clean = |shard: &Shard| !shard.uses_backup && !shard.has_backup_loaded;
            return require(self.shards.iter().all(is_clean), "restored data is left");
        }

        require(
            self.shards.len() == usize::from(self.needed),
            "the number of shards is wrong",
        )?;
        let is_replaced = self.shards.iter().all(|shard| shard.has_given_up_data);
        require(is_replaced, "previous data is left")
    }
}

#[test]
fn all_shards_are_restored_or_none() {
    check_job::<Service>(&[
        ("keeps-torn-transaction", "a part of a transaction"),
        ("ends-before-shards", "previous data is left"),
    ]);
}
