//! Applies the choice of a timeline to a cache's backup record, and explains a refusal in the terms
//! of the `Cache` resource. No I/O.

use pontoon_control::plan::Plan;
use pontoon_kube::CacheSpec;
use pontoon_kube::launch::{Restore, Target};

use super::record::Record;

/// Maximum number of recovery windows that an error message lists.
const RANGES_LISTED_MAX: usize = 4;

/// Refuses a restore to a time or log index if the cache has no retention period. The exception is
/// a point in a timeline that an earlier restore replaced, which is kept for a grace period.
pub(super) fn check_offered(record: &Record, target: Target) -> Result<(), String> {
    if target == Target::Newest
        || record.retention_days > 0
        || record.history().choose(target).is_some()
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

    let is_newest = target == Target::Newest;
    if let Some((at, target)) = record.history().choose(target) {
        let source = record.timelines[at].source.clone();
        // The newest state lies in another timeline if it repeats the restore that created it.
        let repeated = record.origin.as_ref();
        let repeated = repeated.filter(|_| is_newest && source.timeline != record.cluster);
        return Ok(Restore {
            source,
            target,
            shift_expiry: shift_expiry || repeated.is_some_and(|origin| origin.shift_expiry),
            rules_secret: None,
            pair: None,
        });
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
