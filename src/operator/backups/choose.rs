//! Decides which timeline a restore reads, and whether it reaches the requested point. No I/O.
//!
//! Invariants: a restore to the newest state uses the history of the cache's current cluster, so
//! writes that an earlier restore discarded come back only if the user requests a time or log index
//! that includes them. A time is accepted only if every write before it has been archived.

use pontoon_control::plan::Plan;
use pontoon_kube::CacheSpec;
use pontoon_kube::launch::{Restore, Target};

use super::record::{Record, Timeline};

/// Maximum number of recovery windows that an error message lists.
const RANGES_LISTED_MAX: usize = 4;

/// Refuses a restore to a time or log index if the cache has no retention period. The exception is
/// a point in a timeline that an earlier restore replaced, which is kept for a grace period.
pub(super) fn check_offered(record: &Record, target: Target) -> Result<(), String> {
    let is_offered = |(timeline, window)| has_history(record, timeline) && target.is_in(window);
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

/// Whether a timeline offers point-in-time restore, and not only its newest state.
fn has_history(record: &Record, timeline: &Timeline) -> bool {
    record.retention_days > 0 || timeline.kept_until_ms > 0
}

/// Whether `target` may lie in the part of the current cluster's log that is not archived yet.
pub(super) fn needs_log(record: &Record, target: Target) -> bool {
    let furthest = record.furthest(&record.cluster);
    // Compare with `archived_ms`, not with the end of the recovery window. The window may end at a
    // full backup that is newer than the archived log.
    furthest.is_none_or(|(timeline, _)| match target {
        Target::Newest | Target::Index(_) => true,
        Target::Time(ms) => ms > timeline.archived_ms,
    })
}

/// Chooses the timeline from which to restore `target`. The caller fills in `rules_secret`.
pub(super) fn choose(
    record: &Record,
    target: Target,
    shift_expiry: bool,
) -> Result<Restore, String> {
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
            let is_candidate = match cluster {
                Some(id) => id == timeline.source.timeline,
                None => has_history(record, timeline),
            };
            is_candidate && target.is_in(*window)
        }),
    };

    let is_newest = target == Target::Newest;
    if let Some((timeline, _)) = find(is_newest.then_some(record.cluster.as_str()), target) {
        return Ok(restore(timeline, target, shift_expiry));
    }

    // A newly restored cluster has no backup of its own yet, so repeat the restore that created it.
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
