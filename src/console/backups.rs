//! Backups of the console's services: takes them on schedule and on request, verifies them, keeps
//! them for the plan's retention period, and restores from them.
//!
//! A service has one backup in progress at a time, taken from a standby if one is healthy, and its
//! data path never waits for it. Each cluster ID that a service has had is a timeline with its own
//! archive. A restore starts a new timeline; an old one is never continued.

mod choice;
mod replaced;
mod retention;
mod rules;
mod schedule;
mod target;
mod window;

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use pontoon_backup::key::MasterKey;
use pontoon_backup::manifest::{Coverage, Kind, Manifest};
use pontoon_backup::schedule::ranked_sources;
use pontoon_backup::stall::stalled;
use pontoon_backup::{self as backup, ManifestCache, Repository, writer};
use pontoon_common::time::stamp;
use pontoon_control::model::{DesiredState, Node, RecoveryOption, Service};
use pontoon_supervisor::self_exec::watched;

use super::db::ARCHIVED;
use super::provider::{Deployment, DiscoveredService, RestoreRequest, RestoreTo};
use super::{Console, Error, now_ms, reconciler};
use crate::limits;

pub(crate) use choice::{Resolved, RestoreOption};
pub(crate) use schedule::Troubles;
pub use schedule::{Base, Turns, keep, schedule};
pub(crate) use target::RestoreChoice;
pub use target::{PointInTime, RestoreTarget};
pub use window::{FullBackup, RecoveryWindow, Verification};

/// How often the console's own database is put into its archive.
const DATABASE_EVERY_MS: i64 = 600_000;
/// How long a node that a backup is taken from may take to answer for the first time.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(10);
const DAY_MS: i64 = 24 * 3600 * 1000;
/// How long backups are kept after a deletion, a downgrade or a restore.
pub const GRACE_DAYS: u32 = pontoon_supervisor::replaced::GRACE_DAYS;
/// The same in milliseconds.
pub const GRACE_MS: i64 = GRACE_DAYS as i64 * DAY_MS;
/// How long a power-off or a deletion waits for the last writes to be archived.
pub(crate) const FINAL_ARCHIVE_TIMEOUT: Duration = Duration::from_secs(20);
/// The file of the master key.
pub const MASTER_KEY: &str = "master.key";
/// The settings, of each service, that say when its newest timeline began by a restore or the choice of a disk, and that its
/// passwords are from before.
const RESTORED: &str = "restored";
pub(super) const STRANGE: &str = "strange";
/// And the one that names the newest base until it is proven, whoever had it taken and whichever console comes to that.
const UNPROVEN: &str = "unproven";

/// What the manifests of each timeline's archive said when they were last read.
#[derive(Default)]
pub struct Read(Mutex<HashMap<String, Arc<ManifestCache>>>);

impl Read {
    fn of(&self, cluster: &str) -> Arc<ManifestCache> {
        let mut all = self.0.lock();
        let is_full = all.len() >= limits::ARCHIVES_KNOWN_MAX && !all.contains_key(cluster);
        // Any of them: who comes again and again finds most of its own.
        let other = all.keys().next().filter(|_| is_full).cloned();
        if let Some(other) = other {
            all.remove(&other);
        }
        all.entry(cluster.into()).or_default().clone()
    }

    /// The next who asks reads all of it again.
    fn forget(&self, cluster: &str) {
        self.0.lock().remove(cluster);
    }
}

/// Where archives are, and the key to them.
pub struct Archives {
    url: String,
    key_file: PathBuf,
    key: MasterKey,
    /// Holds the unencrypted copy of the console's database while it is archived.
    scratch: PathBuf,
    /// Holds the encrypted temporary files of verifications.
    verify_dir: PathBuf,
    /// Tells the parts that this process writes from those of consoles before it.
    run: u32,
}

