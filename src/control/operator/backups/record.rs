//! The durable record of a cache's backups, and the changes that are made to it. No I/O.
//!
//! Invariants: a [`Timeline`] is added to the record before anything is written to its archive, and
//! is removed only after the archive has been deleted. The exception is an archive written by
//! another cache (`is_inherited`), which is never written to or deleted.
//!
//! Times are Unix milliseconds.

use serde::{Deserialize, Serialize};

use pontoon_backup::history::{self, Fate, History};
use pontoon_backup::manifest::{Coverage, Kind, Manifest};
use pontoon_backup::retention::Period;
use pontoon_common::time::stamp;
pub(crate) use pontoon_control::deletion::GRACE_MS;
use pontoon_kube::CacheSpec;
use pontoon_kube::launch::{ArchiveSource, Target};
use pontoon_kube::status::{BackupFile, RequestReport};
use pontoon_reconciler::backups::{self as controller, LastBackups};

/// The version of the record's format. Fields can be added within a version.
pub(super) const VERSION: u32 = 1;
/// Maximum number of backup files listed in the record and in the cache's status.
pub(super) const FILES_MAX: usize = 64;
const BRANCH_PREFIX: &str = "recovered-";

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Record {
    pub version: u32,
    pub cache: String,
    pub uid: String,
    /// The UID of the Secret that this record was written to. A mismatch reveals a copied Secret.
    pub secret_uid: Option<String>,
    /// A copy of `spec.serviceAccountName`, needed to delete the backups after the cache is gone.
    pub service_account: Option<String>,
    /// A subdirectory of the store that receives the current cluster's backups. It is set when the
    /// archive at the usual path belongs to another cache, or has diverged from the cluster's log.
    pub branch: Option<String>,
    /// Copied from the spec, for a restore after the cache has been deleted.
    pub retention_days: u32,
    /// The ID of the cache's cluster.
    pub cluster: String,
    /// The restore that created this cluster, if one did.
    pub origin: Option<RestorePoint>,
    /// The target of the last in-place restore that was prepared for the current cluster. It
    /// becomes `origin` when the restore changes the cluster ID.
    pub prepared: Option<RestorePoint>,
    /// The cache's timelines, oldest first. New backups are added to the last one.
    pub timelines: Vec<Timeline>,
    pub verified_ms: u64,
    pub is_prune_due: bool,
    pub backup_request: Option<RequestReport>,
    pub archive_request: Option<RequestReport>,
    /// When the cache was first found to be deleted.
    pub gone_ms: Option<u64>,
}

/// A point in the history of one of the cache's clusters.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct RestorePoint {
    pub cluster: String,
    pub target: Target,
    pub shift_expiry: bool,
}

/// The archive of one cluster in one store.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Timeline {
    pub source: ArchiveSource,
    /// The range that the archive's files cover; `None` if it has no full backup.
    pub coverage: Option<Coverage>,
    /// Every write before this time has been archived.
    pub archived_ms: u64,
    /// When the last full backup started. Setting this to 0 makes a new full backup due.
    pub base_ms: u64,
    /// The manifest number of the last full backup.
    pub base_number: u64,
    /// The start time of the last full backup while it awaits verification; `None` afterwards.
    pub unverified: Option<u64>,
    /// The archive is being deleted.
    pub is_expired: bool,
    /// The archive was written by the cache that this one was copied from. That cache may still
    /// exist, so the archive is only read.
    #[serde(default)]
    pub is_inherited: bool,
    /// None of this timeline's backups are deleted before this time. Set when a restore replaces
    /// the timeline's cluster, or when new backups move to a subdirectory ([`Record::branch`]).
    #[serde(default)]
    pub kept_until_ms: u64,
    /// The files listed in the status: each full backup, then one entry for the whole archived log.
    pub files: Vec<BackupFile>,
}

/// Normalizes a store's URL, so that two spellings of it are not recorded as different archives.
pub(super) fn canonical(store: &str) -> String {
    let url = url::Url::parse(store).map_or_else(|_| store.into(), String::from);
    url.trim_end_matches('/').into()
}

impl Timeline {
    /// Whether `source` has this timeline's store URL and cluster ID. Secret names are not
    /// compared.
    pub(super) fn is(&self, source: &ArchiveSource) -> bool {
        self.source.store == source.store && self.source.timeline == source.timeline
    }

    /// The recovery window. It extends past the last archived entry to `archived_ms`, because no
    /// write happened in between.
    pub(super) fn window(&self) -> Option<Coverage> {
        self.coverage.map(|coverage| Coverage {
            to_ms: coverage.to_ms.max(self.archived_ms),
            ..coverage
        })
    }

