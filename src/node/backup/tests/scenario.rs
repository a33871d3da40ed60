//! One random sequence of events, with the checks against the oracle.

use std::collections::BTreeSet;

use anyhow::{Context, bail, ensure};
use object_store::ObjectStoreExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::Fault;
use super::oracle::{self, Health, Truth, Write};
use super::service::{Archive, GRACE_MS, Restored, Service};
use crate::Error;
use crate::history::Fate;
use crate::manifest::Manifest;
use crate::repository::copies::Side;
use crate::schedule::DAY_MS;
use crate::target::Target;

const STEPS: usize = 60;
const FOREIGN_FILES: [&str; 5] = [
    "manifest/.DS_Store",
    "manifest/Thumbs.db",
    "manifest/@eaDir/00000000000000000900",
    "part/.DS_Store",
    "check/desktop.ini",
];

/// How often the sequences reached each outcome.
#[derive(Debug, Default)]
pub(super) struct Counts {
    pub restores: u64,
    pub fallbacks: u64,
    pub offers: u64,
    pub pruned: u64,
    pub expired: u64,
}

pub(super) struct Scenario<'a> {
    random: StdRng,
    service: Service,
    now_ms: u64,
    /// How far cluster time is ahead of the real time.
    skew_ms: i64,
    /// Whether this sequence steps cluster time.
    has_wrong_clock: bool,
    /// The cluster and log index from which the current cluster was restored.
    origin: Option<(String, u64)>,
    clusters: u32,
    is_verbose: bool,
    counts: &'a mut Counts,
}

/// An archive that was rolled back refuses further backups.
fn unless_rolled_back(result: Result<(), Error>) -> anyhow::Result<()> {
    match result {
        Err(Error::RolledBack { .. }) => Ok(()),
        result => Ok(result?),
    }
}

/// The log index that an error offers to restore instead.
fn offered_index(error: &Error) -> Option<u64> {
    let text = error.to_string();
    let (before, _) = text.split_once(": restore that index")?;
    before.rsplit(' ').next()?.parse().ok()
}