impl Archives {
    /// Those at `url`, with the key in that file; proofs are made below `scratch`.
    ///
    /// # Errors
    /// When the key cannot be read.
    pub fn open(url: String, key_file: PathBuf, scratch: PathBuf) -> anyhow::Result<Archives> {
        let path = key_file.display().to_string();
        let text = pontoon_common::input::read_text(&key_file).with_context(|| path.clone())?;
        let key = MasterKey::parse(&text).context(path)?;
        // What a console that was killed left.
        for entry in scratch
            .read_dir()
            .with_context(|| scratch.display().to_string())?
        {
            std::fs::remove_dir_all(entry?.path())
                .with_context(|| scratch.display().to_string())?;
        }
        Ok(Archives {
            url,
            key_file,
            key,
            verify_dir: scratch.clone(),
            scratch,
            run: rand::random(),
        })
    }
}

/// Makes verifications use `dir` instead of the scratch directory, which may be in memory.
pub fn verify_in(archives: &mut Archives, dir: PathBuf) {
    archives.verify_dir = dir;
}

/// One file in a service's archive: a full backup or a range of the log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, ToSchema)]
pub struct Backup {
    /// The timeline that the file belongs to: the service's cluster ID at that time.
    pub timeline: String,
    /// Sequence number within the timeline.
    pub number: u64,
    /// `base` for a full backup, `log` for a range of the log.
    pub kind: String,
    /// First log index in the file.
    pub first: u64,
    /// Last log index in the file.
    pub last: u64,
    /// Cluster time of the last log entry, in Unix milliseconds.
    pub time_ms: u64,
    /// Stored size, in bytes.
    pub bytes: u64,
}

impl From<&Manifest> for Backup {
    fn from(m: &Manifest) -> Backup {
        Backup {
            timeline: m.cluster.clone(),
            number: m.number,
            kind: <&str>::from(m.part.kind).into(),
            first: m.part.first.index,
            last: m.part.last.index,
            time_ms: m.part.last_time_ms,
            bytes: m.part.len,
        }
    }
}

/// A request to create a new service from the backups of another.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = Wish)]
pub struct ForkRequest {
    /// Display name of the new service.
    pub name: String,
    /// Plan ID of the new service.
    pub plan: String,
    /// Restore up to this log index. Without `index` and `time`, the latest state is restored.
    pub index: Option<u64>,
    /// Restore up to this time, such as `2026-11-25T14:03:07Z`, `2026-11-25 14:03` (UTC) or
    /// `10m ago`.
    pub time: Option<String>,
    /// Give each key the time to live that it had at the restore point. By default, keys keep their
    /// original expiry times.
    #[serde(default)]
    pub shift_expiry: bool,
}

/// The result of a fork.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, ToSchema)]
pub struct Forked {
    /// The new service.
    pub service: Service,
    /// Last log index that was restored.
    pub index: u64,
    /// Time of that log entry, in Unix milliseconds.
    pub time_ms: u64,
}

impl Console {
    /// What there is of a service's backups, the oldest first; the chains are checked.
    ///
    /// # Errors
    /// When an archive cannot be read or is not what was written.
    pub(super) async fn backups(&self, id: &str) -> Result<Vec<Backup>, Error> {
        self.backups_in(id, None).await
    }

    /// The same, reading `only` one timeline's archive, so that a corrupt one blocks no other.
    async fn backups_in(&self, id: &str, only: Option<&str>) -> Result<Vec<Backup>, Error> {
        if let Some(remote) = self.kubernetes.of(id) {
            return remote.backups();
        }
        let mut all = Vec::new();
        for (cluster, seen) in self.store.timelines(id)?.into_iter().rev() {
            if only.is_some_and(|timeline| timeline != cluster) {
                continue;
            }
            let chain = self.chain(id, &cluster, seen).await?;
            all.extend(chain.iter().map(Backup::from));
        }
        Ok(all)
    }

    /// The same as the archive was when it was last read, which is not asked again until more is in it. For whom a page is
    /// enough: that it was tampered with since is found by the next backup, or a day later by who reads all of it again.
    pub(super) async fn known_backups(&self, id: &str) -> Result<Vec<Backup>, Error> {
        if let Some(remote) = self.kubernetes.of(id) {
            return remote.backups();
        }
        let mut all = Vec::new();
        for (cluster, seen) in self.store.timelines(id)?.into_iter().rev() {
            let mut chain = self.read.of(&cluster).chain().await;
            if chain.last().is_none_or(|m| m.number < seen) {
                chain = self.chain(id, &cluster, seen).await?;
            }
            all.extend(chain.iter().map(Backup::from));
        }
        Ok(all)
    }

