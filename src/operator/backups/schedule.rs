//! Decides which backup is due, and when a failure is retried and reported. No I/O.
//!
//! Always: a failure is reported once, however often it recurs. Times are Unix milliseconds.

use std::time::Duration;

use pontoon_backup::schedule::{LOG_INTERVAL_MS, gist, is_base_due};

use super::record::Timeline;

/// The pause before a job that a node asks for, and the shortest pause after a failure.
pub const PAUSE_MS: u64 = 10_000;
/// So many transient failures in a row are retried quickly and not reported.
const TRANSIENT_FAILURES_MAX: u32 = 2;

/// Whether a job takes a full backup in addition to archiving the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Base {
    Never,
    /// Only if the archive cannot continue without one.
    IfNeeded,
    /// Unless too many others are being taken.
    Daily,
    Requested,
}

#[derive(Default)]
pub struct Situation<'a> {
    pub now: u64,
    pub hour: Option<u8>,
    /// The timeline that the spec names, if it has started.
    pub timeline: Option<&'a Timeline>,
    pub is_backup_requested: bool,
    /// By an annotation, or by a cache that is to be created from this one.
    pub is_log_requested: bool,
    /// A node is about to purge entries that are not archived.
    pub archive_due: bool,
    /// A node has completed a segment that is not archived.
    pub segment_due: bool,
    pub are_bases_busy: bool,
    /// When the previous job finished.
    pub finished_ms: u64,
    /// The previous job failed recently.
    pub is_backing_off: bool,
}

/// The job to start now, if any.
pub fn due(s: &Situation) -> Option<Base> {
    let has_paused = s.now >= s.finished_ms + PAUSE_MS;
    if has_paused || !s.is_backing_off {
        if s.is_backup_requested {
            return Some(Base::Requested);
        }
        if s.is_log_requested {
            return Some(Base::IfNeeded);
        }
    }
    let timeline = s.timeline.filter(|t| t.coverage.is_some());
    if s.is_backing_off {
        // A log that the nodes cannot keep does not wait for a full backup that fails.
        return (timeline.is_some() && s.archive_due && has_paused).then_some(Base::Never);
    }
    let Some(timeline) = timeline else {
        return Some(Base::IfNeeded);
    };
    if !s.are_bases_busy && is_base_due(s.hour, timeline.base_ms, s.now) {
        return Some(Base::Daily);
    }
    let is_asked = (s.archive_due || s.segment_due) && has_paused;
    // The distance, so that a clock that was set back does not suspend archiving.
    let is_time = s.now.abs_diff(timeline.archived_ms) >= LOG_INTERVAL_MS;
    (is_asked || is_time).then_some(Base::IfNeeded)
}

/// The failures of one kind of task since it last succeeded.
#[derive(Default)]
pub struct Trouble {
    failures: u32,
    retry_ms: u64,
    /// The failure that has been reported.
    pub message: Option<String>,
}

impl Trouble {
    /// Notes a failure, and returns it if it should be reported.
    pub fn fail(
        &mut self,
        message: String,
        is_transient: bool,
        delay: Duration,
        now: u64,
    ) -> Option<String> {
        self.failures = self.failures.saturating_add(1);
        if is_transient && self.failures <= TRANSIENT_FAILURES_MAX {
            tracing::info!(error = message, "retrying a backup");
            self.retry_ms = now + PAUSE_MS;
            return None;
        }
        self.retry_ms = now.saturating_add(delay.as_secs().saturating_mul(1000));
        let before = self.message.replace(message.clone());
        before
            .is_none_or(|before| gist(&before) != gist(&message))
            .then_some(message)
    }

    pub fn is_backing_off(&self, now: u64) -> bool {
        now < self.retry_ms
    }

    pub fn retry_now(&mut self) {
        self.retry_ms = 0;
    }
}