    /// Updates the timeline from the archive's manifests. A new full backup counts as started at
    /// `now`.
    pub(super) fn update_from(&mut self, chain: &[Manifest], now: u64) {
        let of = |kind| chain.iter().filter(move |m| m.part.kind == kind);
        self.source.seen = chain
            .iter()
            .fold(self.source.seen, |seen, m| seen.max(m.number));
        self.coverage = Coverage::of(chain);

        if let Some(base) = of(Kind::Base).rfind(|base| base.number > self.base_number) {
            self.base_number = base.number;
            self.base_ms = now;
            self.unverified = Some(now);
        }

        let log = of(Kind::Log).map(file).reduce(|before, next| BackupFile {
            first: before.first,
            bytes: before.bytes + next.bytes,
            ..next
        });
        self.files = of(Kind::Base).map(file).chain(log).collect();
    }

    pub(super) fn expire(&mut self) {
        self.is_expired = true;
        self.coverage = None;
        self.unverified = None;
        self.files.clear();
    }
}

fn file(manifest: &Manifest) -> BackupFile {
    let part = &manifest.part;
    BackupFile {
        timeline: manifest.cluster.clone(),
        number: manifest.number,
        kind: <&str>::from(part.kind).into(),
        first: part.first.index,
        last: part.last.index,
        time: stamp(part.last_time_ms),
        bytes: part.len,
    }
}

impl Record {
    /// Updates the record from the spec and, if `cluster` is given, from the current cluster ID.
    pub(super) fn follow(&mut self, spec: &CacheSpec, cluster: Option<&str>) {
        if let (Some(backup), Ok(plan)) = (&spec.backup, spec.plan()) {
            self.retention_days = spec.retention_days(plan);
            self.service_account.clone_from(&spec.service_account_name);
            let store = canonical(&backup.store);
            let sources = self.timelines.iter_mut().map(|t| &mut t.source);
            let branches = format!("{store}/{BRANCH_PREFIX}");
            for source in sources.filter(|s| s.store == store || s.store.starts_with(&branches)) {
                source.credentials_secret = backup.credentials_secret.clone();
            }
        }

        let Some(cluster) = cluster.filter(|cluster| *cluster != self.cluster) else {
            return;
        };
        // The cluster ID has changed. The prepared restore is the new cluster's origin, unless that
        // cluster was recovered from a node's volume instead.
        let mut in_place = spec.restore_in_place.iter();
        let is_recovered = in_place.any(|r| r.node.is_some() && r.cluster_id == self.cluster);
        self.origin = self.prepared.take().filter(|_| !is_recovered);
        self.cluster = cluster.into();
        self.branch = None;
    }

    /// Protects all backups of the current cluster from deletion for [`GRACE_MS`] from `now`.
    pub(super) fn keep_replaced(&mut self, now: u64) {
        let replaced = self
            .timelines
            .iter_mut()
            .filter(|t| t.source.timeline == self.cluster);
        replaced.for_each(|timeline| timeline.kept_until_ms = now + GRACE_MS);
    }

    /// Marks all existing timelines as inherited (read-only), and sends new backups to a new
    /// subdirectory of the store.
    pub(super) fn branch_off(&mut self, now: u64) {
        self.keep_replaced(now);
        for timeline in &mut self.timelines {
            timeline.is_inherited = true;
            timeline.unverified = None;
        }
        self.branch = Some(format!("{BRANCH_PREFIX}{now}"));
    }

    /// Returns `source`, the archive that the spec names, with the subdirectory `self.branch`
    /// appended to its URL if the backups of its cluster go there.
    pub(super) fn branched(&self, mut source: ArchiveSource) -> ArchiveSource {
        if let Some(branch) = self
            .branch
            .as_ref()
            .filter(|_| source.timeline == self.cluster)
        {
            source.store = format!("{}/{branch}", source.store);
        }
        source
    }

    pub(super) fn find(&self, source: &ArchiveSource) -> Option<&Timeline> {
        self.timelines.iter().find(|t| t.is(source))
    }

    /// Applies `change` to the timeline of `source`, then trims the record's file lists to the
    /// newest `FILES_MAX` entries in total.
    pub(super) fn change(&mut self, source: &ArchiveSource, change: impl FnOnce(&mut Timeline)) {
        if let Some(timeline) = self.timelines.iter_mut().find(|t| t.is(source)) {
            change(timeline);
        }
        let mut room = FILES_MAX;
        for files in self.timelines.iter_mut().rev().map(|t| &mut t.files) {
            files.drain(..files.len().saturating_sub(room));
            room -= files.len();
        }
    }