    async fn chain(&self, id: &str, cluster: &str, seen: u64) -> Result<Vec<Manifest>, Error> {
        let vault = self.vault(id, cluster, false).await?;
        vault.chain(seen).await.map_err(failed)
    }

    /// The timeline in which a moment lies: the newest that reaches back to it; and the last log index in it.
    pub(super) async fn timeline(
        &self,
        id: &str,
        choice: &RestoreChoice,
    ) -> Result<((String, u64), u64), Error> {
        let moment = &choice.target.moment;
        let mut all = self.store.timelines(id)?;
        all.retain(|(cluster, _)| choice.timeline.as_ref().is_none_or(|name| name == cluster));

        let mut covered: Option<Coverage> = None;
        let restored = self.store.setting(&format!("{RESTORED}/{id}"))?;
        let restored = restored.and_then(|at| at.parse::<u64>().ok());
        let now = self.cluster_of(id);
        for (cluster, seen) in all {
            // What it held between its last restore and the first base after that is in no older timeline.
            if let PointInTime::Time(_, ms) = moment
                && choice.timeline.is_none()
                && (covered.is_some() || now.as_ref().is_some_and(|now| *now != cluster))
                && restored.is_some_and(|at| at <= *ms)
            {
                break;
            }
            let chain = self.chain(id, &cluster, seen).await?;
            let Some(own) = Coverage::of(&chain) else {
                continue;
            };
            let reached = match moment {
                PointInTime::Newest => true,
                PointInTime::Index(index) => own.has_index(*index),
                PointInTime::Time(_, ms) => own.has_time(*ms),
            };
            if reached {
                return Ok(((cluster, seen), own.to_index));
            }
            let end = covered.filter(|c| c.to_index > own.to_index).unwrap_or(own);
            covered = Some(Coverage {
                to_index: end.to_index,
                to_ms: end.to_ms,
                ..own
            });
        }
        Err(Error::Conflict(match covered {
            Some(covered) => format!("the backups cover {covered}; choose a point in that range"),
            None => "the service has no backups yet".into(),
        }))
    }

    /// The name of the timeline that a service goes on in. What its supervisor wrote last may be of the one before a restore.
    fn cluster_of(&self, id: &str) -> Option<String> {
        let found = self.provider.found().ok()?;
        found.into_iter().find(|f| f.id == id).map(|f| f.cluster)
    }

    /// The request that restores `aim` from one timeline of a service's archive.
    pub(super) fn restore_request(
        &self,
        id: &str,
        (cluster, seen): &(String, u64),
        aim: &RestoreTarget,
    ) -> anyhow::Result<RestoreRequest> {
        Ok(RestoreRequest {
            store: self.store_of(id)?,
            master_key: self.archives.key_file.clone(),
            timeline: cluster.clone(),
            seen: *seen,
            to: match &aim.moment {
                PointInTime::Newest => RestoreTo::Newest,
                PointInTime::Index(index) => RestoreTo::Index(*index),
                PointInTime::Time(text, _) => RestoreTo::Time(text.clone()),
            },
            shift_expiry: aim.shift_expiry,
            rules: None,
        })
    }

    /// Requests a restore in place, which the reconciler performs. Returns a warning if the result
    /// may not be what the user expects.
    ///
    /// # Errors
    /// When no backup reaches the chosen state.
    pub(super) async fn restore(
        &self,
        service: &Service,
        Resolved { choice, .. }: &Resolved,
    ) -> Result<Option<String>, Error> {
        let id = service.id.as_str();
        ensure_on(service)?;
        let mut warning = self.unchanged_warning(id, choice).await;

        if let Some(remote) = self.kubernetes.of(id) {
            remote.check_reach(&choice.target.moment).await?;
            remote.confirm_restore(self)?;
        } else {
            if let Err(error) = self.back_up(id, Base::No).await {
                let text = format!(
                    "cannot archive the latest log before the restore, so the last writes remain \
                     only on the old nodes' disks for now: {error}"
                );
                self.note(Some(id), "problem", &text);
                warning = Some(pontoon_common::secret::redact(&text));
            }
            self.timeline(id, choice).await?;
        }

        self.store.set_restore(id, &choice.name())?;
        self.board.ring(id);
        Ok(warning)
    }

