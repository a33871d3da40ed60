//! Backs up the shards of a service together, and chooses the archives that restore them to one
//! time. A service without shards counts as one shard.
//!
//! Invariants:
//! - Shards are restored to a time or to their latest states, never to a log index or to full
//!   backups of their own, which are from different times.
//! - If a shard's archive may be incomplete, a later time is refused, and the latest state comes
//!   with a warning.

use futures_util::future::join_all;

use pontoon_backup::schedule::Base;
use pontoon_backup::{Repository, shards};
use pontoon_common::time::stamp;
use pontoon_console_provisioning::Error;
use pontoon_console_provisioning::backup::Backup;
use pontoon_console_provisioning::restore_target::{PointInTime, RestoreChoice};
use pontoon_control::shards::service_of;

use crate::backups::Backups;
use crate::choice::{Resolved, RestoreOption};
use crate::timelines::Source;

/// The per-shard setting with the time up to which the archive is known to have all writes.
const COMPLETE: &str = "archive-complete";

fn time(ms: u64) -> PointInTime {
    PointInTime::Time(stamp(ms), ms)
}

/// Adds the shard's number to an error, if the service has several.
pub(crate) fn of_shard(number: usize, count: usize, error: Error) -> Error {
    match error {
        _ if count == 1 => error,
        Error::Conflict(text) if text.starts_with("shard ") => Error::Conflict(text),
        Error::Conflict(text) => Error::Conflict(format!("shard {number}: {text}")),
        Error::Failed(error) => Error::Failed(error.context(format!("shard {number}"))),
        error => error,
    }
}

impl Source {
    /// The source in the form that a restore of all shards takes.
    pub fn of_shard(&self) -> shards::Source {
        shards::Source {
            timeline: self.timeline.0.clone(),
            seen: self.timeline.1,
            target: (&self.target.moment).into(),
            shift_expiry: self.target.shift_expiry,
        }
    }
}

impl Backups {
    /// Like [`Backups::back_up`], for all shards of the service to which `id` belongs. The failure
    /// of one does not stop the others.
    pub async fn back_up_service(&self, id: &str, base: Base) -> Result<Vec<Backup>, Error> {
        // In Kubernetes, the operator passes the request on.
        if self.services.remotes.of(id).is_some() {
            return self.back_up(service_of(id), base).await;
        }

        let ids = self.store.shard_ids(id)?;
        let results = join_all(ids.iter().map(|id| self.back_up(id, base))).await;
        let mut added = Vec::new();
        for (number, result) in results.into_iter().enumerate() {
            // A shard that was removed meanwhile is no part of the service any more.
            if number > 0 && matches!(result, Err(Error::NoService(_))) {
                continue;
            }
            added.extend(result.map_err(|error| of_shard(number, ids.len(), error))?);
        }
        Ok(added)
    }

    /// If `id` is a shard, stores the names of all shards' archives in its `repository`.
    pub(crate) async fn record_archives(
        &self,
        id: &str,
        repository: &Repository,
    ) -> Result<(), Error> {
        let ids = self.store.shard_ids(id)?;
        if ids.len() == 1 && self.store.resharded_ms(id)?.is_none() {
            return Ok(());
        }

        // If a shard's directory is lost, the archive keeps the list that it has.
        let found = self.services.provider.found()?;
        let name = |id: &String| Some(found.iter().find(|f| f.id == *id)?.cluster.clone());
        match ids.iter().map(name).collect::<Option<Vec<_>>>() {
            Some(names) => Ok(shards::record(repository, &names).await?),
            None => Ok(()),
        }
    }

    /// Records that the archive of the shard `id` has all writes up to `ms`.
    pub(crate) fn record_complete(&self, id: &str, ms: i64) -> anyhow::Result<()> {
        if self.store.shards(id)?.len() == 1 {
            return Ok(());
        }
        self.store.set_json(&format!("{COMPLETE}/{id}"), &ms)
    }

    /// The time up to which the archive of the shard `id` has all writes, if that is recorded.
    pub fn complete_ms(&self, id: &str) -> anyhow::Result<Option<u64>> {
        self.store.json(&format!("{COMPLETE}/{id}"))
    }

    /// Checks that every shard has archived its log since `started_ms`, or up to the chosen time.
    /// For the latest state, returns a warning instead of failing.
    pub fn check_complete(
        &self,
        id: &str,
        choice: &RestoreChoice,
        started_ms: i64,
    ) -> Result<Option<String>, Error> {
        let ids = self.store.shard_ids(id)?;
        let is_replaced =
            choice.timeline.is_some() && choice.timeline != self.services.cluster_of(id);
        if ids.len() == 1 || is_replaced {
            return Ok(None);
        }

        // A shard has no writes from before it was added.
        let ends = self.store.shards(id)?.into_iter().map(|shard| {
            let created_ms = shard.created_ms.cast_unsigned();
            Ok(self.complete_ms(&shard.id)?.unwrap_or(created_ms))
        });
        let ends: Vec<u64> = ends.collect::<anyhow::Result<_>>()?;
        let (end, number) = ends.into_iter().zip(0..).min().unwrap_or_default();
        if end >= started_ms.cast_unsigned() {
            return Ok(None);
        }

        let gap = format!(
            "shard {number} could not archive its last writes, so those after {} may be missing",
            stamp(end)
        );
        match choice.target.moment {
            PointInTime::Time(_, ms) if ms <= end => Ok(None),
            PointInTime::Time(..) => Err(Error::Conflict(format!(
                "{gap}; choose that time or an earlier one, or the latest state of each shard"
            ))),
            _ => Ok(Some(format!("{gap}, while other shards have later ones"))),
        }
    }

