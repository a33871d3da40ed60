//! The timelines of one service: their recovery window, which one a restore reads, and when one
//! expires. No I/O. Times are Unix milliseconds.
//!
//! Invariants:
//! - A restore to the newest state follows the current cluster's history, so writes that an earlier
//!   restore discarded come back only if the user names a point or a timeline that has them.
//! - A timeline expires only while the current one has a verified, intact full backup.

use crate::manifest::Coverage;
use crate::retention::Period;
use crate::target::Target;

/// Maximum number of timelines that are retained. If there are more, the oldest expire early.
const TIMELINES_MAX: usize = 128;

/// The archive of one cluster.
#[derive(Debug, Clone, Default)]
pub struct Timeline {
    /// The cluster's ID. A cluster has several archives if its backups have moved to another store.
    pub cluster: String,
    /// The range that the archive covers; `None` if it has no full backup.
    pub coverage: Option<Coverage>,
    /// The last archived state also stands for the times up to this one.
    pub until_ms: u64,
    /// Until this time nothing is deleted, because a restore has replaced the timeline. While this
    /// is set, every plan offers any point of the timeline.
    pub kept_until_ms: u64,
    /// A copy of the cluster wrote the archive, so its log indexes are not comparable.
    pub is_inherited: bool,
}

impl Timeline {
    fn contains(&self, target: Target) -> bool {
        self.coverage.is_some_and(|coverage| {
            let to_ms = coverage.to_ms.max(self.until_ms);
            target.is_in(Coverage { to_ms, ..coverage })
        })
    }
}

/// What retention does with a timeline.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fate {
    Keep,
    /// Delete the files that the retention period does not need.
    Prune,
    /// Delete the whole archive.
    Expire,
}

/// The timelines of a service.
#[derive(Debug, Clone, Default)]
pub struct History {
    /// Oldest first.
    pub timelines: Vec<Timeline>,
    /// The ID of the current cluster.
    pub current: String,
    /// The cluster and the point from which a restore created the current cluster.
    pub origin: Option<(String, Target)>,
    /// Whether the plan offers point-in-time restore.
    pub point_in_time: bool,
}

impl History {
    /// The timelines that have a full backup, with their positions, oldest first.
    fn restorable(&self) -> impl DoubleEndedIterator<Item = (usize, &Timeline, Coverage)> {
        let timelines = self.timelines.iter().enumerate();
        timelines.filter_map(|(at, timeline)| Some((at, timeline, timeline.coverage?)))
    }

    /// The position of the timeline of `cluster` that has the highest log index.
    pub fn furthest(&self, cluster: &str) -> Option<usize> {
        let own = self.restorable().filter(|(_, t, _)| t.cluster == cluster);
        // Of inherited timelines the last one counts, and only if the cluster has no other.
        let furthest = own.max_by_key(|(_, t, range)| (!t.is_inherited).then_some(range.to_index));
        furthest.map(|(at, ..)| at)
    }

    /// Chooses the timeline from which to restore `target`. Returns its position and the target
    /// within it, or `None` if no timeline that the plan offers contains the target.
    pub fn choose(&self, target: Target) -> Option<(usize, Target)> {
        let newest_with = |target, is_candidate: &dyn Fn(&Timeline) -> bool| {
            let is_match = |t: &Timeline| is_candidate(t) && t.contains(target);
            Some((self.timelines.iter().rposition(is_match)?, target))
        };
        if target != Target::Newest {
            return newest_with(target, &|t| self.point_in_time || t.kept_until_ms > 0);
        }
        if let Some(at) = self.furthest(&self.current) {
            return Some((at, target));
        }

        // A newly restored cluster has no backup of its own yet, so repeat the restore.
        match self.origin.as_ref()? {
            (cluster, Target::Newest) => Some((self.furthest(cluster)?, target)),
            (cluster, point) => newest_with(*point, &|t| t.cluster == *cluster),
        }
    }

    /// The recovery window: from the earliest point of any timeline to the end of the newest.
    /// Without point-in-time restore, it starts at the time of its end.
    pub fn window(&self) -> Option<Coverage> {
        let ranges = || self.restorable().map(|(.., range)| range);
        let to_ms = ranges().map(|range| range.to_ms).max()?;
        let earliest_ms = ranges().map(|range| range.from_ms).min()?;
        Some(Coverage {
            from_index: ranges().map(|range| range.from_index).min()?,
            from_ms: if self.point_in_time {
                earliest_ms
            } else {
                to_ms
            },
            to_index: ranges().next_back()?.to_index,
            to_ms,
        })
    }

    /// Whether a timeline would expire, provided that the last one is secured. Only then is it
    /// worth calling [`crate::retention::is_secured`], which reads a full backup.
    pub fn has_expirable(&self, period: Period) -> bool {
        self.fates(period, true).contains(&Fate::Expire)
    }

    /// The fate of each timeline. `is_secured` is the result of [`crate::retention::is_secured`]
    /// for the last timeline.
    pub fn fates(&self, period: Period, is_secured: bool) -> Vec<Fate> {
        let last = self.timelines.last();
        let has_successor = is_secured && last.is_some_and(|t| t.cluster == self.current);
        let count = self.timelines.len();

        let fate = |(at, timeline): (usize, &Timeline)| {
            let is_kept = period.now_ms < timeline.kept_until_ms;
            let is_over = |range: Coverage| range.to_ms.max(timeline.until_ms) < period.from_ms;
            let is_old = timeline.coverage.is_none_or(is_over) && !is_kept;
            let is_excess = at + TIMELINES_MAX < count;

            if has_successor && at + 1 < count && (is_old || is_excess) {
                Fate::Expire
            } else if is_kept || timeline.is_inherited {
                Fate::Keep
            } else {
                Fate::Prune
            }
        };
        self.timelines.iter().enumerate().map(fate).collect()
    }
}