    /// Replaces what a stopped service holds by what was asked for, or by the newest; what was done, for people.
    ///
    /// # Errors
    /// When it cannot be; then it holds what it held.
    pub(super) async fn restore_now(&self, service: &Service) -> anyhow::Result<String> {
        let id = service.id.as_str();
        let cluster = self.cluster_of(id);
        if let Some(timeline) = &cluster {
            self.record_replacement(id, timeline)?;
        }
        if let Some(disk) = RecoveryOption::disk_of(&service.restore) {
            return self.go_on_with(service, disk).await;
        }

        let choice = RestoreChoice::named(&service.restore)?;
        let (timeline, _) = self.timeline(id, &choice).await?;
        let mut request = self.restore_request(id, &timeline, &choice.target)?;
        // The restore also reads the rules on the nodes' disks, but would have to copy a
        // container's whole volume for that.
        if self
            .provider
            .place(id)?
            .is_some_and(|p| p.is_of_containers())
        {
            request.rules = self.rules_path(id);
        }
        // It may accept passwords that have ended since. Noted first: where this console is killed meanwhile, the restore comes to
        // its end all the same, and is done once more.
        let strange = format!("{STRANGE}/{id}");
        let was_strange = self.store.setting(&strange)?.unwrap_or_default();
        self.store.set(&strange, "yes")?;
        let restored = format!("{RESTORED}/{id}");
        let before = self.store.setting(&restored)?.unwrap_or_default();
        self.store.set(&restored, &now_ms().to_string())?;
        let done = self.provider.restore_backup(id, &request).await;
        if done.is_err() && self.cluster_of(id) == cluster {
            // No timeline began by it: the one that goes on began when it did.
            self.store.set(&restored, &before)?;
        }
        let done = done?;
        self.begin_timeline(id)?;
        let report = self.rules_report(id);
        if report.as_ref().is_some_and(|report| report.current) {
            self.store.set(&strange, &was_strange)?;
        }

        let kept = cluster.map_or_else(String::new, |timeline| {
            format!("; the replaced timeline {timeline} stays restorable for {GRACE_DAYS} days")
        });
        Ok(format!(
            "restored to log index {}, {}; later writes were discarded{kept}{}",
            done.index,
            stamp(done.time_ms),
            report.map_or_else(String::new, |r| format!("; {}", r.text("the backup")))
        ))
    }

    /// A service's new timeline begins with a base of its own.
    pub(super) fn begin_timeline(&self, id: &str) -> anyhow::Result<()> {
        let now = now_ms().to_string();
        self.store.set(&format!("base/{id}"), "0")?;
        self.store.set(&format!("{RESTORED}/{id}"), &now)?;
        // From now on it can be late.
        self.store.set(&format!("archived/{id}"), &now)
    }

    /// Puts a copy of the console's own database into its archive, every ten minutes: one generation for each of seven days.
    async fn keep_database(&self) -> Result<(), Error> {
        const NAME: &str = "database-kept";
        let kept = self
            .store
            .setting(NAME)?
            .and_then(|t| t.parse::<i64>().ok());
        let now = now_ms();
        if kept.is_some_and(|at| now - at < DATABASE_EVERY_MS) {
            return Ok(());
        }
        let url = &self.archives.url;
        let key = &self.archives.key;
        let vault = Repository::open(url, key, backup::CONSOLE, true).await;
        let vault = vault.map_err(failed)?;
        std::fs::create_dir_all(&self.archives.scratch).map_err(anyhow::Error::from)?;
        let dir = tempfile::tempdir_in(&self.archives.scratch).map_err(anyhow::Error::from)?;
        let copy = dir.path().join("console.db");
        self.store.copy(&copy)?;
        let plain = std::fs::read(&copy).map_err(anyhow::Error::from)?;
        let name = backup::generation(now.cast_unsigned());
        vault.keep(&name, &plain).await.map_err(failed)?;
        self.store.set(NAME, &now.to_string())?;
        Ok(())
    }

