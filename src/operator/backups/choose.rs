//! Decides which timeline a restore reads, and whether it reaches the requested point. No I/O.
//!
//! Always: the newest state is that of the cache's current cluster, so writes that an earlier
//! restore discarded never return unless a time or an index asks for them. A time is accepted only
//! if every write before it has been archived.

use pontoon_backup::manifest::{Coverage, Kind, Manifest, Part};
use pontoon_common::time::stamp;
use pontoon_control::plan::Plan;
use pontoon_kube::CacheSpec;
use pontoon_kube::launch::{Restore, Target};

use super::record::{Record, Timeline};

/// The most ranges that an error lists.
const RANGES_LISTED_MAX: usize = 4;

/// Refuses a time or an index if only the newest state is retained, unless a restore replaced it.
pub fn check_offered(record: &Record, target: Target) -> Result<(), String> {
    let is_offered = |(timeline, window)| has_history(record, timeline) && covers(window, target);
    if target == Target::Newest || record.retention_days > 0 || record.restorable().any(is_offered)
    {
        return Ok(());
    }
    let offers = |name: &&str| {
        let plan: Option<Plan> = name.parse().ok();
        plan.is_some_and(|plan| CacheSpec::default().retention_days(plan) > 0)
    };
    let plans: Vec<&str> = Plan::NAMES.iter().copied().filter(offers).collect();
    Err(format!(
        "cache {} retains only its newest state, so omit the time or index, or set fullBackup; \
         point-in-time restore is available with the plans {}, or with \
         spec.backup.retentionDays above 0",
        record.cache,
        plans.join(", ")
    ))
}

/// Whether earlier points in a timeline can be restored.
fn has_history(record: &Record, timeline: &Timeline) -> bool {
    record.retention_days > 0 || timeline.kept_until_ms > 0
}

/// The newest full backup in `chain` up to `limit`, as a target.
pub fn full_backup(chain: &[Manifest], limit: Target) -> Result<Target, String> {
    let parts = chain.iter().map(|manifest| &manifest.part);
    let bases = parts.filter(|part| part.kind == Kind::Base && is_within(part, limit));
    let index = bases.map(|base| base.last.index).max();
    Ok(Target::Index(
        index.ok_or("the archive has no full backup")?,
    ))
}

fn is_within(part: &Part, target: Target) -> bool {
    match target {
        Target::Newest => true,
        Target::Index(index) => part.last.index <= index,
        Target::Time(ms) => part.last_time_ms <= ms,
    }
}

fn covers(window: Coverage, target: Target) -> bool {
    match target {
        Target::Newest => true,
        Target::Index(index) => window.has_index(index),
        Target::Time(ms) => window.has_time(ms) && ms <= window.to_ms,
    }
}

/// Whether `target` may lie in the part of the current cluster's log that is not archived yet.
pub fn needs_log(record: &Record, target: Target) -> bool {
    let furthest = record.furthest(&record.cluster);
    // The log may end before the last full backup, so the end of the window proves nothing.
    furthest.is_none_or(|(timeline, _)| match target {
        Target::Newest | Target::Index(_) => true,
        Target::Time(ms) => ms > timeline.archived_ms,
    })
}

/// The restore of `target`, without a copy of the rules.
pub fn choose(record: &Record, target: Target, shift_expiry: bool) -> Result<Restore, String> {
    check_offered(record, target)?;
    let restore = |timeline: &Timeline, target, shift_expiry| Restore {
        source: timeline.source.clone(),
        target,
        shift_expiry,
        rules_secret: None,
    };
    let find = |cluster: Option<&str>, target| match (cluster, target) {
        (Some(cluster), Target::Newest) => record.furthest(cluster),
        _ => record.restorable().rfind(|(timeline, window)| {
            cluster.map_or(has_history(record, timeline), |id| {
                id == timeline.source.timeline
            }) && covers(*window, target)
        }),
    };
    let is_newest = target == Target::Newest;
    if let Some((timeline, _)) = find(is_newest.then_some(record.cluster.as_str()), target) {
        return Ok(restore(timeline, target, shift_expiry));
    }
    // A restored cluster has no backup of its own at first. Its restore can be repeated.
    if let Some(origin) = record.origin.as_ref().filter(|_| is_newest)
        && let Some((timeline, _)) = find(Some(&origin.cluster), origin.target)
    {
        let shift_expiry = shift_expiry || origin.shift_expiry;
        return Ok(restore(timeline, origin.target, shift_expiry));
    }
    let newest_first = record.restorable().rev().take(RANGES_LISTED_MAX);
    let ranges: Vec<String> = newest_first.map(|(_, w)| w.to_string()).collect();
    let cache = &record.cache;
    let ranges = ranges.join(" and ");
    Err(if ranges.is_empty() {
        format!("cache {cache} has no backups")
    } else if is_newest {
        format!(
            "the cluster {} of cache {cache} has no full backup yet, and earlier backups may hold \
             writes that were discarded; choose a time or an index in {ranges}",
            record.cluster
        )
    } else {
        format!(
            "the backups of cache {cache} cover {ranges}; choose a point in that range, or omit it \
             to restore the newest state"
        )
    })
}

/// Checks that a full backup and an unbroken log in `chain` lead to `target`.
pub fn check_reachable(chain: &[Manifest], target: Target) -> Result<(), String> {
    let coverage = Coverage::of(chain).ok_or("the archive has no full backup")?;
    let of = |kind| {
        chain
            .iter()
            .map(|m| &m.part)
            .filter(move |p| p.kind == kind)
    };
    let bases = of(Kind::Base).filter(|base| is_within(base, target));
    let is_beyond = matches!(target, Target::Index(index) if index > coverage.to_index);
    let Some(mut last) = bases.max_by_key(|base| base.last).filter(|_| !is_beyond) else {
        return Err(format!(
            "the backups cover {coverage}; choose a point in that range"
        ));
    };
    for log in of(Kind::Log) {
        if log.first.index <= last.last.index + 1 && log.last.index > last.last.index {
            last = log;
        }
    }
    let index = last.last.index;
    if !is_within(last, target) || index == coverage.to_index || target == Target::Index(index) {
        return Ok(());
    }
    Err(format!(
        "the archive has a gap in the log after index {index} ({}); choose that index, an earlier \
         point, or a point after the next full backup",
        stamp(last.last_time_ms)
    ))
}
