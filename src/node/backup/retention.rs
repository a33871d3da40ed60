//! Prunes one archive: deletes the files that no restore within the retention period needs. Times
//! are Unix milliseconds.
//!
//! Invariant: files are deleted only if they precede an *anchor*, a full backup that has passed a
//! verification and has just been read again. The anchor and the log after it stay. Whatever an
//! older full backup could restore from that point on, the anchor can too, so pruning never removes
//! the last intact chain.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use crate::inventory::Inventory;
use crate::manifest::{Kind, Manifest};
use crate::schedule::DAY_MS;
use crate::target::Target;
use crate::{Error, Repository, chain, findings};

/// The period that must stay restorable.
#[derive(Debug, Clone, Copy)]
pub struct Period {
    pub from_ms: u64,
    pub now_ms: u64,
    /// Whether two verified full backups stay, even if the period needs only one.
    keeps_two: bool,
}

impl Period {
    /// A plan's history: the `days` before `now_ms`, and at least two full backups.
    pub fn of_days(days: u32, now_ms: u64) -> Period {
        let from_ms = now_ms.saturating_sub(u64::from(days) * DAY_MS);
        Period {
            from_ms,
            now_ms,
            keeps_two: true,
        }
    }

    /// Exactly the time from `from_ms` on.
    pub fn since(from_ms: u64, now_ms: u64) -> Period {
        Period {
            from_ms,
            now_ms,
            keeps_two: false,
        }
    }
}

/// The number of the oldest manifest that a restore from `anchor` may need.
fn first_needed(inventory: &Inventory, anchor: &Manifest) -> u64 {
    // A full backup from a lagging standby ends before files that were stored earlier.
    let is_later = |file: &&Manifest| file.part.last.index > anchor.part.last.index;
    let later = inventory.manifests.iter().find(is_later);
    later.map_or(anchor.number, |file| file.number.min(anchor.number))
}

/// The full backups that could anchor `period` and would let something be deleted, best first.
/// They are not known to be damaged, but may not have been verified.
pub fn candidates(inventory: &Inventory, period: Period) -> Vec<&Manifest> {
    // Deleting a lost manifest would hide that the archive's end is unknown.
    if !inventory.is_end_known() {
        return Vec::new();
    }

    // After cluster time was set back, old stamps follow those of the period, which must stay.
    let parts = inventory.manifests.iter().map(|file| &file.part);
    let is_in_period = |ms: u64| period.from_ms < ms && ms <= period.now_ms;
    let within = parts.filter(|part| is_in_period(part.last_time_ms));
    let first_within = within.map(|part| part.last.index).min();
    let start = inventory.index_at(period.from_ms);

    let oldest = inventory.manifests.first().map_or(0, |file| file.number);
    let oldest = inventory.lost.keys().fold(oldest, |a, b| a.min(*b));
    let is_good = |number: &&u64| !inventory.damaged.contains_key(number);
    let newest_good = inventory.verified.iter().rfind(is_good);

    let is_candidate = |base: &&Manifest| {
        let index = base.part.last.index;
        Some(index) <= start
            && first_within.is_none_or(|first| index < first)
            && !inventory.is_damaged(base)
            && (!period.keeps_two || Some(&base.number) < newest_good)
            && first_needed(inventory, base) > oldest
    };

    let mut bases: Vec<_> = inventory.of_kind(Kind::Base).filter(is_candidate).collect();
    bases.sort_by_key(|base| Reverse((base.part.last.index, base.number)));
    bases
}

/// Reads `file` and compares it with its manifest. Damage is recorded, also in `inventory`.
async fn is_intact(
    repository: &Repository,
    inventory: &mut Inventory,
    file: &Manifest,
) -> Result<bool, Error> {
    let read = repository.intact_side(&file.part, &inventory.manifests);
    match read.await {
        Err(error) if findings::damaged_object(&error).is_some() => {
            findings::record_damaged(repository, file).await;
            inventory.damaged.insert(file.number, error.redacted());
            Ok(false)
        }
        read => read.map(|_| true),
    }
}

/// A verified full backup that has just been found intact. Only [`find_anchor`] creates one.
pub struct Anchor(Manifest);

/// Finds the newest anchor for `period`; `None` if nothing can be deleted. This reads a whole full
/// backup, and adds any damage that it finds to `inventory`.
///
/// # Errors
/// Fails if the store fails.
pub async fn find_anchor(
    repository: &Repository,
    inventory: &mut Inventory,
    period: Period,
) -> Result<Option<Anchor>, Error> {
    let mut verified = candidates(inventory, period);
    verified.retain(|base| inventory.verified.contains(&base.number));
    let verified: Vec<Manifest> = verified.into_iter().cloned().collect();

    for base in verified {
        if is_intact(repository, inventory, &base).await? {
            return Ok(Some(Anchor(base)));
        }
    }
    Ok(None)
}