    /// Archives the log of a service now, and takes a base where `base` asks for one or nothing goes on without.
    ///
    /// # Errors
    /// When no node answers, or node or archive fail.
    pub(super) async fn back_up(&self, id: &str, base: Base) -> Result<Vec<Backup>, Error> {
        if let Some(remote) = self.kubernetes.of(id) {
            ensure_on(&self.service(id)?)?;
            return remote.back_up(base == Base::Now).await;
        }
        let _one = self.backing_up.of(id).await;
        ensure_on(&self.service(id)?)?;
        self.archive(id, base).await
    }

    /// The work of [`Console::back_up`], for a caller that holds the service's turn.
    pub(super) async fn archive(&self, id: &str, base: Base) -> Result<Vec<Backup>, Error> {
        let place = self.placed(id)?;
        let archiving = self.backing_up.logs.acquire().await;
        // A base may take long, and what is logged meanwhile is due when it would be without.
        let begun = now_ms().to_string();
        let vault = self.vault(id, &place.cluster, true).await?;
        let claimed = writer::claim(&vault, &self.cluster_dir(id)?).await;
        claimed.map_err(failed)?;

        let timelines = self.store.timelines(id)?;
        let seen = timelines.iter().find(|(c, _)| *c == place.cluster);
        let chain = vault
            .chain(seen.map_or(0, |(_, seen)| *seen))
            .await
            .map_err(failed)?;
        let mut made = Vec::new();
        let none = !chain.iter().any(|m| m.part.kind == Kind::Base);
        let may = base != Base::Never;
        if none && !may {
            return Ok(Vec::new());
        }
        let mut behind = false;
        if !none {
            // Before a base, too: what was written since the last part can be asked for.
            match backup::archive(&vault, &self.sources(id, &place).await?).await {
                Ok(log) => made.extend(log),
                // The nodes have purged what would come next.
                Err(backup::Error::LogPurged(why)) if may => {
                    let text = format!(
                        "the archive fell behind the log and continues with a new full backup; \
                         the time between the last archived log and that backup cannot be \
                         restored: {why}"
                    );
                    self.note(Some(id), "problem", &text);
                    behind = true;
                }
                Err(error) => return Err(failed(error)),
            }
        }
        drop(archiving);
        let mut failure = None;
        let is_due = self.is_base_due(&self.service(id)?)?;
        let base = match base {
            _ if none || behind => Base::Now,
            // A user took one while the schedule waited for its turn.
            Base::Due if !is_due => Base::No,
            other => other,
        };
        let turn = self.backing_up.base(base).await;
        if turn.is_some() {
            match self.take_base(id, &vault, &place).await {
                Ok(base) => made.push(base),
                // The log before it is archived all the same.
                Err(error) => failure = Some(error),
            }
        }
        for newest in &made {
            let part = &newest.part;
            let first = part.first.index;
            let last = part.last.index;
            // Before a base is to be proven: that is the newest of the last timeline that is noted.
            self.store.archived(id, &place.cluster, newest.number)?;
            let (kind, text) = match part.kind {
                Kind::Base => {
                    let base = format!("{} {}", place.cluster, newest.number);
                    self.store.set(&format!("{UNPROVEN}/{id}"), &base)?;
                    if is_due {
                        // Otherwise the schedule would supersede a user's backup within seconds.
                        self.store.set(&format!("base/{id}"), &begun)?;
                    }
                    ("backup", format!("full backup taken at log index {last}"))
                }
                Kind::Log => (ARCHIVED, format!("archived log entries {first} to {last}")),
            };
            self.note(Some(id), kind, &text);
        }
        if !made.is_empty() || failure.is_none() {
            self.store.set(&format!("archived/{id}"), &begun)?;
        }
        match failure {
            Some(error) => Err(error),
            None => Ok(made.iter().rev().map(Backup::from).collect()),
        }
    }

