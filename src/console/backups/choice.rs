//! Lists the states of a service that a user can restore, and resolves a restore request to a
//! timeline and a point in it.
//!
//! Invariants:
//! - Every plan can restore the latest state and the newest full backup. For the grace period after
//!   a restore, every plan can also restore any point of the timeline that was replaced.
//! - A request for the newest full backup is resolved before the log is archived, because archiving
//!   can take a newer full backup.

use serde::Serialize;
use utoipa::ToSchema;

use pontoon_backup::history::{self, History};
use pontoon_backup::manifest::{Coverage, coverage_of};
use pontoon_backup::target::Target;
use pontoon_common::time::stamp;
use pontoon_console_provisioning::backup::Backup;
use pontoon_console_provisioning::restore_target::{PointInTime, RestoreChoice};
use pontoon_console_provisioning::{Error, now_ms};
use pontoon_control::model::Service;

use crate::backups::{Backups, GRACE_MS, end_of};

/// Maximum number of timelines listed as restore options. A request can still name an older one.
const TIMELINES_LISTED_MAX: usize = 10;

/// A state that can be restored or forked on every plan.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, ToSchema)]
pub struct RestoreOption {
    /// The timeline that holds the state. Pass it as `timeline` in a request.
    pub timeline: String,
    /// True for the timeline's newest full backup, false for its last state. Pass it as
    /// `full_backup` in a request.
    pub full_backup: bool,
    /// The last archived log index of the state.
    pub index: u64,
    /// The moment of the state, in Unix milliseconds.
    pub time_ms: u64,
    /// If a restore replaced the timeline, the end of its grace period, in Unix milliseconds.
    pub kept_until_ms: Option<u64>,
    /// The state and its moment, in words.
    pub description: String,
}

/// A restore or fork request that has been checked against the service's plan and backups.
pub struct Resolved {
    pub choice: RestoreChoice,
    /// Describes the state, to complete the phrase "restore to ...".
    pub description: String,
}

/// The backups of one timeline.
struct Timeline<'a> {
    coverage: Coverage,
    newest_full: &'a Backup,
    /// The file with the highest log index.
    end: &'a Backup,
    /// When a restore replaced this timeline; `None` for the current timeline.
    replaced_ms: Option<u64>,
}

fn to_the_second(ms: u64) -> String {
    stamp(ms - ms % 1000)
}

impl Timeline<'_> {
    fn name(&self) -> &str {
        &self.end.timeline
    }

    fn kept_until_ms(&self) -> Option<u64> {
        self.replaced_ms.map(|ms| ms + GRACE_MS.cast_unsigned())
    }

    fn is_in_grace(&self) -> bool {
        self.kept_until_ms() > Some(now_ms().cast_unsigned())
    }

    fn to_shared(&self) -> history::Timeline {
        history::Timeline {
            cluster: self.name().into(),
            coverage: Some(self.coverage),
            until_ms: self.replaced_ms.unwrap_or(0),
            kept_until_ms: self.kept_until_ms().unwrap_or(0),
            is_inherited: false,
        }
    }

    fn full_backup(&self) -> RestoreOption {
        let mut description = match self.newest_full.time_ms {
            0 => "the full backup from before the first write".to_string(),
            ms => format!("the full backup of {}", to_the_second(ms)),
        };
        if let Some(ms) = self.replaced_ms {
            description += &format!(", taken before the restore of {}", to_the_second(ms));
        }

        RestoreOption {
            timeline: self.name().into(),
            full_backup: true,
            index: self.newest_full.last,
            time_ms: self.newest_full.time_ms,
            kept_until_ms: self.kept_until_ms(),
            description,
        }
    }

    fn last_state(&self, time_ms: u64) -> RestoreOption {
        let description = match self.replaced_ms.map(to_the_second) {
            Some(restored) => format!("the last state before the restore of {restored}"),
            None => format!("the latest state, as of {}", to_the_second(time_ms)),
        };

        RestoreOption {
            timeline: self.name().into(),
            full_backup: false,
            index: self.end.last,
            time_ms,
            kept_until_ms: self.kept_until_ms(),
            description,
        }
    }

    /// Rewrites a choice within this timeline for the Kubernetes operator, which selects a timeline
    /// by the restore time instead of by name.
    fn for_operator(&self, mut choice: RestoreChoice) -> Result<RestoreChoice, Error> {
        let moment = &mut choice.target.moment;
        let is_full_backup = *moment == PointInTime::Index(self.newest_full.last);
        let time_of = |file: &Backup| PointInTime::Time(stamp(file.time_ms), file.time_ms);

        match (self.replaced_ms, &moment) {
            (None, _) if is_full_backup => {
                *moment = PointInTime::Newest;
                choice.full_backup = true;
            }
            (None, _) => {}
            (Some(_), _) if is_full_backup => *moment = time_of(self.newest_full),
            (Some(_), PointInTime::Time(_, ms)) if *ms <= self.end.time_ms => {}
            (Some(_), PointInTime::Newest | PointInTime::Time(..)) => *moment = time_of(self.end),
            (Some(_), PointInTime::Index(_)) => {
                return Err(Error::Invalid(
                    "on Kubernetes, a log index cannot select a replaced timeline; specify a time"
                        .into(),
                ));
            }
        }

        choice.timeline = None;
        Ok(choice)
    }
}