impl<'a> Scenario<'a> {
    pub(super) fn new(
        seed: u64,
        fault: Option<Fault>,
        is_verbose: bool,
        counts: &'a mut Counts,
    ) -> Scenario<'a> {
        let mut random = StdRng::seed_from_u64(seed);
        Scenario {
            service: Service {
                archives: Vec::new(),
                origin: None,
                days: *[0, 1, 1, 3, 13].choose(&mut random).unwrap(),
                fault,
            },
            has_wrong_clock: random.random_bool(0.25),
            random,
            now_ms: 20_000 * DAY_MS,
            skew_ms: 0,
            origin: None,
            clusters: 0,
            is_verbose,
            counts,
        }
    }

    pub(super) async fn run(mut self) -> anyhow::Result<()> {
        let first = Write {
            value: 0,
            time_ms: self.now_ms,
            data: 0,
        };
        self.start_timeline(vec![first]).await?;

        for step in 0..STEPS {
            let done = self.step().await;
            done.with_context(|| format!("step {step}"))?;
        }
        for timeline in 0..self.service.archives.len() {
            self.restore(Some(timeline), Target::Newest).await?;
        }
        Ok(())
    }

    fn trace(&self, event: std::fmt::Arguments<'_>) {
        if self.is_verbose {
            println!("{}: {event}", self.now_ms);
        }
    }

    async fn step(&mut self) -> anyhow::Result<()> {
        self.write();
        match self.random.random_range(0..100) {
            0..14 => unless_rolled_back(self.run_job(false).await)?,
            14..36 => {
                unless_rolled_back(self.run_job(true).await)?;
                if self.random.random_bool(0.15) {
                    self.damage(true).await?;
                }
                if self.random.random_bool(0.85) {
                    unless_rolled_back(self.service.current().verify().await)?;
                    self.prune().await?;
                }
            }
            36..52 => self.now_ms += self.random.random_range(0..3 * DAY_MS),
            52..55 => self.now_ms += self.random.random_range(0..15 * DAY_MS),
            55..63 => self.damage(false).await?,
            63..70 => self.prune().await?,
            70..73 if self.has_wrong_clock => {
                let max = 2 * DAY_MS.cast_signed();
                self.skew_ms = self.random.random_range(-max..max);
            }
            70..75 => {
                let name = FOREIGN_FILES.choose(&mut self.random).unwrap();
                let archive = self.service.current();
                archive.store.put(&archive.path_of(name), "".into()).await?;
            }
            75..79 => self.restore_in_place().await?,
            79 => self.delete_and_undelete().await?,
            _ => drop(self.restore_anything().await?),
        }
        Ok(())
    }

    fn write(&mut self) {
        for _ in 0..self.random.random_range(1..4) {
            self.now_ms += self.random.random_range(1..60_000);
            let value = self.random.random();
            let time_ms = self.now_ms.saturating_add_signed(self.skew_ms);

            let truth = &mut self.service.current().truth;
            let data = oracle::apply(truth.at(truth.head()).data, value);
            truth.writes.push(Write {
                value,
                time_ms,
                data,
            });
        }
    }

    /// Archives the log, and takes a full backup if one is wanted or needed.
    async fn run_job(&mut self, is_full: bool) -> Result<(), Error> {
        let inventory = self.service.current().inventory().await?;
        let has_fallen_behind = self.random.random_bool(0.05);
        if !has_fallen_behind {
            self.service.current().add_log(false).await?;
        }

        let is_needed = inventory.coverage().is_none() || inventory.needs_full_backup();
        if is_full || is_needed || has_fallen_behind {
            self.write();
            let truth = &self.service.archives.last().unwrap().truth;
            let own = truth.writes.iter().rev().take(6);
            let own = own.filter(|write| self.has_wrong_clock || write.time_ms > truth.started_ms);
            let lag = self.random.random_range(0..own.count() as u64);
            let index = truth.head() - lag;
            let wrong = truth.files.iter().filter(|file| file.is_wrong).count();
            let is_wrong = wrong < 2 && self.random.random_bool(0.08);

            self.service
                .current()
                .add_full_backup(index, is_wrong)
                .await?;
            if has_fallen_behind || self.random.random_bool(0.8) {
                self.write();
                self.service.current().add_log(has_fallen_behind).await?;
            }
        }

        let archive = self.service.archives.last().unwrap();
        let added = &archive.truth.files[inventory.newest as usize..];
        self.trace(format_args!(
            "{} adds {added:?}",
            archive.repository.service()
        ));
        Ok(())
    }

    /// Corrupts or deletes a file or a manifest: any, or with `is_aimed` the newest full backup.
    async fn damage(&mut self, is_aimed: bool) -> anyhow::Result<()> {
        let random = &mut self.random;
        let count = self.service.archives.len();
        let is_current = is_aimed || random.random_bool(0.7);
        let at = if is_current {
            count - 1
        } else {
            random.random_range(0..count)
        };
        let archive = &mut self.service.archives[at];

        let files = archive.truth.files.iter();
        let mut whole = files.filter(|f| (f.content, f.manifest) == Default::default());
        let file = if is_aimed {
            whole.rfind(|file| file.is_full)
        } else {
            whole.collect::<Vec<_>>().choose(random).copied()
        };
        let Some(file) = file.cloned() else {
            return Ok(());
        };

        let is_manifest = !is_aimed && random.random_bool(0.3);
        let name = if is_manifest {
            Manifest::name_of(file.number)
        } else {
            file.name
        };
        // These sequences are about files of which both copies are lost.
        archive
            .repository
            .delete_named(&Side::Copy.of(&name))
            .await?;
        let path = archive.path_of(&name);
        let mut bytes = archive.store.get(&path).await?.bytes().await?.to_vec();
        // The sizes of the objects vary with their random names, so they must not affect the draw.
        let offset = (random.random::<f64>() * bytes.len() as f64) as usize;
        let kind = random.random_range(0..4);
        match kind {
            0 => bytes.truncate(offset),
            1 => bytes.push(0),
            _ => bytes[offset] ^= 1,
        }

        let health = if kind == 3 {
            archive.store.delete(&path).await?;
            Health::Deleted
        } else {
            archive.store.put(&path, bytes.into()).await?;
            Health::Corrupt
        };
        let known = &mut archive.truth.files[file.number as usize - 1];
        *if is_manifest {
            &mut known.manifest
        } else {
            &mut known.content
        } = health;
        self.trace(format_args!("{path} (file {}) is {health:?}", file.number));
        Ok(())
    }

    /// The points of a timeline that pruning must leave restorable.
    fn protected(&self, truth: &Truth) -> BTreeSet<u64> {
        let from_ms = self.now_ms - u64::from(self.service.days) * DAY_MS;
        let is_in_grace = truth
            .replaced_ms
            .is_some_and(|ms| self.now_ms < ms + GRACE_MS);
        let start = match truth.replaced_ms {
            _ if is_in_grace => 0,
            Some(ms) if ms < from_ms => u64::MAX,
            // With a wrong clock, the stamps do not tell which points are within the history.
            _ if truth.last_step_back() > 0 => truth.restorable().pop_last().unwrap_or(0),
            _ => truth.index_at(from_ms).unwrap_or(0),
        };
        truth.restorable().split_off(&start)
    }

    async fn prune(&mut self) -> anyhow::Result<()> {
        let archives = self.service.archives.iter();
        let before: Vec<Truth> = archives.map(|archive| archive.truth.clone()).collect();
        let fates = self.service.prune(self.now_ms).await?;
        self.trace(format_args!("pruned: {fates:?}"));

        for archive in &mut self.service.archives {
            for at in 0..archive.truth.files.len() {
                let file = &archive.truth.files[at];
                let content = archive.store.head(&archive.path_of(&file.name)).await;
                let manifest = archive.path_of(&Manifest::name_of(file.number));
                let manifest = archive.store.head(&manifest).await;

                let file = &mut archive.truth.files[at];
                if content.is_err() && file.content != Health::Deleted {
                    file.content = Health::Deleted;
                    self.counts.pruned += 1;
                }
                if manifest.is_err() {
                    file.manifest = Health::Deleted;
                }
            }
        }

        let current = before.last().unwrap();
        let mut readable = current
            .files
            .iter()
            .filter(|f| f.manifest == Health::Intact);
        let newest = readable.rfind(|file| file.is_full);
        let has_successor = newest.is_some_and(|file| file.is_verified && file.is_intact());

        for ((old, archive), fate) in before.iter().zip(&self.service.archives).zip(&fates) {
            let mut protected = self.protected(old);
            let mut left = archive.truth.restorable();
            if *fate == Fate::Expire {
                ensure!(
                    has_successor,
                    "pruning expired a timeline without a good successor"
                );
                left.clear();
            } else {
                // The newest good backup and what follows it, or without one the last point.
                let mut all = old.restorable();
                let good = old.newest_good_backup().map(|file| file.last);
                let start = good.or(all.last().copied()).unwrap_or(0);
                protected.extend(all.split_off(&start));
            }

            let lost: Vec<_> = protected.difference(&left).collect();
            let cluster = archive.repository.service();
            ensure!(
                lost.is_empty(),
                "pruning lost the log indexes {lost:?} of {cluster}"
            );
        }

        let mut fates = fates.into_iter();
        self.service
            .archives
            .retain(|_| fates.next() != Some(Fate::Expire));
        self.counts.expired += (before.len() - self.service.archives.len()) as u64;
        Ok(())
    }

    async fn restore_anything(&mut self) -> anyhow::Result<Option<Restored>> {
        let timeline = self.random.random_range(0..self.service.archives.len());
        let truth = &self.service.archives[timeline].truth;
        let index = truth.head().saturating_sub(self.random.random_range(0..30));
        let time = Target::Time(truth.at(index).time_ms + self.random.random_range(0..2) * 9000);

        match self.random.random_range(0..5) {
            0 => self.restore(None, Target::Newest).await,
            1 => self.restore(Some(timeline), Target::Newest).await,
            2 => self.restore(Some(timeline), Target::Index(index)).await,
            3 if !self.has_wrong_clock => self.restore(None, time).await,
            _ => self.restore(Some(timeline), time).await,
        }
    }

    /// The timeline and the target in it that a request without a timeline means.
    fn meaning(&self, target: Target) -> Option<(usize, Target)> {
        let archives = &self.service.archives;
        if let Target::Time(ms) = target {
            let was_current = |archive: &Archive| {
                archive.truth.started_ms <= ms
                    && archive.truth.replaced_ms.is_none_or(|at| ms <= at)
            };
            return Some((archives.iter().position(was_current)?, target));
        }

        let last = archives.len() - 1;
        match &self.origin {
            Some((cluster, index)) if archives[last].truth.files.is_empty() => {
                let source = archives
                    .iter()
                    .position(|a| a.repository.service() == cluster);
                Some((source?, Target::Index(*index)))
            }
            _ => Some((last, target)),
        }
    }

    /// Restores and compares the outcome with the truth. If the restore is rightly refused, takes
    /// what it offers instead, if anything.
    async fn restore(
        &mut self,
        named: Option<usize>,
        target: Target,
    ) -> anyhow::Result<Option<Restored>> {
        let result = self.service.restore(named, target).await;
        self.trace(format_args!("restore {target:?} of {named:?}: {result:?}"));
        let Some((timeline, target)) = named.map(|at| (at, target)).or(self.meaning(target)) else {
            ensure!(
                result.is_err(),
                "{target:?} is in no timeline, but gave {result:?}"
            );
            return Ok(None);
        };

        let truth = &self.service.archives[timeline].truth;
        let restorable = truth.restorable();
        let is_ambiguous = matches!(target, Target::Time(ms) if !truth.is_unambiguous(ms));
        let wanted = match target {
            Target::Newest => truth.end(),
            Target::Index(index) => Some(index),
            Target::Time(ms) => truth.index_at(ms),
        };

        let error = match result {
            Ok(restored) => {
                let reached = truth.at(restored.index);
                // A time that the clock has passed twice may mean either occasion.
                let is_right = match target {
                    Target::Time(ms) if is_ambiguous => reached.time_ms <= ms,
                    _ => Some(restored.index) == wanted,
                };
                ensure!(
                    is_right && restored.timeline == timeline && restored.data == reached.data,
                    "{target:?} of timeline {timeline} is index {wanted:?}, but gave {restored:?}"
                );
                self.counts.restores += 1;
                self.counts.fallbacks += u64::from(restored.has_skipped_damage);
                return Ok(Some(restored));
            }
            Err(error) => error,
        };

        if let Some(index) = wanted.filter(|index| restorable.contains(index) && !is_ambiguous)
            && (matches!(target, Target::Index(_)) || truth.shows_stop_at(index))
        {
            bail!("{target:?} failed although an intact chain exists: {error}");
        }
        let Some(offered) = offered_index(&error) else {
            return Ok(None);
        };

        // The offer may lie behind damage that no restore has met yet, but it gives up nothing.
        let best = restorable.iter().rfind(|index| Some(**index) <= wanted);
        ensure!(
            is_ambiguous || Some(&offered) >= best,
            "{target:?} can be restored up to index {best:?}, but: {error}"
        );
        self.counts.offers += 1;
        let is_same = matches!(target, Target::Index(index) if index <= offered);
        ensure!(!is_same, "{target:?} is refused and offered: {error}");
        Box::pin(self.restore(Some(timeline), Target::Index(offered))).await
    }

    async fn start_timeline(&mut self, writes: Vec<Write>) -> Result<(), Error> {
        self.clusters += 1;
        let truth = Truth {
            writes,
            started_ms: self.now_ms + 1,
            ..Truth::default()
        };
        let archive = Archive::create(&format!("c-{}", self.clusters), truth).await?;
        self.service.archives.push(archive);
        Ok(())
    }

    fn writes_of(&self, restored: Restored) -> Vec<Write> {
        let writes = &self.service.archives[restored.timeline].truth.writes;
        writes[..=restored.index as usize].to_vec()
    }

    async fn restore_in_place(&mut self) -> anyhow::Result<()> {
        let Some(restored) = self.restore_anything().await? else {
            return Ok(());
        };
        let source = self.service.archives[restored.timeline]
            .repository
            .service();
        self.origin = Some((source.into(), restored.index));
        self.service.origin = Some((source.into(), Target::Index(restored.index)));

        self.service.current().truth.replaced_ms = Some(self.now_ms);
        self.trace(format_args!("a new timeline starts"));
        Ok(self.start_timeline(self.writes_of(restored)).await?)
    }

    /// Deletes the service, and some days later restores it as a service with a new history.
    async fn delete_and_undelete(&mut self) -> anyhow::Result<()> {
        unless_rolled_back(self.run_job(false).await)?;
        self.now_ms += self.random.random_range(0..GRACE_MS);
        self.damage(false).await?;
        let Some(restored) = self.restore(None, Target::Newest).await? else {
            return Ok(());
        };

        let writes = self.writes_of(restored);
        self.service.archives.clear();
        self.service.origin = None;
        self.origin = None;
        Ok(self.start_timeline(writes).await?)
    }
}
