//! Chooses the chain that a restore reads: one full backup and the log files after it. No I/O.
//!
//! Invariant: the point that a target stands for depends only on the manifests. Damage to a file
//! changes the chain that leads there, or makes the point unreachable, but never moves the point.

use std::fmt;

use pontoon_common::time::stamp;

use crate::Error;
use crate::inventory::Inventory;
use crate::manifest::{Kind, Manifest};
use crate::target::Target;

/// The files that restore a target.
#[derive(Debug, Clone)]
pub struct Chain {
    pub base: Manifest,
    /// The log files, in the order in which they are applied. They may overlap.
    pub logs: Vec<Manifest>,
    /// Every entry up to this log index is restored.
    pub(crate) index: u64,
    /// If set, the entries after `index` are restored too, until one has a later time than this.
    pub(crate) until_ms: Option<u64>,
}

impl Chain {
    /// The full backup, then the log files.
    pub fn files(&self) -> impl Iterator<Item = &Manifest> {
        std::iter::once(&self.base).chain(&self.logs)
    }

    /// The stored size of all files, in bytes.
    pub fn stored_len(&self) -> u64 {
        self.files().map(|file| file.part.len).sum()
    }
}

/// A log index and its cluster time in Unix milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Point {
    pub index: u64,
    pub time_ms: u64,
}

impl Point {
    fn at_end_of(file: &Manifest) -> Point {
        Point {
            index: file.part.last.index,
            time_ms: file.part.last_time_ms,
        }
    }
}

impl fmt::Display for Point {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "index {} ({})", self.index, stamp(self.time_ms))
    }
}

/// Why a target cannot be restored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Unreachable {
    #[error("the archive has no full backup")]
    NoFullBackup,
    #[error("the oldest full backup ends at log {0}; nothing earlier can be restored")]
    BeforeStart(Point),
    #[error("the archive ends at log index {end}, before the requested index {index}")]
    AfterEnd { end: u64, index: u64 },
    #[error("the archive has no intact full backup at or before log index {0}")]
    NoIntactBackup(u64),
    #[error(
        "the newest full backup is unknown, because a manifest is lost; restore the latest state, \
         or log index {0} for the newest full backup that remains"
    )]
    UnknownFullBackup(u64),
    #[error(
        "the archive has a gap in the log between {last} and index {next}; the last point before \
         the gap is log index {index}: restore that index to go without the later writes",
        index = last.index
    )]
    Gap { last: Point, next: u64 },
    #[error(
        "the writes after log {0} cannot be read; the last point that can be restored is log index \
         {index}: restore that index to go without the later writes",
        index = .0.index
    )]
    LostEnd(Point),
}

impl Unreachable {
    /// The last point before the target that can be restored instead.
    pub fn offer(self) -> Option<Point> {
        match self {
            Unreachable::Gap { last, .. } | Unreachable::LostEnd(last) => Some(last),
            _ => None,
        }
    }

    /// The error for the user, which starts with the damage that `inventory` lists.
    pub fn explain(self, inventory: &Inventory) -> Error {
        Error::Reach(match inventory.damage() {
            Some(damage) => format!("{damage}; {self}"),
            None => self.to_string(),
        })
    }
}

/// Chooses the shortest chain to `target` that has no file known to be damaged.
///
/// A time after the end of the archive restores the last archived entry.
pub fn choose(inventory: &Inventory, target: Target) -> Result<Chain, Unreachable> {
    choose_among(inventory, target, |file| !inventory.is_damaged(file))
}

/// Checks that the manifests describe a chain to `target`. Files that are marked as damaged count,
/// because only reading them shows whether they have been repaired.
///
/// # Errors
/// Fails with a message that offers the last reachable point, if there is one.
pub fn check(inventory: &Inventory, target: Target) -> Result<(), Error> {
    let chosen = choose_among(inventory, target, |_| true);
    chosen.map(drop).map_err(|why| why.explain(inventory))
}

/// Whether `index` is the last point before a gap or before damage. Every plan may restore such a
/// point, because it is what a refused restore offers.
pub fn is_offered(inventory: &Inventory, index: u64) -> bool {
    let later = [Target::Newest, Target::Index(index.saturating_add(1))];
    later.into_iter().any(|target| {
        let offer = choose(inventory, target).err().and_then(Unreachable::offer);
        offer.is_some_and(|point| point.index == index)
    })
}

/// Returns a target at the log index of the newest full backup that is not after `limit`. If that
/// backup is damaged, a restore reaches the same state from an earlier one.
///
/// # Errors
/// Fails if there is no such backup, or if a lost manifest may be that of a newer one.
pub fn full_backup(inventory: &Inventory, limit: Target) -> Result<Target, Error> {
    let is_unlimited = limit == Target::Newest;
    let limit = match limit {
        Target::Newest => Some(u64::MAX),
        Target::Index(index) => Some(index),
        Target::Time(ms) => inventory.index_at(ms),
    };
    let bases = inventory.of_kind(Kind::Base);
    let within = bases.filter(|base| Some(base.part.last.index) <= limit);
    let newest = within.max_by_key(|base| (base.part.last.index, base.number));
    let newest = newest.ok_or_else(|| Unreachable::NoFullBackup.explain(inventory))?;

    let index = newest.part.last.index;
    if is_unlimited && inventory.lost.range(newest.number..).next().is_some() {
        return Err(Unreachable::UnknownFullBackup(index).explain(inventory));
    }
    Ok(Target::Index(index))
}

