//! Takes, verifies and prunes the backups of a restored service for five days, while the store
//! fails, full backups are corrupt, and forks read the archive.

use std::time::{Duration, Instant};

use anyhow::ensure;
use rand::RngExt;
use rand::rngs::StdRng;
use tokio::sync::Semaphore;

use pontoon_backup::Error;
use pontoon_backup::history::{History, Timeline};
use pontoon_backup::manifest::Coverage;
use pontoon_backup::retention::Period;
use pontoon_backup::schedule::{Base, DAY_MS};

use super::{Check, Fake, World, check_job, require};
use crate::backups::{
    Archive, Controller, Event, Failure, Job, LastBackups, Platform, Record, Retention,
    RetentionOf, Spec, prune, verify,
};

const START_MS: u64 = 20_000 * DAY_MS;
/// The wall clock stops here, so that the jobs can come to an end.
const END_MS: u64 = START_MS + 5 * DAY_MS;
const STEP_MS: u64 = DAY_MS / 3;
const RETENTION_DAYS: u32 = 1;

static LOADERS: Semaphore = Semaphore::const_new(1);

struct FullBackup {
    time_ms: u64,
    is_corrupt: bool,
    is_verified: bool,
    is_deleted: bool,
}

struct Service {
    now: Instant,
    now_ms: u64,
    record: Record,
    /// The full backups of the current timeline. The position of each is its name.
    backups: Vec<FullBackup>,
    /// Whether the timeline that a restore has replaced long ago is marked as expired.
    is_replaced_expired: bool,
    is_replaced_deleted: bool,
    is_fork_reading: bool,
    has_disturbed_fork: bool,
    /// Whether pruning has run since the last verification.
    is_pruned: bool,
}

impl Service {
    /// The backups that a restore can rely on, with their positions.
    fn good_backups(&self) -> impl DoubleEndedIterator<Item = (usize, &FullBackup)> {
        let backups = self.backups.iter().enumerate();
        backups.filter(|(_, backup)| backup.is_verified && !backup.is_deleted)
    }

    fn is_newest_verified(&self) -> bool {
        self.backups.last().is_some_and(|backup| backup.is_verified)
    }
}

impl Fake<Service> {
    /// Stores a full backup if one is due, and records it in a second step, as the hosts do.
    async fn back_up(&self, base: Base) -> anyhow::Result<()> {
        let is_archived = self.act("archive the log", |service, rng| {
            let is_archived = rng.random_ratio(7, 8);
            if is_archived && let Some(last) = &mut service.record.last {
                last.archived_ms = service.now_ms;
            }
            is_archived
        });
        ensure!(is_archived.await, "the store fails");
        if base != Base::Due && self.world().record.last.is_some() {
            return Ok(());
        }

        let store = |service: &mut Service, rng: &mut StdRng| {
            service.backups.push(FullBackup {
                time_ms: service.now_ms,
                is_corrupt: service.now_ms < START_MS + 2 * DAY_MS && rng.random_ratio(1, 3),
                is_verified: false,
                is_deleted: false,
            });
        };
        self.act("store a full backup", store).await;

        let record = |service: &mut Service, _: &mut StdRng| {
            service.record.unverified = Some((service.backups.len() - 1).to_string());
            service.record.last = Some(LastBackups {
                base_ms: service.now_ms,
                archived_ms: service.now_ms,
            });
        };
        self.act("record a full backup", record).await;
        Ok(())
    }
}

impl Archive for Fake<Service> {
    type Anchor = usize;

    async fn is_secured(&mut self) -> Result<bool, Error> {
        Ok(self.world().is_newest_verified())
    }

    async fn find_anchor(&mut self, period: Period) -> Result<Option<usize>, Error> {
        let find = |service: &mut Service, rng: &mut StdRng| {
            service.is_fork_reading |= rng.random_ratio(1, 4);
            let mut good = service.good_backups();
            let anchor = good.rfind(|(_, backup)| backup.time_ms <= period.from_ms);
            anchor.map(|(at, _)| at)
        };
        Ok(self.act("read the anchor", find).await)
    }

    async fn delete_before(&mut self, anchor: Option<usize>) -> Result<usize, Error> {
        let mut count = 0;
        for at in 0..anchor.unwrap_or(0) {
            let delete = |service: &mut Service, _: &mut StdRng| {
                service.has_disturbed_fork |= service.is_fork_reading;
                !std::mem::replace(&mut service.backups[at].is_deleted, true)
            };
            count += usize::from(self.act(format!("delete {at}"), delete).await);
        }
        Ok(count)
    }
}

impl Platform for Fake<Service> {
    type Error = anyhow::Error;
    /// Whether the timeline is the current one.
    type Timeline = bool;
    type Archive = Fake<Service>;
    type Guard = ();

    fn record(&self) -> anyhow::Result<Record> {
        Ok(self.world().record.clone())
    }

    async fn change(&self, change: impl Fn(&mut Record)) -> anyhow::Result<()> {
        self.act("save", |service, _| change(&mut service.record))
            .await;
        Ok(())
    }

    async fn report(&self, event: Event, _text: String) {
        self.act(format!("report {event:?}"), |_, _| ()).await;
    }

    fn loaders(&self) -> &Semaphore {
        &LOADERS
    }

