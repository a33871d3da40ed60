//! The recovery window of a service, and the outcome of each full backup's verification.
//!
//! Invariant: the window extends to the current time only while the service has a primary, because
//! only then can a restore first archive the most recent writes. While the current timeline has no
//! full backup, the window ends at the restore that started that timeline.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use pontoon_backup::history::{History, Timeline};
use pontoon_backup::manifest::{Kind, coverage_of};
use pontoon_console_provisioning::backup::Backup;
use pontoon_console_provisioning::limits::VERIFICATIONS_MAX;
use pontoon_console_provisioning::now_ms;
use pontoon_console_service_state::jobs::{JobKind, JobState};
use pontoon_control::model::{DesiredState, Overview};

use crate::backups::{Backups, UNVERIFIED, end_of};

/// The per-service setting that stores the results of backup verifications, oldest first.
const OUTCOMES: &str = "verifications";

/// The range of points to which a service can be restored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, ToSchema)]
pub struct RecoveryWindow {
    /// The earliest time, in Unix milliseconds; null before the first full backup.
    pub from_ms: Option<u64>,
    /// The latest time, in Unix milliseconds: the present while the service is running.
    pub to_ms: Option<u64>,
    /// The lowest log index that a full backup restores.
    pub from_index: Option<u64>,
    /// The last archived log index of the newest timeline.
    pub to_index: Option<u64>,
    /// When the log was last archived, in Unix milliseconds.
    pub archived_ms: Option<u64>,
    /// False if the plan offers no point-in-time restore.
    pub point_in_time: bool,
    /// The days of history that the plan keeps.
    pub history_days: u32,
    /// After a downgrade, the time until which the previous plan's history is kept, in Unix
    /// milliseconds.
    pub grace_until_ms: Option<i64>,
    /// The full backups, oldest first.
    pub full_backups: Vec<FullBackup>,
}

/// A full backup and its verification.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, ToSchema)]
pub struct FullBackup {
    /// The timeline that the backup belongs to.
    pub timeline: String,
    /// Sequence number within the timeline.
    pub number: u64,
    /// Last log index in the backup.
    pub index: u64,
    /// Cluster time of that log entry, in Unix milliseconds.
    pub time_ms: u64,
    /// Stored size, in bytes.
    pub bytes: u64,
    /// The state of its verification.
    pub verification: Verification,
    /// When it was verified, in Unix milliseconds, if that is known.
    pub verified_ms: Option<i64>,
    /// Why the last verification failed.
    pub error: Option<String>,
}

/// Whether a full backup has been restored on trial and its checksum compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Verification {
    /// The backup loaded, and its checksum matched.
    Verified,
    /// The verification has not finished yet.
    Pending,
    /// The last attempt failed, or the backup was found to be damaged later.
    Failed,
    /// No outcome was recorded: a newer backup was verified instead, or an earlier release took
    /// this one.
    Unknown,
}

/// The last attempt to verify one full backup.
#[derive(PartialEq, Serialize, Deserialize)]
struct Outcome {
    /// The backup's timeline and number, separated by a space.
    base: String,
    /// The time of success, or the error.
    result: Result<i64, String>,
}

impl Backups {
    fn outcomes(&self, id: &str) -> anyhow::Result<Vec<Outcome>> {
        let stored = self.store.json(&format!("{OUTCOMES}/{id}"))?;
        Ok(stored.unwrap_or_default())
    }

    /// When a full backup of the service was last verified, in Unix milliseconds.
    pub fn verified_ms(&self, id: &str) -> anyhow::Result<Option<i64>> {
        let outcomes = self.outcomes(id)?.into_iter();
        Ok(outcomes.filter_map(|outcome| outcome.result.ok()).max())
    }

