//! The policy of scheduled backups: when a full backup is due, which node it is taken from, and how
//! long a failure delays the next attempt.
//!
//! This module uses no clock and no network. Times are Unix milliseconds.

use std::time::Duration;

use pontoon_proto::StatusReply;

const HOUR_MS: u64 = 3_600_000;
/// The interval of full backups.
pub const DAY_MS: u64 = 24 * HOUR_MS;
/// The longest interval at which the log is archived.
pub const LOG_INTERVAL_MS: u64 = 5 * 60 * 1000;
/// How long a service may go without a newly verified full backup: a day, and six hours for a slow
/// backup and its verification.
const VERIFIED_AGE_MAX_MS: u64 = 30 * HOUR_MS;
/// How long a verification or restore may take if its progress cannot be measured.
pub const VERIFY_TIMEOUT: Duration = Duration::from_secs(6 * 3600);
/// A standby that lags by more than this many log entries is the last choice to back up from.
pub const SOURCE_LAG_MAX: u64 = 10_000;
/// The delay before a retry, as a multiple of the time that the failed attempt took.
const RETRY_DELAY_FACTOR: u32 = 10;

/// Whether a job takes a full backup in addition to archiving the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Base {
    /// Take no full backup, even if the archive cannot continue without one.
    Never,
    /// Take a full backup only if the archive is empty or damaged, or the nodes have purged the log
    /// entries that it needs next.
    No,
    /// Take the daily full backup, unless too many others are in progress.
    Due,
    /// Take a full backup, waiting for other full backups to finish if necessary.
    Now,
}

/// Whether a full backup is due. `last` is when the previous one started, or 0 if there is none.
pub fn is_base_due(hour: Option<u8>, last: u64, now: u64) -> bool {
    let age = now.saturating_sub(last);
    let Some(hour) = hour else {
        return age >= DAY_MS;
    };
    // A full backup is due once during the chosen hour. If that hour is missed, it is due as soon
    // as the last full backup is two days old.
    let is_in_hour = now / HOUR_MS % 24 == u64::from(hour);
    is_in_hour && age >= 2 * HOUR_MS || age >= 2 * DAY_MS
}

/// Describes the problem if the daily full backup is overdue. `verified_ms` is when a full backup
/// was last verified, or when the service was created.
///
/// Backups and verifications run at a low priority and wait for each other, so on a busy host they
/// can be delayed without end and never fail.
pub fn overdue_full_backup(verified_ms: u64, now: u64) -> Option<String> {
    let age = now.saturating_sub(verified_ms);
    (age > VERIFIED_AGE_MAX_MS).then(|| {
        format!(
            "no full backup has been taken and verified for {} hours; check the backup events, \
             and whether the host has spare CPU time",
            VERIFIED_AGE_MAX_MS / HOUR_MS
        )
    })
}

/// Returns the delay before retrying a backup that ran for `took` and then failed. The delay never
/// exceeds the interval at which the log is archived.
pub fn retry_delay(took: Duration) -> Duration {
    let longest = Duration::from_millis(LOG_INTERVAL_MS);
    (took * RETRY_DELAY_FACTOR).clamp(Duration::from_secs(60), longest)
}

/// Returns the delay before retrying a verification that ran for `took` and then failed. The delay
/// is long because each attempt reads a whole full backup.
pub fn verify_retry_delay(took: Duration) -> Duration {
    (took * RETRY_DELAY_FACTOR).max(Duration::from_secs(10 * 60))
}

/// Orders the reachable nodes, each given as ID, role and lag, as sources of a backup: standbys,
/// then the primary, then standbys that are far behind. Other roles are left out.
pub fn ranked_sources<'a>(nodes: impl Iterator<Item = (u64, &'a str, u64)>) -> Vec<u64> {
    let mut sources: Vec<_> = nodes.filter(|(_, role, _)| is_source(role)).collect();
    sources.sort_by_key(|(_, role, lag)| (*lag > SOURCE_LAG_MAX, *role == "primary"));
    sources.into_iter().map(|(id, ..)| id).collect()
}

fn is_source(role: &str) -> bool {
    matches!(role, "standby" | "primary")
}

/// Whether removing the node `leaving` would leave a gap in an archive that ends at `archived_to`.
/// `nodes` are the reachable ones. A node that has joined by a snapshot has no earlier entries.
pub fn has_last_copy<'a>(
    leaving: u64,
    nodes: impl Iterator<Item = &'a StatusReply>,
    archived_to: u64,
) -> bool {
    let has_failed = |node: &StatusReply| node.state.starts_with("alarm");
    let sources = nodes.filter(|node| is_source(&node.role) && !has_failed(node));
    let (leaving, others): (Vec<_>, Vec<_>) = sources.partition(|node| node.id == leaving);

    let kept_after = others.iter().map(|node| node.purged).min().unwrap_or(0);
    archived_to < kept_after && leaving.iter().any(|node| node.purged < kept_after)
}

/// Removes the words that contain digits (file names, times and counts) from an error message.
/// Repeats of an error then compare as equal, so that it is reported only once.
pub fn gist(error: &str) -> String {
    let words = error.split_whitespace();
    let same = words.filter(|word| !word.contains(|c: char| c.is_ascii_digit()));
    same.collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_must_stay_while_only_it_has_unarchived_entries() {
        let must_stay = |logs: &[(&str, u64)], archived_to| {
            let node = |(&(role, purged), id): (&(&str, u64), u64)| StatusReply {
                id,
                role: role.into(),
                purged,
                ..StatusReply::default()
            };
            let nodes: Vec<_> = logs.iter().zip(1..).map(node).collect();
            has_last_copy(1, nodes.iter(), archived_to)
        };

        let joined = [("standby", 10), ("primary", 50)];
        assert!(must_stay(&joined, 49));
        assert!(!must_stay(&joined, 50));
        assert!(must_stay(&[joined[0], joined[1], ("witness", 0)], 20));
        assert!(!must_stay(&[joined[0], joined[1], ("standby", 20)], 20));
        assert!(!must_stay(&[("standby", 50), ("primary", 50)], 20));
        assert!(!must_stay(&[("witness", 10), ("primary", 50)], 20));
    }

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
    fn a_full_backup_is_overdue_only_well_after_it_was_due() {
        let verified = DAY_MS * 20_000;
        let overdue = |hours| overdue_full_backup(verified, verified + hours * HOUR_MS).is_some();
        assert!(!overdue(30) && overdue(31));
        assert_eq!(overdue_full_backup(verified, verified - DAY_MS), None);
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