    async fn load(&self, name: &str) -> anyhow::Result<Option<(u64, u64)>> {
        let at: usize = name.parse()?;
        let has_passed = self.act(format!("load {at}"), |service, _| {
            service.is_pruned = false;
            let backup = &mut service.backups[at];
            backup.is_verified = !backup.is_corrupt;
            backup.is_verified
        });
        ensure!(has_passed.await, "the backup is corrupt");
        Ok(Some((0, 0)))
    }

    async fn retention(&self) -> anyhow::Result<RetentionOf<Self>> {
        let service = self.world();
        let timelines = if service.is_replaced_expired {
            vec![true]
        } else {
            vec![false, true]
        };

        let describe = |is_current: &bool| Timeline {
            cluster: is_current.to_string(),
            coverage: Some(Coverage {
                from_index: 0,
                to_index: 0,
                from_ms: 0,
                to_ms: if *is_current { service.now_ms } else { 1 },
            }),
            ..Timeline::default()
        };
        let history = History {
            timelines: timelines.iter().map(describe).collect(),
            current: true.to_string(),
            ..History::default()
        };
        Ok(Retention {
            days: RETENTION_DAYS,
            period: Period::of_days(RETENTION_DAYS, service.now_ms),
            history,
            timelines,
            unreadable: None,
        })
    }

    async fn open(&self, is_current: &bool) -> anyhow::Result<Option<Fake<Service>>> {
        Ok(is_current.then(|| self.share()))
    }

    async fn lock(&self, _retention: &RetentionOf<Self>) -> anyhow::Result<Option<()>> {
        Ok((!self.world().is_fork_reading).then_some(()))
    }

    async fn report_damage(&self, _archive: &Fake<Service>) -> anyhow::Result<()> {
        Ok(())
    }

    async fn expire(&self, retention: &RetentionOf<Self>, at: usize) -> anyhow::Result<()> {
        assert!(!retention.timelines[at], "the current timeline expires");
        self.act("expire", |service, _| service.is_replaced_expired = true)
            .await;
        Ok(())
    }

    async fn clean_up(&self, _period: Period) -> anyhow::Result<()> {
        let clean_up = |service: &mut Service, _: &mut StdRng| {
            service.is_replaced_deleted = service.is_replaced_expired;
            service.is_pruned = true;
        };
        self.act("clean up", clean_up).await;
        Ok(())
    }
}

impl World for Service {
    const SEEDS: u64 = 30;
    type Memory = Controller;

    fn new(_rng: &mut StdRng) -> Service {
        Service {
            now: Instant::now(),
            now_ms: START_MS,
            record: Record::default(),
            backups: Vec::new(),
            is_replaced_expired: false,
            is_replaced_deleted: false,
            is_fork_reading: false,
            has_disturbed_fork: false,
            is_pruned: false,
        }
    }

    async fn reconcile(fake: &mut Fake<Service>, controller: &mut Controller) -> bool {
        let fake = &*fake;
        let spec = Spec {
            may_back_up: true,
            may_verify: true,
            may_prune: true,
            ..Spec::default()
        };
        let now = fake.world().now;
        let now_ms = fake.world().now_ms;
        let record = fake.world().record.clone();

        // A step outlasts every delay, so no job is due only if there is nothing to do.
        let jobs = controller.due(&spec, &record, now, now_ms);
        let has_ended = jobs.is_empty() && now_ms == END_MS;
        for job in jobs {
            let result = match job {
                Job::Backup(base) => fake.back_up(base).await,
                Job::Verify => verify(fake).await,
                Job::Prune => prune(fake).await,
            };
            let result = result.map_err(|error| Failure::Lasting(error.to_string()));
            controller.finish(job, result, Duration::ZERO, now);
        }

        // Pruning starts only between two backup jobs.
        let record = fake.world().record.clone();
        if controller
            .due(&spec, &record, now, now_ms)
            .contains(&Job::Prune)
        {
            prune(fake).await.unwrap();
            controller.finish(Job::Prune, Ok(()), Duration::ZERO, now);
        }
        has_ended
    }

    fn pass_time(&mut self, _rng: &mut StdRng) {
        self.now += Duration::from_millis(STEP_MS);
        self.now_ms = END_MS.min(self.now_ms + STEP_MS);
        self.is_fork_reading = false;
    }

    fn check(&self) -> Check {
        require(!self.has_disturbed_fork, "a fork has lost its backup")?;
        require(
            !self.is_replaced_expired || self.good_backups().next().is_some(),
            "the only restorable timeline has expired",
        )?;

        let from_ms = Period::of_days(RETENTION_DAYS, self.now_ms).from_ms;
        let is_covered = self.good_backups().any(|(_, good)| good.time_ms <= from_ms);
        let has_deleted = self.backups.iter().any(|backup| backup.is_deleted);
        require(
            is_covered || !has_deleted,
            "a backup within the retention period is pruned",
        )
    }

    fn check_end(&self) -> Check {
        let is_recent = |backup: &FullBackup| END_MS - backup.time_ms < DAY_MS;
        require(
            self.backups.last().is_some_and(is_recent),
            "an interrupted backup is not retried",
        )?;
        require(self.is_newest_verified(), "a backup is left unverified")?;
        require(
            self.is_pruned && self.is_replaced_deleted,
            "expired backups are left",
        )
    }
}

#[test]
fn backups_are_retried_and_verified_and_only_expired_ones_are_pruned() {
    check_job::<Service>(&[
        ("ignores-lock", "a fork has lost its backup"),
        (
            "expires-unsecured",
            "the only restorable timeline has expired",
        ),
    ]);
}