pub(crate) fn choose_among(
    inventory: &Inventory,
    target: Target,
    is_usable: impl Fn(&Manifest) -> bool,
) -> Result<Chain, Unreachable> {
    let bases = || inventory.of_kind(Kind::Base);
    let oldest = bases().min_by_key(|base| base.part.last.index);
    let oldest = Point::at_end_of(oldest.ok_or(Unreachable::NoFullBackup)?);
    let end = inventory.coverage().map_or(0, |range| range.to_index);
    let is_end_known = inventory.is_end_known();

    let (index, until_ms) = match target {
        Target::Newest => (Some(end), None),
        Target::Index(index) if index > end && is_end_known => {
            return Err(Unreachable::AfterEnd { end, index });
        }
        Target::Index(index) => (Some(index), None),
        Target::Time(ms) => (inventory.index_at(ms), Some(ms)),
    };
    let index = index.filter(|index| *index >= oldest.index);
    let index = index.ok_or(Unreachable::BeforeStart(oldest))?;

    // Unless the target is an index, only the next entry shows that nothing else belongs to it.
    let is_complete = matches!(target, Target::Index(_)) || (index == end && is_end_known);
    let needed = if is_complete { index } else { index + 1 };

    // An older full backup cannot reach further, because it needs the same log files and more.
    let usable = bases().filter(|base| base.part.last.index <= index && is_usable(base));
    let base = usable.max_by_key(|base| (base.part.last.index, base.number));
    let base = base.ok_or(Unreachable::NoIntactBackup(index))?;

    let mut candidates: Vec<_> = inventory.of_kind(Kind::Log).collect();
    candidates.retain(|log| is_usable(log));
    candidates.sort_by_key(|log| log.part.first.index);

    let mut last = Point::at_end_of(base);
    let mut logs = Vec::new();
    for log in candidates {
        let continues = (log.part.first.index..=log.part.last.index).contains(&(last.index + 1));
        if last.index < needed && continues {
            last = Point::at_end_of(log);
            logs.push(log.clone());
        }
    }

    if last.index < needed {
        let later = inventory.manifests.iter().filter(|file| is_usable(file));
        let starts = later.map(|file| file.part.first.index);
        return Err(match starts.filter(|first| *first > last.index).min() {
            Some(next) => Unreachable::Gap { last, next },
            None => Unreachable::LostEnd(last),
        });
    }
    Ok(Chain {
        base: base.clone(),
        logs,
        index,
        until_ms,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{inventory, time_of};
    use Target::{Index, Newest, Time};

    /// The manifest numbers of the chosen chain, or the index that is offered instead.
    fn chosen(inventory: &Inventory, target: Target) -> Result<Vec<u64>, Option<u64>> {
        let chain = choose(inventory, target).map_err(|why| why.offer().map(|at| at.index))?;
        Ok(chain.files().map(|file| file.number).collect())
    }

    #[test]
    fn a_gap_in_the_log_is_found_before_the_restore() {
        let archive = inventory(&[(10, 10), (11, 30), (60, 60), (61, 70)]);
        for (target, expected) in [
            (Newest, Ok(vec![3, 4])),
            (Index(30), Ok(vec![1, 2])),
            (Index(65), Ok(vec![3, 4])),
            (Time(time_of(20)), Ok(vec![1, 2])),
            (Time(time_of(99)), Ok(vec![3, 4])),
            (Index(31), Err(Some(30))),
            (Time(time_of(45)), Err(Some(30))),
            (Index(9), Err(None)),
            (Index(71), Err(None)),
            (Time(time_of(9)), Err(None)),
        ] {
            assert_eq!(chosen(&archive, target), expected, "{target:?}");
        }
    }

    #[test]
    fn damage_is_bypassed_or_the_point_before_it_is_offered() {
        let mut archive = inventory(&[(10, 10), (11, 30), (25, 25), (31, 40)]);
        archive.damaged.insert(3, String::new());
        assert_eq!(chosen(&archive, Newest), Ok(vec![1, 2, 4]));
        assert!(!is_offered(&archive, 30));

        archive.damaged.insert(4, String::new());
        assert_eq!(chosen(&archive, Newest), Err(Some(30)));
        assert!(is_offered(&archive, 30) && !is_offered(&archive, 29));

        archive.damaged.insert(1, String::new());
        assert_eq!(chosen(&archive, Newest), Err(None));
        assert!(
            check(&archive, Newest).is_ok(),
            "they may have been repaired"
        );
    }

    #[test]
    fn a_lost_manifest_at_the_end_never_shortens_a_restore() {
        let mut archive = inventory(&[(10, 10), (11, 30)]);
        archive.lost.insert(3, String::new());
        for target in [Newest, Index(31), Time(time_of(35))] {
            assert_eq!(chosen(&archive, target), Err(Some(30)), "{target:?}");
        }
        assert_eq!(chosen(&archive, Index(30)), Ok(vec![1, 2]));
    }

    #[test]
    fn a_time_after_a_step_back_includes_the_writes_with_later_stamps() {
        let mut archive = inventory(&[(10, 10), (11, 30), (31, 40), (41, 50)]);
        archive.manifests[1].part.last_time_ms = time_of(9000);
        let chain = choose(&archive, Time(time_of(45))).unwrap();
        assert_eq!((chain.index, chain.logs.len()), (40, 3));
    }
}
