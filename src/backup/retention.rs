//! Decides which backups the console and the operator may delete. Times are Unix milliseconds.

use crate::schedule::DAY_MS;

/// Whether old backups may be pruned. With a retention of 0 `days`, pruning keeps only the newest
/// full backup, so that backup must have been verified first.
pub fn may_prune(days: u32, is_newest_verified: bool) -> bool {
    is_newest_verified || days > 0
}

/// The earliest time that must stay restorable.
pub fn start_ms(days: u32, now: u64) -> u64 {
    now.saturating_sub(u64::from(days) * DAY_MS)
}