    async fn take_base(
        &self,
        id: &str,
        vault: &Repository,
        place: &Deployment,
    ) -> Result<Manifest, Error> {
        let node = self.sources(id, place).await?.swap_remove(0);
        backup::base(vault, node).await.map_err(failed)
    }

    fn placed(&self, id: &str) -> Result<Deployment, Error> {
        self.service(id)?;
        let place = self.provider.place(id)?.filter(|p| !p.cluster.is_empty());
        place.ok_or_else(|| Error::Conflict("the service has not started yet".into()))
    }

    async fn vault(&self, id: &str, cluster: &str, make: bool) -> Result<Repository, Error> {
        let url = self.store_of(id)?;
        let key = &self.archives.key;
        let vault = Repository::open(&url, key, cluster, make).await;
        let vault = vault.map_err(failed)?.of_console(self.archives.run);
        Ok(vault.knowing(self.read.of(cluster)))
    }

    /// Removes the parts of a service's backups that a console before this one was killed over.
    async fn remove_unfinished(&self, id: &str) -> Result<(), Error> {
        let mut timelines = self.store.timelines(id)?;
        // One whose first base was not finished is noted nowhere.
        let now = self.placed(id).ok().map(|place| place.cluster);
        let now = now.filter(|now| timelines.iter().all(|(noted, _)| noted != now));
        timelines.extend(now.map(|now| (now, 0)));
        let _one = self.backing_up.of(id).await;
        // All services come to this when a console begins.
        let _few = self.backing_up.logs.acquire().await;
        for (cluster, seen) in timelines {
            match self.vault(id, &cluster, false).await {
                Ok(vault) => vault.remove_unfinished(seen).await.map_err(failed)?,
                // It has no archive yet.
                Err(Error::Conflict(_)) => continue,
                Err(error) => return Err(error),
            };
        }
        Ok(())
    }

    /// Where the archives of a service are: at its region's own store, or with all others.
    fn store_of(&self, id: &str) -> anyhow::Result<String> {
        let service = match self.store.service(id)? {
            None => self.store.tombstone(id)?.map(|deleted| deleted.service(id)),
            found => found,
        };
        let own = service.and_then(|s| self.catalog.backup_store(&s).cloned());
        Ok(own.unwrap_or_else(|| self.archives.url.clone()))
    }

    /// The stores that regions have of their own, each with the IDs of its cloud and region. Those
    /// of Kubernetes regions are left out: only their operators have credentials for them.
    fn region_stores(&self) -> impl Iterator<Item = (&String, (&String, &String))> {
        let regions = self.catalog.places().map(|(cloud, r)| (&cloud.id, r));
        let local = regions.filter(|(cloud, r)| !self.kubernetes.has_region(cloud, &r.id));
        local.filter_map(|(cloud, r)| Some((r.backup_store.as_ref()?, (cloud, &r.id))))
    }

    /// Deletes the backups and timelines that the retention period no longer needs.
    async fn prune(&self, id: &str) -> Result<(), Error> {
        let _one = self.turn_to_prune(id).await?;
        // The plan may have changed during the verification or the wait.
        let Some(days) = self.retention_days(&self.service(id)?)? else {
            return Ok(());
        };
        let from = u64::try_from(now_ms() - i64::from(days) * DAY_MS).unwrap_or(0);
        let current = self.cluster_of(id);

        for (age, (cluster, seen)) in self.store.timelines(id)?.into_iter().enumerate() {
            let vault = self.vault(id, &cluster, false).await?;
            match writer::claim(&vault, &self.cluster_dir(id)?).await {
                // This directory is a copy, and the original may still need the archive.
                Err(backup::Error::Content(_)) => continue,
                claimed => claimed.map_err(failed)?,
            }

            let chain = vault.chain(seen).await.map_err(failed)?;
            let end = chain.iter().map(|m| m.part.last_time_ms).max().unwrap_or(0);
            self.read.forget(&cluster);

            let replaced_ms = self.replaced_ms(id, &cluster)?.unwrap_or(end).cast_signed();
            if current.as_ref() != Some(&cluster) && now_ms() < replaced_ms + GRACE_MS {
                continue;
            }

            if age > 0 && end < from {
                // Removed like those of services that are gone: begun again where it is broken off.
                self.store.bury_timeline(id, &cluster, now_ms())?;
                self.store.unset(&replaced::setting(id, &cluster))?;
                let text = format!("deleted the expired backups up to {}", stamp(end));
                self.note(Some(id), "backup", &text);
            } else if vault.prune(seen, from).await.map_err(failed)? > 0 {
                let text = format!(
                    "deleted expired backups that are not needed to restore to {} or later",
                    stamp(from)
                );
                self.note(Some(id), "backup", &text);
            }
        }
        Ok(())
    }

