//! The backup policy that the console and the operator share: when a backup is due, which node it
//! is taken from, and how long a failure delays the next attempt.
//!
//! This module uses no clock and no network. Times are Unix milliseconds.

use std::time::Duration;

const HOUR_MS: u64 = 3_600_000;
/// The interval of full backups.
pub const DAY_MS: u64 = 24 * HOUR_MS;
/// The longest interval at which the log is archived.
pub const LOG_INTERVAL_MS: u64 = 5 * 60 * 1000;
/// How long a verification or restore may take if its progress cannot be measured.
pub const VERIFY_TIMEOUT: Duration = Duration::from_secs(6 * 3600);
/// A standby that lags by more log entries is the last choice as a source.
pub const SOURCE_LAG_MAX: u64 = 10_000;
/// A failure delays the next attempt by this multiple of the time that it took.
const RETRY_DELAY_FACTOR: u32 = 10;

/// Whether a full backup is due. `last` is when the previous one started, or 0 if there is none.
pub fn is_base_due(hour: Option<u8>, last: u64, now: u64) -> bool {
    let age = now.saturating_sub(last);
    let Some(hour) = hour else {
        return age >= DAY_MS;
    };
    // Once in the chosen hour, and at once if that hour has been missed.
    let is_in_hour = now / HOUR_MS % 24 == u64::from(hour);
    is_in_hour && age >= 2 * HOUR_MS || age >= 2 * DAY_MS
}

/// The delay after a backup that failed after `took`. It ends before the next log is due.
pub fn retry_delay(took: Duration) -> Duration {
    let longest = Duration::from_millis(LOG_INTERVAL_MS);
    (took * RETRY_DELAY_FACTOR).clamp(Duration::from_secs(60), longest)
}

/// The delay after a verification that failed after `took`. Each attempt reads a full backup.
pub fn verify_retry_delay(took: Duration) -> Duration {
    (took * RETRY_DELAY_FACTOR).max(Duration::from_secs(10 * 60))
}

/// Orders the reachable nodes, each given as ID, role and lag, as sources of a backup: standbys,
/// then the primary, then standbys that are far behind. Other roles are left out.
pub fn ranked_sources<'a>(nodes: impl Iterator<Item = (u64, &'a str, u64)>) -> Vec<u64> {
    let mut sources: Vec<_> = nodes
        .filter(|(_, role, _)| matches!(*role, "standby" | "primary"))
        .collect();
    sources.sort_by_key(|(_, role, lag)| (*lag > SOURCE_LAG_MAX, *role == "primary"));
    sources.into_iter().map(|(id, ..)| id).collect()
}

/// The words of an error that stay the same when it recurs, so that it is reported only once. File
/// names, times and counts contain digits.
pub fn gist(error: &str) -> String {
    let words = error.split_whitespace();
    let same = words.filter(|word| !word.contains(|c: char| c.is_ascii_digit()));
    same.collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_backup_is_due_daily_and_in_the_chosen_hour() {
        let midnight = DAY_MS * 20_000;
        assert!(is_base_due(None, 0, midnight) && is_base_due(None, midnight, midnight + DAY_MS));
        assert!(!is_base_due(None, midnight, midnight + DAY_MS - 1));
        let three = |last, now| is_base_due(Some(3), last, now);
        assert!(three(0, midnight), "there is none yet");
        let first = midnight + 3 * HOUR_MS;
        assert!(three(midnight, first) && !three(midnight, first - 1));
        assert!(!three(first, first + HOUR_MS - 1), "once in that hour");
        assert!(!three(first, first + DAY_MS - 1) && three(first, first + DAY_MS));
        let late = first + 2 * DAY_MS + 5 * HOUR_MS;
        assert!(three(first, late), "it failed in that hour");
    }

    #[test]
    fn a_standby_that_has_caught_up_is_the_first_source() {
        let nodes = [
            (1, "primary", 0),
            (2, "standby", SOURCE_LAG_MAX + 1),
            (3, "standby", 7),
            (4, "witness", 0),
            (5, "learner", 0),
        ];
        assert_eq!(ranked_sources(nodes.into_iter()), [3, 1, 2]);
    }
}
