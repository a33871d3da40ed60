//! Finds a restore's target time in a log file during which cluster time was set back.
//!
//! Such a file starts with entries that are stamped later than those that follow. A restore that
//! stopped at the first later stamp would drop the writes between the correction and its target.
//!
//! Invariant: a time stands for the last entry whose stamp is not after it.

use std::io::{self, Read};

use crate::download::read_part;
use crate::inventory::Inventory;
use crate::manifest::{Kind, Manifest};
use crate::target::Target;
use crate::{Error, Repository, findings, format, time_of};

/// Replaces a target time by its log index if the manifests alone would place it too early. A
/// damaged file is skipped and added to `inventory`, so that the restore reports it.
///
/// # Errors
/// Fails if the store fails.
pub(super) async fn resolve(
    repository: &Repository,
    inventory: &mut Inventory,
    target: Target,
) -> Result<Target, Error> {
    let Target::Time(ms) = target else {
        return Ok(target);
    };

    // The next file may contain a whole period of wrong time, which no manifest shows.
    let reached = inventory.index_at(ms);
    let next = reached.map_or(0, |index| index + 1);
    let later = inventory.of_kind(Kind::Log);
    let later = later.filter(|log| log.part.last.index >= next);
    let suspects = later.filter(|log| log.part.first.index <= next || goes_back(inventory, log));
    let suspects: Vec<_> = suspects.cloned().collect();

    for log in suspects.into_iter().rev() {
        let is_next = log.part.first.index <= next;
        let scan = move |file: &mut dyn Read| last_after_step(file, ms, !is_next);
        match read_part(repository, &log.part, &inventory.manifests, scan).await {
            Ok(Some(index)) if index >= next => return Ok(Target::Index(index)),
            Ok(_) => {}
            Err(error) if findings::damaged_object(&error).is_none() => return Err(error),
            // The restore reads the next file itself, and then deals with its damage.
            Err(_) if is_next => {}
            Err(error) => drop(inventory.damaged.insert(log.number, error.redacted())),
        }
    }
    Ok(target)
}

/// Whether `log` ends at an earlier time than the file that precedes it.
fn goes_back(inventory: &Inventory, log: &Manifest) -> bool {
    let parts = inventory.manifests.iter().map(|file| &file.part);
    let earlier = parts.filter(|part| part.last.index < log.part.last.index);
    let previous = earlier.max_by_key(|part| part.last.index);
    previous.is_some_and(|part| part.last_time_ms > log.part.last_time_ms)
}

/// The index of the file's last entry that is not after `ms`, but follows one that is. `has_passed`
/// is whether an earlier file has such an entry. An entry without a stamp counts with the one before.
fn last_after_step(file: &mut dyn Read, ms: u64, mut has_passed: bool) -> io::Result<Option<u64>> {
    let mut last = None;
    let mut is_within = false;
    while let Some(entry) = format::read_entry(file)? {
        if let Some(time_ms) = time_of(&entry).map_err(io::Error::other)? {
            is_within = time_ms <= ms;
            has_passed |= !is_within;
        }
        if is_within && has_passed {
            last = Some(entry.id.index);
        }
    }
    Ok(last)
}