    /// Whether every shard of a service has had its newest full backup verified since `ms`.
    pub fn is_verified_since(&self, id: &str, ms: i64) -> anyhow::Result<bool> {
        for id in self.store.shard_ids(id)? {
            let is_due = self.store.setting(&format!("{UNVERIFIED}/{id}"))?.is_some();
            if is_due || self.verified_ms(&id)? < Some(ms) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Records when a full backup was verified, or why it could not be.
    pub fn record_verification(
        &self,
        id: &str,
        base: &str,
        result: Result<i64, String>,
    ) -> anyhow::Result<()> {
        let outcome = Outcome {
            base: base.into(),
            result: result.map_err(|error| pontoon_common::secret::redact(&error)),
        };

        let mut outcomes = self.outcomes(id)?;
        // Do not recreate a setting of a deleted service, because nothing would remove it.
        if outcomes.contains(&outcome) || self.store.service(id)?.is_none() {
            return Ok(());
        }

        if let Err(error) = &outcome.result {
            let text = format!("the backup was taken, but its verification failed: {error}");
            let jobs = &self.services.jobs;
            jobs.end_if_running(id, &JobKind::Verification, JobState::Failed, &text);
        }

        outcomes.retain(|other| other.base != base);
        outcomes.push(outcome);
        outcomes.drain(..outcomes.len().saturating_sub(VERIFICATIONS_MAX));
        self.store.set_json(&format!("{OUTCOMES}/{id}"), &outcomes)
    }

    /// The numbers of the full backups of `timeline` that have passed their verification.
    pub(crate) fn verified_backups(&self, id: &str, timeline: &str) -> anyhow::Result<Vec<u64>> {
        let passed = self.outcomes(id)?.into_iter().filter(|o| o.result.is_ok());
        let number = |outcome: Outcome| {
            let (name, number) = outcome.base.split_once(' ')?;
            number.parse().ok().filter(|_| name == timeline)
        };
        Ok(passed.filter_map(number).collect())
    }

    fn full_backups(&self, id: &str, files: &[Backup]) -> anyhow::Result<Vec<FullBackup>> {
        let outcomes = self.outcomes(id)?;
        let newest = files.iter().rfind(|file| file.kind == "base");
        let is_due = self.services.remotes.of(id).is_some()
            || self.store.setting(&format!("{UNVERIFIED}/{id}"))?.is_some();

        let describe = |file: &Backup| {
            let base = format!("{} {}", file.timeline, file.number);
            let recorded = outcomes.iter().find(|o| o.base == base).map(|o| &o.result);
            let damage = self.known_damage(&file.timeline, file.number).map(Err);
            let failure = recorded.filter(|result| result.is_err());
            let result = failure.or(damage.as_ref()).or(recorded);
            FullBackup {
                timeline: file.timeline.clone(),
                number: file.number,
                index: file.last,
                time_ms: file.time_ms,
                bytes: file.bytes,
                verification: match result {
                    Some(Ok(_)) => Verification::Verified,
                    Some(Err(_)) => Verification::Failed,
                    None if is_due && Some(file) == newest => Verification::Pending,
                    None => Verification::Unknown,
                },
                verified_ms: result.and_then(|result| result.clone().ok()),
                error: result.and_then(|result| result.clone().err()),
            }
        };

        let bases = files.iter().filter(|file| file.kind == "base");
        Ok(bases.map(describe).collect())
    }

    /// Computes the recovery window from `files`, a service's backups from oldest to newest.
    pub fn recovery_window(
        &self,
        overview: &Overview,
        files: &[Backup],
    ) -> anyhow::Result<RecoveryWindow> {
        let service = &overview.service;
        let id = &overview.service.id;
        let full_backups = self.full_backups(id, files)?;

        let archived_ms = self.services.archived_ms(id)?.map(i64::cast_unsigned);
        let is_serving = service.wanted == DesiredState::On
            && overview.nodes.iter().any(|n| n.role == "primary");
        let present = is_serving.then(|| now_ms().cast_unsigned());
        let point_in_time = self.has_history(service)?;

        let end = |file: &Backup| match end_of(file) {
            // A backup from before the first write has no cluster time.
            (kind, index, 0) => (kind, index, service.created_ms.cast_unsigned()),
            end => end,
        };
        let timeline = |files: &[Backup]| {
            let is_usable = |file: &&Backup| {
                end_of(file).0 == Kind::Log
                    || self.known_damage(&file.timeline, file.number).is_none()
            };
            Timeline {
                cluster: files[0].timeline.clone(),
                coverage: coverage_of(files.iter().filter(is_usable).map(end)),
                ..Timeline::default()
            }
        };
        let timelines = files.chunk_by(|a, b| a.timeline == b.timeline);
        let mut history = History {
            timelines: timelines.map(timeline).collect(),
            point_in_time,
            ..History::default()
        };
        let current = self.services.cluster_of(id);
        let current = current.or_else(|| Some(files.last()?.timeline.clone()));
        if let Some(newest) = history.timelines.iter_mut().rfind(|t| t.coverage.is_some())
            && let Some(range) = &mut newest.coverage
        {
            let current = current.unwrap_or_default();
            let until_ms = self.current_until_ms(id, &newest.cluster, &current)?;
            let latest_ms = archived_ms.max(present).unwrap_or(0);
            range.to_ms = range.to_ms.max(latest_ms.min(until_ms));
        }
        let range = history.window();

        let history_days = self.history_days(service);
        let hold = self.hold(id)?.filter(|hold| hold.days > history_days);

        Ok(RecoveryWindow {
            from_ms: range.map(|range| range.from_ms),
            to_ms: range.map(|range| range.to_ms),
            from_index: range.map(|range| range.from_index),
            to_index: range.map(|range| range.to_index),
            archived_ms,
            point_in_time,
            history_days,
            grace_until_ms: hold.map(|hold| hold.until_ms),
            full_backups,
        })
    }
}

#[cfg(test)]
mod tests {
    use pontoon_console_provisioning::service::unobserved;
    use pontoon_control::model::Node;

    use super::*;
    use crate::testing::backups_with_one;

    fn file(kind: &str, number: u64) -> Backup {
        Backup {
            timeline: "c".into(),
            number,
            kind: kind.into(),
            first: 1,
            last: number * 10,
            time_ms: number * 1000,
            bytes: 1,
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_window_reaches_the_present_only_while_a_primary_serves() {
        let dir = tempfile::tempdir().unwrap();
        let backups = backups_with_one(dir.path());
        let mut overview = unobserved(backups.services.service("s-1").unwrap());
        let files = [file("base", 1), file("log", 2)];
        let range = |overview: &Overview, files: &[Backup]| {
            let window = backups.recovery_window(overview, files).unwrap();
            (window.from_ms, window.to_ms)
        };

        assert_eq!(range(&overview, &files), (Some(2000), Some(2000)));
        overview.service.plan = "startup-4".into();
        assert_eq!(range(&overview, &files), (Some(1000), Some(2000)));

        overview.nodes.push(Node {
            role: "primary".into(),
            ..Node::default()
        });
        let before = now_ms().cast_unsigned();
        assert!(range(&overview, &files).1 >= Some(before));
        assert_eq!(range(&overview, &[]), (None, None));

        // A restore has started a timeline that has no full backup.
        backups.record_replacement("s-1", "c", 5000).unwrap();
        let later = Backup {
            timeline: "d".into(),
            ..file("log", 6)
        };
        let files = [file("base", 1), file("log", 2), later];
        assert_eq!(range(&overview, &files), (Some(1000), Some(5000)));
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn each_full_backup_has_its_own_verification() {
        use Verification::{Failed, Pending, Unknown, Verified};
        let dir = tempfile::tempdir().unwrap();
        let backups = backups_with_one(dir.path());
        let files = [1, 2, 3, 4].map(|number| file("base", number));
        let states = || -> Vec<Verification> {
            let backups = backups.full_backups("s-1", &files).unwrap();
            backups.iter().map(|backup| backup.verification).collect()
        };

        assert_eq!(states(), [Unknown; 4]);
        backups.store.set("unproven/s-1", "c 4").unwrap();

        let record = |base, result| backups.record_verification("s-1", base, result).unwrap();
        record("c 1", Err("no space".into()));
        record("c 1", Ok(7));
        record("c 2", Err("no space".into()));
        assert_eq!(states(), [Verified, Failed, Unknown, Pending]);
    }
}