    /// Returns the timeline that receives new backups, provided that it has the same store, cluster
    /// ID and master key Secret as `source`.
    pub(super) fn current(&self, source: &ArchiveSource) -> Option<&Timeline> {
        let last = self.timelines.last().filter(|t| t.is(source));
        last.filter(|t| t.source.master_key_secret == source.master_key_secret)
    }

    /// Makes `source` the timeline that receives new backups. If that is a change, a full backup
    /// becomes due.
    pub(super) fn begin(&mut self, source: &ArchiveSource) {
        if self.current(source).is_some() {
            return;
        }

        let known = self.timelines.iter().position(|t| t.is(source));
        let mut timeline = match known {
            Some(at) => self.timelines.remove(at),
            None => Timeline {
                source: source.clone(),
                coverage: None,
                archived_ms: 0,
                base_ms: 0,
                base_number: 0,
                unverified: None,
                is_expired: false,
                is_inherited: false,
                kept_until_ms: 0,
                files: Vec::new(),
            },
        };

        timeline.source.master_key_secret = source.master_key_secret.clone();
        timeline.base_ms = 0;
        self.timelines.push(timeline);
    }

    pub(super) fn forget(&mut self, source: &ArchiveSource) {
        self.timelines.retain(|t| !t.is(source));
    }

    /// The part of the record that the controller reads. `current` is the timeline that the spec
    /// names, if it has begun. A full backup is named after its start time.
    pub(super) fn progress(&self, current: Option<&Timeline>) -> controller::Record {
        let last = |timeline: &Timeline| LastBackups {
            base_ms: timeline.base_ms,
            archived_ms: timeline.archived_ms,
        };
        let unverified = self.timelines.last().and_then(|t| t.unverified);
        controller::Record {
            last: current.filter(|t| t.coverage.is_some()).map(last),
            unverified: unverified.map(|ms| ms.to_string()),
            verified_ms: self.verified_ms,
            is_prune_due: self.is_prune_due,
        }
    }

    /// Takes over the controller's changes to [`Record::progress`].
    pub(super) fn set_progress(&mut self, progress: &controller::Record) {
        self.verified_ms = progress.verified_ms;
        self.is_prune_due = progress.is_prune_due;
        if let Some(timeline) = self.timelines.last_mut() {
            timeline
                .unverified
                .take_if(|_| progress.unverified.is_none());
        }
    }

    pub(super) fn has_backups(&self) -> bool {
        self.timelines.iter().any(|t| t.coverage.is_some())
    }

    /// The timelines that have a full backup, oldest first.
    pub(super) fn restorable(&self) -> impl DoubleEndedIterator<Item = (&Timeline, Coverage)> {
        let timelines = self.timelines.iter();
        timelines.filter_map(|timeline| Some((timeline, timeline.window()?)))
    }

    /// Returns the timeline of `cluster` with the highest archived log index, and its recovery
    /// window.
    pub(super) fn furthest(&self, cluster: &str) -> Option<(&Timeline, Coverage)> {
        let timeline = &self.timelines[self.history().furthest(cluster)?];
        Some((timeline, timeline.window()?))
    }

    /// The timelines, in the same order, for the decisions that the console shares.
    pub(super) fn history(&self) -> History {
        let shared = |timeline: &Timeline| history::Timeline {
            cluster: timeline.source.timeline.clone(),
            coverage: timeline.window(),
            // A time is accepted only if every write before it has been archived.
            until_ms: 0,
            kept_until_ms: timeline.kept_until_ms,
            is_inherited: timeline.is_inherited,
        };
        History {
            timelines: self.timelines.iter().map(shared).collect(),
            current: self.cluster.clone(),
            origin: self.origin.as_ref().map(|o| (o.cluster.clone(), o.target)),
            point_in_time: self.retention_days > 0,
        }
    }

    /// Marks the timelines that have expired. `secured` is the archive, if any, whose newest full
    /// backup has just been found verified and intact.
    pub(super) fn expire(&mut self, now: u64, secured: Option<&ArchiveSource>) {
        let last = self.timelines.last().zip(secured);
        let is_secured = last.is_some_and(|(t, source)| t.is(source) && t.unverified.is_none());

        let period = Period::of_days(self.retention_days, now);
        let fates = self.history().fates(period, is_secured);
        for (timeline, fate) in self.timelines.iter_mut().zip(fates) {
            if fate == Fate::Expire {
                timeline.expire();
            }
        }
    }
}
