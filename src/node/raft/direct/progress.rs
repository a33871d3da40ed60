//! How far entries have been committed directly, and how far Raft has been told of them.
//!
//! Invariant: the entries between the two positions are on disk, and all of one term.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::types::LogId;

/// How long direct commits are collected for one report, unless a task waits for it.
const REPORT_DELAY: Duration = Duration::from_millis(25);

/// Shared by the proposers, the reporting task, the log storage and the state machine.
#[derive(Default)]
pub(crate) struct Progress {
    positions: Mutex<Positions>,
    /// Notified by the first commit after a report.
    unreported: Notify,
    report_wanted: Notify,
    report_finished: Notify,
}

#[derive(Default, Clone, Copy)]
struct Positions {
    committed: Option<LogId>,
    reported: Option<LogId>,
    /// Raft has stopped, so no report will follow.
    is_abandoned: bool,
}

impl Progress {
    fn positions(&self) -> Positions {
        *self.positions.lock()
    }

    /// The last entry of the latest series. Raft must neither write nor apply entries up to it.
    pub(crate) fn committed(&self) -> Option<LogId> {
        self.positions().committed
    }

    /// Returns the id of entry `index`, which Raft has not applied, if it was committed directly.
    pub(crate) fn id_of(&self, index: u64) -> Option<LogId> {
        let last = self.committed().filter(|last| index <= last.index)?;
        Some(LogId::new_term_index(last.leader_id.term, index))
    }

    /// Starts a series after `last`, which Raft has applied.
    pub(super) fn start_after(&self, last: LogId) {
        let mut positions = self.positions.lock();
        positions.committed = Some(last);
        positions.reported = Some(last);
    }

    pub(super) fn record_commit(&self, id: LogId) {
        let mut positions = self.positions.lock();
        let is_first = positions.committed.replace(id) == positions.reported;
        drop(positions);

        if is_first {
            self.unreported.notify_one();
        }
    }

    /// Waits until a report is due. Returns the last reported entry, and how many follow it.
    pub(super) async fn next_report(&self) -> (LogId, u64) {
        loop {
            let positions = self.positions();
            if let Some(reported) = positions.reported
                && positions.committed > positions.reported
            {
                let _ = tokio::time::timeout(REPORT_DELAY, self.report_wanted.notified()).await;
                let last = self.committed().unwrap_or(reported);
                return (reported, last.index - reported.index);
            }
            self.unreported.notified().await;
        }
    }

    pub(super) fn record_report(&self, last: LogId) {
        self.positions.lock().reported = Some(last);
        self.report_finished.notify_waiters();
    }

    pub(super) fn abandon_reports(&self) {
        self.positions.lock().is_abandoned = true;
        self.report_finished.notify_waiters();
    }

    /// Waits until Raft has applied the entries that are committed by now, or has stopped. Raft's
    /// own task and its state machine must not call this.
    pub(crate) async fn wait_for_report(&self) {
        let wanted = self.committed();
        loop {
            let finished = self.report_finished.notified();
            let positions = self.positions();
            if positions.reported >= wanted || positions.is_abandoned {
                return;
            }

            self.report_wanted.notify_one();
            finished.await;
        }
    }
}