    /// Fails if the directory of one of several shards is lost, because nothing can replace it.
    pub(crate) fn check_all_present(&self, id: &str) -> Result<(), Error> {
        let mut ids = self.store.shard_ids(id)?;
        if self.store.resharding(id)?.is_some() {
            // The directories of new shards may not have been created yet.
            ids.truncate(pontoon_supervisor::shards::count(&self.cluster_dir(id)?)?.into());
        }

        let mut clusters = ids.iter().map(|id| self.services.cluster_of(id));
        match clusters.position(|cluster| cluster.is_none()) {
            Some(number) if ids.len() > 1 => Err(Error::Conflict(format!(
                "shard {number} has no directory, so the service cannot be restored in place; \
                 put the directory back, or fork the service"
            ))),
            _ => Ok(()),
        }
    }

    /// The state that stands for the newest full backup of a service with shards: all shards at the
    /// time of the last of their full backups. Even a plan without history keeps the log for that.
    pub async fn joint_full_backup(&self, id: &str) -> Result<Option<RestoreOption>, Error> {
        let ids = self.store.shard_ids(id)?;
        if ids.len() == 1 || self.services.remotes.of(id).is_some() {
            return Ok(None);
        }

        let mut newest = Vec::new();
        for id in &ids {
            let files = self.known_backups(id).await?;
            newest.push(files.into_iter().rfind(|file| file.kind == "base"));
        }
        let Some(newest) = newest.into_iter().collect::<Option<Vec<_>>>() else {
            return Ok(None);
        };

        let time_ms = newest.iter().map(|file| file.time_ms).max().unwrap_or(0);
        Ok(Some(RestoreOption {
            timeline: newest[0].timeline.clone(),
            full_backup: true,
            index: newest[0].last,
            time_ms,
            kept_until_ms: None,
            description: format!(
                "the time of the last full backup of a shard, {}",
                stamp(time_ms)
            ),
        }))
    }

    /// Turns the choice of a full backup into one time for all shards. Returns `None` if `choice`
    /// needs no such change.
    pub(crate) async fn resolve_for_shards(
        &self,
        id: &str,
        choice: &RestoreChoice,
    ) -> Result<Option<Resolved>, Error> {
        let is_index = matches!(choice.target.moment, PointInTime::Index(_));
        if !(choice.full_backup || is_index) || self.services.shard_count(id)? == 1 {
            return Ok(None);
        }

        let is_chosen = |option: &RestoreOption| {
            let mut named = choice.timeline.iter();
            // A form names the backup by its timeline and index.
            let has_index = choice.timeline.is_some()
                && choice.target.moment == PointInTime::Index(option.index);
            (choice.full_backup || has_index) && named.all(|name| *name == option.timeline)
        };
        let Some(option) = self.joint_full_backup(id).await?.filter(is_chosen) else {
            return Err(Error::Invalid(
                "each shard has its own log and full backups; choose a time, or the latest state"
                    .into(),
            ));
        };

        let mut target = choice.target.clone();
        target.moment = time(option.time_ms);
        Ok(Some(Resolved {
            choice: target.into(),
            description: option.description,
        }))
    }

    /// Handles a log index from a time when a service without shards still had some, which would
    /// restore only a part of the keys. A full backup becomes its time, and another index is
    /// refused.
    pub(crate) async fn resolve_for_former_shards(
        &self,
        id: &str,
        mut resolved: Resolved,
    ) -> Result<Resolved, Error> {
        let PointInTime::Index(index) = resolved.choice.target.moment else {
            return Ok(resolved);
        };
        if self.store.resharded_ms(id)?.is_none() || self.services.remotes.of(id).is_some() {
            return Ok(resolved);
        }

        let (timeline, _) = self.timeline(id, &resolved.choice).await?.timeline;
        let first = self.open_repository(id, &timeline, false).await?;
        let files = self.backups_in(id, Some(&timeline)).await?;

        // An index has no recorded time, unless a file ends there. It lies between these two.
        let times = |is_near: fn(&u64, &u64) -> bool| {
            let near = files.iter().filter(|file| is_near(&file.last, &index));
            near.map(|file| file.time_ms).collect::<Vec<_>>()
        };
        let earlier = times(u64::le).into_iter().max();
        let later = times(u64::ge).into_iter().min();
        let Some((earlier, later)) = earlier.zip(later) else {
            return Ok(resolved);
        };
        let archives = shards::listed_at(&first, later).await?;
        if archives.len() == 1 || shards::listed_at(&first, earlier).await?.len() == 1 {
            return Ok(resolved);
        }

        if !files.iter().any(|f| f.kind == "base" && f.last == index) {
            return Err(Error::Invalid(format!(
                "the service had shards at log index {index}, and each shard has its own log; \
                 choose a time instead"
            )));
        }

        // The oldest full backup of another shard may be a little later than this one.
        let mut ms = later;
        for name in &archives[1..] {
            let coverage = self.remains(id, name, 0).await?.coverage();
            ms = ms.max(coverage.map_or(0, |range| range.from_ms));
        }
        resolved.choice.target.moment = time(ms);
        resolved.description += &format!(", with all shards as of {}", stamp(ms));
        Ok(resolved)
    }

