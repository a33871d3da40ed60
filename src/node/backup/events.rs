//! The texts of the backup events that both the console and the operator report.

use pontoon_common::time::stamp;

use crate::schedule::gist;

pub const BACKUP_FAILED: &str = "backup failed";
pub const VERIFY_FAILED: &str = "cannot verify the newest full backup";
pub const REPAIR_FAILED: &str = "some backup files have no second copy";
pub const PRUNE_FAILED: &str = "cannot delete expired backups";

pub fn base_taken(index: u64) -> String {
    format!("full backup taken at log index {index}")
}

pub fn verified(index: u64, keys: u64) -> String {
    format!(
        "verified the full backup at log index {index}: {keys} keys loaded, and the digest matches"
    )
}

pub fn pruned(from_ms: u64) -> String {
    let from = stamp(from_ms);
    format!("deleted expired backups that are not needed to restore to {from} or later")
}

/// Reports the `damage` of an archive, as `Inventory::damage` describes it.
pub fn damaged(timeline: &str, damage: &str) -> String {
    format!(
        "the archive of {timeline} is damaged, and restores use the files that remain: {damage}"
    )
}

/// Reports the damaged objects that a repair has `replaced`, if there are any.
pub(crate) fn repaired(timeline: &str, replaced: &[String]) -> Option<String> {
    let names = match replaced {
        [] => return None,
        [only] => only.clone(),
        [first, others @ ..] => format!("{first} and {} more", others.len()),
    };
    Some(format!(
        "repaired damaged files in the archive of {timeline} from their copies: {names}; check \
         the backup store"
    ))
}

pub(crate) fn replaced_damaged(damage: &str) -> String {
    format!("took a new full backup, because the archive is damaged: {damage}")
}

pub fn fell_behind(reason: &str) -> String {
    format!(
        "the archive fell behind the log and continues with a new full backup; the time between \
         the last archived log and that backup cannot be restored: {reason}"
    )
}

/// The last failure of a task, kept so that a recurring failure is reported only once.
#[derive(Default)]
pub struct LastFailure(Option<String>);

impl LastFailure {
    /// Records a failure, and returns it unless it repeats the previous one.
    pub fn record(&mut self, message: String) -> Option<String> {
        let previous = self.0.replace(message.clone());
        let is_new = previous.is_none_or(|previous| gist(&previous) != gist(&message));
        is_new.then_some(message)
    }
}