    /// Proves the newest base of a service, as a process of its own.
    async fn prove(&self, id: &str) -> Result<(), Error> {
        let Some(timeline) = self.store.timelines(id)?.into_iter().next() else {
            return Ok(());
        };
        let mut args = vec!["backup".into(), "prove".into(), "--output=json".into()];
        let request = self.restore_request(id, &timeline, &RestoreTarget::NEWEST)?;
        args.extend(request.to_args());
        #[derive(Deserialize)]
        struct Proof {
            index: u64,
            keys: u64,
        }
        args.push(format!("--scratch={}", self.archives.verify_dir.display()));
        let said = watched(&args, stalled).await?;
        let proof: Proof =
            serde_json::from_slice(&said).context("invalid output from the backup verification")?;
        let text = format!(
            "verified the full backup at log index {}: {} keys loaded, and the digest matches",
            proof.index, proof.keys
        );
        self.note(Some(id), "proof", &text);
        Ok(())
    }

    /// The nodes to take a backup from, at least one: standbys that answer, then the primary, and last what is far behind.
    async fn sources(&self, id: &str, place: &Deployment) -> Result<Vec<backup::Client>, Error> {
        let mut changes = self.changes();
        let answers = async {
            loop {
                let ids = ranked(&self.overview(id)?.nodes).into_iter();
                let placed = ids.filter_map(|id| place.nodes.iter().find(|p| p.id == id));
                let placed: Vec<_> = placed.collect();
                if !placed.is_empty() {
                    return Ok(placed);
                }
                // A console that was begun a moment ago has not heard of the nodes yet.
                if changes.changed().await.is_err() {
                    return Err(Error::Conflict("the console is shutting down".into()));
                }
            }
        };
        let placed = tokio::time::timeout(SOURCE_TIMEOUT, answers).await;
        let none = || Error::Conflict("no data node is reachable".into());
        let mut clients = Vec::new();
        let mut failed = none();
        for node in placed.unwrap_or_else(|_| Err(none()))? {
            match reconciler::connect(place, &node.address.peer, node.id).await {
                Ok(client) => clients.push(client),
                Err(e) => failed = Error::Conflict(format!("{e:#}")),
            }
        }
        if clients.is_empty() {
            Err(failed)
        } else {
            Ok(clients)
        }
    }
}

fn ensure_on(service: &Service) -> Result<(), Error> {
    if service.wanted == DesiredState::On {
        return Ok(());
    }
    Err(Error::Conflict(format!(
        "service {} is not running; power it on first",
        service.name
    )))
}

/// The nodes that a backup may be taken from, the first choice first: standbys that answer, then the primary, and last what is far behind.
fn ranked(nodes: &[Node]) -> Vec<u64> {
    let reachable = nodes.iter().filter(|n| n.answers);
    ranked_sources(reachable.map(|n| (n.id, n.role.as_str(), n.lag)))
}

fn failed(error: backup::Error) -> Error {
    match error {
        backup::Error::Reach(why) => Error::Conflict(why),
        // It stopped or was restarted meanwhile: that is no fault of this console.
        error @ (backup::Error::Node(_) | backup::Error::LogPurged(_)) => {
            Error::Conflict(error.to_string())
        }
        error => Error::Failed(error.into()),
    }
}