    /// The choice that gives the shard `id` the same time as `choice` gives to the shard `first`.
    fn same_time(
        &self,
        id: &str,
        first: &str,
        choice: &RestoreChoice,
    ) -> Result<RestoreChoice, Error> {
        let mut own = RestoreChoice::from(choice.target.clone());
        let is_replaced = |name: &&String| Some(*name) != self.services.cluster_of(first).as_ref();
        let Some(name) = choice.timeline.as_ref().filter(is_replaced) else {
            return Ok(own);
        };

        let unknown = || format!("the end of timeline {name} is not recorded; choose a time");
        let end = self.replaced_ms(first, name)?;
        let end = end.ok_or_else(|| Error::Conflict(unknown()))?;
        let at = match choice.target.moment {
            PointInTime::Time(_, ms) => ms.min(end),
            _ => end,
        };

        // If the first shard was restored alone, this shard's timeline has gone on.
        let replaced = self.first_replaced_since(id, at)?;
        own.target.moment = match &replaced {
            Some((ms, _)) if *ms == at => PointInTime::Newest,
            _ => time(at),
        };
        own.timeline = replaced.map(|(_, timeline)| timeline);
        Ok(own)
    }

    /// The time that `choice` stands for, if the service `id` may then have had other shards.
    pub(crate) fn time_before_resharding(
        &self,
        id: &str,
        choice: &RestoreChoice,
    ) -> anyhow::Result<Option<u64>> {
        let is_replaced = |name: &&String| Some(*name) != self.services.cluster_of(id).as_ref();
        let end = choice.timeline.as_ref().filter(is_replaced);
        let end = end
            .map(|name| self.replaced_ms(id, name))
            .transpose()?
            .flatten();
        let time = match choice.target.moment {
            PointInTime::Time(_, ms) => Some(ms.min(end.unwrap_or(ms))),
            _ => end,
        };

        let resharded = self.store.resharded_ms(id)?;
        Ok(time.filter(|ms| Some(*ms) < resharded))
    }

    /// Finds the archive and the point of each shard that the service `id` had in the chosen state.
    pub async fn sources_of_service(
        &self,
        id: &str,
        choice: &RestoreChoice,
    ) -> Result<Vec<Source>, Error> {
        let Some(ms) = self.time_before_resharding(id, choice)? else {
            let mut ids = self.store.shard_ids(id)?;
            // A deletion archives every shard that has run, and a resharding archives a new shard
            // before that gets slots. Others were still being added.
            let may_be_new =
                self.store.service(id)?.is_none() || self.store.resharded_ms(id)?.is_some();
            while may_be_new
                && ids.len() > 1
                && self.store.timelines(&ids[ids.len() - 1])?.is_empty()
            {
                ids.pop();
            }
            return self.sources(&ids, choice).await;
        };

        let first = self.timeline(id, choice).await?;
        if matches!(choice.target.moment, PointInTime::Index(_)) {
            // An index names no point in another shard. The restore fails if it needs one.
            return Ok(vec![first]);
        }

        let open = async |name: String| Ok(self.open_repository(id, &name, false).await?);
        let names = shards::at_time(&open(first.timeline.0.clone()).await?, ms, &open).await?;

        let mut target = choice.target.clone();
        target.moment = time(ms);
        let others = names.into_iter().skip(1).map(|name| Source {
            timeline: (name, 0),
            target: target.clone(),
            end: 0,
        });
        Ok([first].into_iter().chain(others).collect())
    }

    /// Finds the archive and the point for each of the shards `ids`. A timeline in `choice` is that
    /// of the first, and stands for those that the others had when it ended.
    async fn sources(&self, ids: &[String], choice: &RestoreChoice) -> Result<Vec<Source>, Error> {
        let mut sources = Vec::new();
        for (number, id) in ids.iter().enumerate() {
            let choice = match number {
                0 => choice.clone(),
                _ => self.same_time(id, &ids[0], choice)?,
            };
            let source = self.timeline(id, &choice).await;
            sources.push(source.map_err(|error| of_shard(number, ids.len(), error))?);
        }
        Ok(sources)
    }
}