impl Backups {
    /// The timelines among `files` that have a full backup, newest first.
    fn timelines_in<'a>(&self, id: &str, files: &'a [Backup]) -> Result<Vec<Timeline<'a>>, Error> {
        let current = match self.services.remotes.of(id) {
            Some(remote) => Some(remote.cluster_id()?),
            None => self.services.cluster_of(id),
        };
        // If the service's directory is lost, nothing has replaced its newest timeline.
        let newest = self.store.timelines(id)?.into_iter().next();
        let current = current.or(newest.map(|(name, _)| name));

        let mut timelines = Vec::new();
        for files in files.chunk_by(|a, b| a.timeline == b.timeline).rev() {
            let mut files: Vec<&Backup> = files.iter().collect();
            files.sort_by_key(|file| file.last);
            let newest_full = files.iter().rfind(|file| file.kind == "base");
            let coverage = coverage_of(files.iter().copied().map(end_of));
            let (Some(newest_full), Some(coverage), Some(end)) =
                (newest_full, coverage, files.last())
            else {
                continue;
            };

            let is_replaced = current.as_ref() != Some(&end.timeline);
            let replaced_ms = self.replaced_ms(id, &end.timeline)?.unwrap_or(end.time_ms);
            timelines.push(Timeline {
                coverage,
                newest_full,
                end,
                replaced_ms: is_replaced.then_some(replaced_ms),
            });
        }
        Ok(timelines)
    }

    /// Lists the states that can be restored from the backup `files`, newest first. `latest_ms` is
    /// the end of the service's recovery window.
    pub fn restore_options(
        &self,
        id: &str,
        files: &[Backup],
        latest_ms: Option<u64>,
    ) -> Result<Vec<RestoreOption>, Error> {
        let mut timelines = self.timelines_in(id, files)?;
        timelines.retain(|timeline| timeline.replaced_ms.is_none() || timeline.is_in_grace());
        timelines.truncate(TIMELINES_LISTED_MAX);

        let options = timelines.iter().flat_map(|timeline| {
            let latest_ms = latest_ms.filter(|_| timeline.replaced_ms.is_none());
            let end_ms = latest_ms.unwrap_or(timeline.end.time_ms);
            [timeline.last_state(end_ms), timeline.full_backup()]
        });
        let has_shards = self.services.shard_count(id)? > 1;
        Ok(options
            .filter(|option| !(has_shards && option.full_backup))
            .collect())
    }

    /// Checks that the service's plan allows restoring the chosen state. If the state must come
    /// from a particular timeline, the returned choice names that timeline.
    pub async fn resolve(
        &self,
        service: &Service,
        choice: &RestoreChoice,
    ) -> Result<Resolved, Error> {
        let resolved = self.resolve_as_now(service, choice).await?;
        self.resolve_for_former_shards(&service.id, resolved).await
    }

    /// Like [`Backups::resolve`], as if the service had always had its current shards.
    async fn resolve_as_now(
        &self,
        service: &Service,
        choice: &RestoreChoice,
    ) -> Result<Resolved, Error> {
        let moment = &choice.target.moment;
        if choice.full_backup && *moment != PointInTime::Newest {
            return Err(Error::Invalid(
                "specify only one of the full backup, a log index and a time".into(),
            ));
        }
        if let Some(resolved) = self.resolve_for_shards(&service.id, choice).await? {
            return Ok(resolved);
        }
        if !choice.is_latest() && !choice.full_backup {
            self.complete_timelines(service, choice).await?;
        }

        let is_plain = choice.timeline.is_none() && !choice.full_backup;
        let is_offered = self.check_offered(service, moment).is_ok();
        if is_plain && (is_offered || self.is_before_damage(&service.id, moment).await) {
            return Ok(Resolved {
                choice: choice.clone(),
                description: moment.to_string(),
            });
        }

        let files = self
            .backups_in(&service.id, choice.timeline.as_deref())
            .await?;
        self.resolve_in(service, choice.clone(), &files)
    }

    fn resolve_in(
        &self,
        service: &Service,
        mut choice: RestoreChoice,
        files: &[Backup],
    ) -> Result<Resolved, Error> {
        let mut timelines = self.timelines_in(&service.id, files)?;
        if !self.has_history(service)? {
            timelines.retain(|timeline| timeline.replaced_ms.is_none() || timeline.is_in_grace());
        }

        let moment = &mut choice.target.moment;
        let found = match &choice.timeline {
            Some(name) => timelines.iter().find(|timeline| timeline.name() == name),
            None if choice.full_backup => timelines.first(),
            // A request without a timeline or a full backup gets here only if the plan has no
            // point-in-time restore.
            None => {
                let history = History {
                    timelines: timelines.iter().rev().map(Timeline::to_shared).collect(),
                    ..History::default()
                };
                let chosen = history.choose(Target::from(&*moment));
                chosen.and_then(|(at, _)| timelines.iter().rev().nth(at))
            }
        };
        let Some(timeline) = found else {
            let Some(name) = &choice.timeline else {
                self.check_offered(service, moment)?;
                return Err(Error::Conflict("the service has no backups yet".into()));
            };
            return Err(Error::Conflict(format!(
                "the service has no backups of timeline {name:?}; its recovery window lists the \
                 states that can be restored"
            )));
        };

        let full_backup = PointInTime::Index(timeline.newest_full.last);
        let is_current = timeline.replaced_ms.is_none();
        let description = if std::mem::take(&mut choice.full_backup) || *moment == full_backup {
            *moment = full_backup;
            timeline.full_backup().description
        } else if is_current {
            self.check_offered(service, moment)?;
            moment.to_string()
        } else if *moment == PointInTime::Newest {
            timeline.last_state(timeline.end.time_ms).description
        } else {
            format!("{moment} of timeline {}", timeline.name())
        };

        let is_latest = is_current && *moment == PointInTime::Newest;
        choice.timeline = (!is_latest).then(|| timeline.name().into());
        if self.services.remotes.of(&service.id).is_some() {
            choice = timeline.for_operator(choice)?;
        }
        Ok(Resolved {
            choice,
            description,
        })
    }

    /// Returns a warning if `choice` would restore the state that the service already has.
    pub async fn unchanged_warning(&self, id: &str, choice: &RestoreChoice) -> Option<String> {
        if !choice.is_latest() || self.services.primary(id).is_err() {
            return None;
        }

        let files = self.known_backups(id).await.unwrap_or_default();
        let timelines = self.timelines_in(id, &files).unwrap_or_default();
        let has_shards = self.services.shard_count(id).is_ok_and(|count| count > 1);
        let alternative = match timelines.first().filter(|_| !has_shards) {
            // Name the timeline explicitly: after this restore, the newest full backup will belong
            // to a new timeline and hold the latest state again.
            Some(timeline) => format!(
                "{} (--timeline {} --full-backup)",
                timeline.full_backup().description,
                timeline.name()
            ),
            None => "an earlier state".into(),
        };
        Some(format!(
            "this restore changes nothing, because the latest state includes every write and \
             deletion so far; to go back, restore {alternative}"
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::backups_with_one;

    /// Returns the backup files of two timelines whose log indexes overlap.
    fn files() -> [Backup; 4] {
        let rows = [
            ("old", "base", 10, 1000),
            ("old", "log", 30, 2000),
            ("new", "base", 15, 3000),
            ("new", "log", 40, 4000),
        ];
        rows.map(|(timeline, kind, last, time_ms)| Backup {
            timeline: timeline.into(),
            number: last,
            kind: kind.into(),
            first: last,
            last,
            time_ms,
            bytes: 1,
        })
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_plan_without_history_offers_a_replaced_timeline_for_the_grace_period() {
        let dir = tempfile::tempdir().unwrap();
        let backups = backups_with_one(dir.path());
        backups.store.archived("s-1", "new", 1).unwrap();
        let service = backups.services.service("s-1").unwrap();
        let listed = || backups.restore_options("s-1", &files(), None).unwrap();
        let resolve = |name| {
            let choice = RestoreChoice::named(name).unwrap();
            let resolved = backups.resolve_in(&service, choice, &files());
            resolved.map_or("refused".into(), |resolved| resolved.choice.name())
        };

        // The time of the restore is not recorded, so the grace period of `old` counts from its
        // last write. That is in 1970 in this test, so the period has expired.
        assert_eq!(listed().len(), 2);
        assert_eq!(resolve("newest timeline=old"), "refused");
        assert_eq!(resolve("index=20"), "refused");

        backups.record_replacement("s-1", "old", now_ms()).unwrap();
        assert_eq!(listed().len(), 4);
        for (request, expected) in [
            ("newest full-backup", "index=15 timeline=new"),
            ("newest full-backup timeline=old", "index=10 timeline=old"),
            ("newest timeline=old", "newest timeline=old"),
            ("newest timeline=new", "newest"),
            (
                "index=20 shift-expiry",
                "index=20 shift-expiry timeline=old",
            ),
            ("index=20 timeline=new", "refused"),
            ("index=35", "refused"),
        ] {
            assert_eq!(resolve(request), expected, "{request}");
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_operator_gets_a_time_for_a_replaced_timeline() {
        let dir = tempfile::tempdir().unwrap();
        let files = files();
        let backups = backups_with_one(dir.path());
        backups.store.archived("s-1", "new", 1).unwrap();
        let timelines = backups.timelines_in("s-1", &files).unwrap();
        let rewrite = |age: usize, name| {
            let choice = timelines[age].for_operator(RestoreChoice::named(name).unwrap());
            choice.map_or("refused".into(), |choice| choice.name())
        };

        assert_eq!(rewrite(0, "index=15 timeline=new"), "newest full-backup");
        assert_eq!(rewrite(1, "index=10"), "time=1970-01-01T00:00:01Z");
        assert_eq!(rewrite(1, "newest"), "time=1970-01-01T00:00:02Z");
        assert_eq!(rewrite(1, "index=20"), "refused");
    }
}