/// Looks for what is archived of a service that was taken over. Where a region's own store has it, the service is of that region.
pub async fn adopt(console: Arc<Console>, found: DiscoveredService) {
    let own = console.region_stores().map(|(url, at)| (url, Some(at)));
    // What the console's own has may be from before the region got one.
    let stores: Vec<_> = own.chain([(&console.archives.url, None)]).collect();
    let mut failed = None;
    for (url, region) in stores {
        let looked = async {
            let vault = Repository::open(url, &console.archives.key, &found.cluster, false).await?;
            let chain = vault.chain(0).await?;
            Ok::<_, backup::Error>(chain.last().map_or(0, |m| m.number))
        };
        match looked.await {
            Ok(newest) => {
                let store = &console.store;
                let id = &found.id;
                let noted = region.map_or(Ok(()), |(cloud, at)| store.set_region(id, cloud, at));
                let noted = noted.and_then(|()| store.archived(id, &found.cluster, newest));
                if let Err(error) = noted {
                    tracing::error!(%error, "cannot record the archive of an adopted service");
                }
                return;
            }
            Err(backup::Error::Reach(_)) => {}
            Err(error) => failed = Some(error),
        }
    }
    if let Some(error) = failed {
        let text = format!("cannot use the archive of this service: {error}");
        console.note(Some(&found.id), "problem", &text);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::forks::tests::console;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_service_that_is_taken_over_is_of_the_region_whose_store_has_its_archive() {
        let dir = tempfile::tempdir().unwrap();
        let url = dir.path().join("eu").display().to_string();
        let region = "id = \"eu-central-1\"";
        let own = format!("{region}\nbackup_store = {url:?}");
        let catalog = include_str!("catalog.toml").replacen(region, &own, 1);
        std::fs::write(dir.path().join("catalog.toml"), catalog).unwrap();
        let console = console(dir.path());
        let key = &console.archives.key;
        Repository::open(&url, key, "c-1", true).await.unwrap();
        for (id, name, cluster, port) in [("s-1", "one", "c-1", 7100), ("s-2", "", "c-2", 7101)] {
            let found = DiscoveredService {
                id: id.into(),
                name: name.into(),
                cluster: cluster.into(),
                plan: "startup".into(),
                port,
                memory_mib: 64,
                program: String::new(),
                containers: false,
            };
            console.store.adopt(&found, "main", 7).unwrap();
            adopt(console.clone(), found).await;
        }
        let region = |id| console.service(id).unwrap().region;
        assert_eq!([region("s-1"), region("s-2")], ["eu-central-1", ""]);
        let name = |id| console.service(id).unwrap().name;
        assert_eq!([name("s-1"), name("s-2")], ["one", "s-2"]);
        assert_eq!(console.store_of("s-1").unwrap(), url);
        let archived = console.store.timelines("s-1").unwrap();
        assert_eq!(archived, [("c-1".to_string(), 0)]);
        assert!(console.store.timelines("s-2").unwrap().is_empty());
    }

    #[test]
    fn what_is_known_of_archives_is_shared_and_bounded() {
        let read = Read::default();
        let one = read.of("one");
        assert!(Arc::ptr_eq(&one, &read.of("one")));
        read.forget("one");
        assert!(!Arc::ptr_eq(&one, &read.of("one")));
        for n in 0..limits::ARCHIVES_KNOWN_MAX * 2 {
            let name = n.to_string();
            assert!(Arc::ptr_eq(&read.of(&name), &read.of(&name)));
        }
        assert_eq!(read.0.lock().len(), limits::ARCHIVES_KNOWN_MAX);
    }

    #[test]
    fn a_backup_is_taken_from_a_standby_where_one_answers() {
        let node = |id, role: &str, answers, lag| Node {
            id,
            role: role.into(),
            answers,
            lag,
            ..Node::default()
        };
        let mut nodes = vec![
            node(1, "primary", true, 0),
            node(2, "standby", true, crate::alerts::LAG_MAX + 1),
            node(3, "standby", true, 7),
            node(4, "witness", true, 0),
            node(5, "standby", false, 0),
        ];
        assert_eq!(ranked(&nodes), [3, 1, 2]);
        nodes.truncate(1);
        assert_eq!(ranked(&nodes), [1]);
    }
}