/// Whether the archive can stand in for older timelines: its newest full backup has passed its
/// verification and is still intact, and nothing after it is known to be damaged. This reads that
/// backup, and adds any damage that it finds to `inventory`.
///
/// # Errors
/// Fails if the store fails.
pub async fn is_secured(repository: &Repository, inventory: &mut Inventory) -> Result<bool, Error> {
    let Some(newest) = inventory.of_kind(Kind::Base).next_back().cloned() else {
        return Ok(false);
    };
    if !inventory.verified.contains(&newest.number) || inventory.is_newest_chain_damaged() {
        return Ok(false);
    }
    is_intact(repository, inventory, &newest).await
}

/// Whether the newest state can be restored, so that the disks which also hold it may be deleted.
/// This reads a whole chain, and adds any damage that it finds to `inventory`.
///
/// # Errors
/// Fails if the store fails.
pub async fn has_intact_chain(
    repository: &Repository,
    inventory: &mut Inventory,
) -> Result<bool, Error> {
    // Each damaged file rules out a chain, so the loop ends.
    'chains: while let Ok(chain) = chain::choose(inventory, Target::Newest) {
        for file in chain.files() {
            if !is_intact(repository, inventory, file).await? {
                continue 'chains;
            }
        }
        return Ok(true);
    }
    Ok(false)
}

/// Deletes the files that precede `anchor`, and unfinished files that are a day old. Returns the
/// number of backup files that were deleted.
///
/// # Errors
/// Fails if the store fails. Pruning can then be repeated.
pub async fn prune(
    repository: &Repository,
    inventory: &Inventory,
    anchor: Option<Anchor>,
) -> Result<usize, Error> {
    let keep = anchor.map_or(0, |Anchor(base)| first_needed(inventory, &base));
    delete_before(repository, inventory, keep).await
}

pub(crate) async fn delete_before(
    repository: &Repository,
    inventory: &Inventory,
    keep: u64,
) -> Result<usize, Error> {
    let files = inventory.manifests.iter();
    let (old, kept): (Vec<_>, Vec<_>) = files.partition(|file| file.number < keep);

    // Delete the oldest first, so that an interruption leaves no hole in the manifests.
    let lost = inventory.lost.range(..keep).map(|(number, _)| *number);
    let numbers: BTreeSet<u64> = old.iter().map(|file| file.number).chain(lost).collect();
    for number in numbers {
        repository.delete_both(&Manifest::name_of(number)).await?;
    }
    for file in &old {
        findings::forget(repository, inventory, file).await?;
    }

    // The file of a lost manifest looks unfinished, but is needed if the manifest is put back.
    let sweep = inventory.lost.range(keep..).next().is_none();
    repository.remove_pruned(&old, &kept, sweep).await
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{inventory, time_of};

    fn numbers(inventory: &Inventory, from: u64) -> Vec<u64> {
        let period = Period::since(time_of(from), time_of(100));
        let bases = candidates(inventory, period);
        bases.iter().map(|base| base.number).collect()
    }

    #[test]
    fn an_anchor_precedes_the_period_and_keeps_the_log_after_it() {
        let mut archive = inventory(&[(10, 10), (11, 30), (25, 25), (31, 50), (50, 50)]);
        assert_eq!(numbers(&archive, 24), [0; 0]);
        assert_eq!(numbers(&archive, 49), [3]);
        assert_eq!(numbers(&archive, 50), [5, 3]);
        assert_eq!(first_needed(&archive, &archive.manifests[2]), 2);

        archive.damaged.insert(5, String::new());
        assert_eq!(numbers(&archive, 50), [3]);
    }

    #[test]
    fn a_plan_without_history_keeps_two_verified_full_backups() {
        let mut archive = inventory(&[(10, 10), (11, 30), (30, 30), (31, 50), (50, 50)]);
        let period = Period::of_days(0, time_of(100));
        archive.verified.extend([1, 3]);
        assert!(candidates(&archive, period).is_empty());

        archive.verified.insert(5);
        assert_eq!(candidates(&archive, period), [&archive.manifests[2]]);

        archive.damaged.insert(5, String::new());
        assert!(candidates(&archive, period).is_empty());
    }

    #[test]
    fn a_wrong_clock_neither_shortens_the_history_nor_stops_pruning() {
        let mut archive = inventory(&[(10, 10), (11, 60), (60, 60), (61, 70), (70, 70)]);
        archive.manifests[4].part.last_time_ms = time_of(1);
        assert_eq!(numbers(&archive, 50), [0; 0], "stamped too early");

        archive.manifests[4].part.last_time_ms = time_of(70);
        archive.manifests[1].part.last_time_ms = time_of(9000);
        assert_eq!(numbers(&archive, 80), [5, 3], "stamped in the future");
    }
}
