//! Derives `status.backup` and the Archiving condition from the backup record. No I/O.
//!
//! Invariant: the results do not depend on the current time, except when a backup becomes overdue.
//! A reconcile pass that finds nothing new therefore does not have to write the status.

use pontoon_backup::schedule::{LOG_INTERVAL_MS, overdue_full_backup};
use pontoon_common::time::stamp;
use pontoon_kube::status::{BackupReport, RecoveryWindow};

use super::record::{Record, Timeline};

/// Archiving is late when the log has not been archived for this long.
const LATE_AFTER_MS: u64 = 3 * LOG_INTERVAL_MS;

/// The Archiving condition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Archiving {
    /// Whether backups are being taken on schedule.
    pub ok: bool,
    /// The condition's reason.
    pub reason: &'static str,
    /// The condition's message.
    pub message: String,
}

impl Archiving {
    pub(crate) fn off(reason: &'static str, message: impl Into<String>) -> Archiving {
        Archiving {
            ok: false,
            reason,
            message: message.into(),
        }
    }

    /// Computes the condition for a cache whose backup tasks have not failed. `since_ms` is when
    /// the cache started running; the time before that does not count as a delay of the log.
    /// `verified_ms` is when a full backup was last verified, or 0.
    pub(super) fn of(
        timeline: Option<&Timeline>,
        verified_ms: u64,
        since_ms: u64,
        now: u64,
    ) -> Archiving {
        let Some(window) = timeline.and_then(Timeline::window) else {
            return Archiving::off("FirstBackupPending", "waiting for the first full backup");
        };
        if now.saturating_sub(window.to_ms.max(since_ms)) >= LATE_AFTER_MS {
            let message = format!("the log was last archived at {}", stamp(window.to_ms));
            return Archiving::off("ArchiveLate", message);
        }

        // A cache that was stopped for days needs a moment to catch up.
        if now.saturating_sub(since_ms) >= LATE_AFTER_MS
            && let Some(message) = overdue_full_backup(verified_ms.max(window.from_ms), now)
        {
            return Archiving::off("FullBackupLate", message);
        }

        Archiving {
            ok: true,
            reason: "OnSchedule",
            message: "the log is archived every five minutes".into(),
        }
    }
}

pub(super) fn report(record: &Record, master_key_secret: String) -> BackupReport {
    let time = |ms: u64| (ms > 0).then(|| stamp(ms));
    let latest = |of: fn(&Timeline) -> u64| record.timelines.iter().map(of).max().and_then(time);
    let files = record.timelines.iter().flat_map(|timeline| &timeline.files);
    BackupReport {
        recovery_window: window(record),
        last_full_backup: latest(|timeline| timeline.base_ms),
        last_archived: latest(|timeline| timeline.archived_ms),
        last_verified: time(record.verified_ms),
        master_key_secret,
        store: record
            .timelines
            .last()
            .map(|t| t.source.store.clone())
            .unwrap_or_default(),
        files: files.cloned().collect(),
        backup_request: record.backup_request.clone(),
        archive_request: record.archive_request.clone(),
    }
}

fn window(record: &Record) -> Option<RecoveryWindow> {
    let history = record.history();
    let window = history.window()?;
    Some(RecoveryWindow {
        from: stamp(window.from_ms),
        to: stamp(window.to_ms),
        from_index: if history.point_in_time {
            window.from_index
        } else {
            window.to_index
        },
        to_index: window.to_index,
    })
}
