//! Direct commits: the only member of a cluster logs and applies its batches without Raft's thread.
//!
//! A leader without other members commits an entry by syncing it. So the proposer gives the entry
//! the next log id, appends it, and applies it once it is on disk. The log and the store get
//! exactly what Raft would have written. A task later reports such entries to Raft, many at a time,
//! as placeholders that the log storage and the state machine skip.
//!
//! Invariants:
//! - A series of direct commits starts only when this node leads, is the only member, and has
//!   applied all of Raft's log.
//! - Raft appends nothing else during a series. It grants no vote, because its lease cannot expire,
//!   and whoever asks it for an entry first calls [`DirectCommits::suspend`].
//! - Raft does not step down during a series; see [`VoteFilter`].
//! - If Raft's log would still differ from the disk's, the node stops. It loses nothing, because a
//!   restart reads only the disk.

mod progress;
mod vote_filter;

use std::panic::AssertUnwindSafe;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use anyhow::{anyhow, ensure};
use bytes::Bytes;
use futures_util::{FutureExt as _, StreamExt as _};
use openraft::raft::WriteOption;
use openraft::rt::WatchReceiver as _;
use openraft::{EntryPayload, RaftMetrics, ServerState};
use tokio::sync::{Mutex, oneshot};

use pontoon_common::fault_injection;
use pontoon_engine::Proposal;
use pontoon_wal as wal;

pub(crate) use self::progress::Progress;
pub(crate) use self::vote_filter::VoteFilter;
use crate::codec;
use crate::group::Group;
use crate::state_machine::Applier;
use crate::types::{Config, Entry, LogId, Payload};

/// The maximum number of entries in one report to Raft.
const REPORT_ENTRIES_MAX: u64 = 1024;

/// The client thread on which a proposer runs.
pub trait ClientThread: Send + Sync {
    /// Calls `write` if it can block the thread without delaying any client that does not wait for
    /// it anyway. `is_lone_write` says that one of the thread's clients does.
    fn try_block(&self, is_lone_write: bool, write: &mut dyn FnMut());
}

/// The state of a group's direct commits.
pub(crate) struct DirectCommits {
    /// The current series. It is locked during a commit.
    series: Mutex<Option<Series>>,
    suspensions: AtomicUsize,
    progress: Arc<Progress>,
    vote_filter: Arc<VoteFilter>,
    /// The error for which a direct commit has stopped Raft.
    pub failure: OnceLock<String>,
}

/// Consecutive direct commits, all of one term.
struct Series {
    /// The last entry that Raft itself has appended.
    base: LogId,
    last: LogId,
    applier: Applier,
}

/// Makes batches go through Raft until it is dropped.
#[must_use]
pub(crate) struct Suspension<'a>(&'a AtomicUsize);

impl Drop for Suspension<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

impl DirectCommits {
    pub(crate) fn new(progress: Arc<Progress>, vote_filter: Arc<VoteFilter>) -> DirectCommits {
        DirectCommits {
            series: Mutex::new(None),
            suspensions: AtomicUsize::new(0),
            progress,
            vote_filter,
            failure: OnceLock::new(),
        }
    }

    /// Ends the current series, and waits until Raft knows all of its entries. The caller must keep
    /// the result at least until its own request is in Raft's queue.
    pub(crate) async fn suspend(&self) -> Suspension<'_> {
        self.suspensions.fetch_add(1, Ordering::SeqCst);
        let suspension = Suspension(&self.suspensions);

        *self.series.lock().await = None;
        if !fault_injection::is("direct-commits-unreported") {
            self.progress.wait_for_report().await;
        }
        self.vote_filter.end_series();
        suspension
    }

    /// Makes all later batches go through Raft.
    pub(crate) fn disable(&self) {
        self.suspensions.fetch_add(1, Ordering::SeqCst);
    }
}

impl Group {
    /// Returns a copy of Raft's metrics, whose log positions include the unreported direct commits.
    pub fn current_metrics(&self) -> RaftMetrics<Config> {
        let mut metrics = self.raft.metrics().borrow_watched().clone();
        let committed = self.direct.progress.committed();
        metrics.last_log_index = metrics.last_log_index.max(committed.map(|id| id.index));
        metrics.cluster_committed = metrics.cluster_committed.max(committed);
        metrics.last_applied = metrics.last_applied.max(committed);
        metrics
    }

    /// Commits a batch, or returns it if it must go through Raft. An error stops the node.
    pub(crate) async fn commit_directly(
        &self,
        proposal: Proposal,
        thread: &dyn ClientThread,
        is_lone_write: bool,
    ) -> Option<Proposal> {
        let mut series = self.direct.series.lock().await;
        if self.direct.suspensions.load(Ordering::SeqCst) > 0 || !self.lease.is_sole_voter() {
            return Some(proposal);
        }
        if series.is_none() {
            *series = self.start_series().await;
        }
        let Some(series) = series.as_mut() else {
            return Some(proposal);
        };

        for payload in proposal.payloads {
            // The rest of an ended epoch's batch would be skipped when it is applied.
            if self.engine.era() != proposal.era {
                break;
            }

            let commit = self.commit_entry(series, payload, thread, is_lone_write);
            let result = AssertUnwindSafe(commit).catch_unwind().await;
            if let Err(error) = result.unwrap_or_else(|_| Err(anyhow!("the proposer panicked"))) {
                self.fail_direct_commits(error).await;
                break;
            }
        }
        None
    }

    async fn start_series(&self) -> Option<Series> {
        self.direct.progress.wait_for_report().await;

        // Raft handles requests in order, so this one sees the entries of all earlier suspensions.
        let id = self.id;
        let last = self.raft.with_raft_state(move |state| {
            let members = state.membership_state.effective().membership();
            let is_alone = members.nodes().all(|(member, _)| *member == id);
            let last = *state.log_ids.last()?;
            let leads = state.server_state == ServerState::Leader
                && state.vote_ref().leader_id.term == last.leader_id.term;
            (is_alone && leads).then_some(last)
        });
        let last = last.await.ok()??;

        let applier = self
            .raft
            .with_state_machine(move |sm| Box::pin(async move { sm.applier_after(last) }));
        let applier = applier.await.ok()??;

        if !self.direct.vote_filter.start_series(last.leader_id.term) {
            return None;
        }
        self.direct.progress.start_after(last);
        Some(Series {
            base: last,
            last,
            applier,
        })
    }

    async fn commit_entry(
        &self,
        series: &mut Series,
        payload: Bytes,
        thread: &dyn ClientThread,
        is_lone_write: bool,
    ) -> anyhow::Result<()> {
        let entry = Entry {
            log_id: LogId::new_term_index(series.last.leader_id.term, series.last.index + 1),
            payload: EntryPayload::Normal(Payload(payload)),
        };

        let (sender, synced) = oneshot::channel();
        let done: wal::Done = Box::new(move |result| drop(sender.send(result)));
        self.log
            .append_quietly(vec![codec::log_entry(&entry)], done)?;
        let mut is_written = false;
        thread.try_block(is_lone_write, &mut || {
            self.log.write_queued();
            is_written = true;
        });
        if !is_written {
            self.log.wake_writer();
        }
        if !fault_injection::is("direct-commit-before-sync") {
            synced.await??;
        }

        self.direct.progress.record_commit(entry.log_id);
        if series.last == series.base {
            // A removed member may have all earlier entries. Raft's read index must pass them
            // before a write is acknowledged, or that node could answer a read without the write.
            self.direct.progress.wait_for_report().await;
        }
        series.last = entry.log_id;
        Ok(series.applier.apply(&entry).await?)
    }

    /// Reports direct commits to Raft, until that fails.
    pub(crate) async fn report_direct_commits(self: Arc<Self>) {
        let progress = &self.direct.progress;
        let error = loop {
            let (reported, count) = progress.next_report().await;
            match self.report(reported, count.min(REPORT_ENTRIES_MAX)).await {
                Ok(last) => progress.record_report(last),
                Err(error) => break error,
            }
        };

        self.fail_direct_commits(error).await;
        progress.abandon_reports();
    }

    /// Has Raft append and apply `count` placeholders after `previous`. Returns the last one's id.
    async fn report(&self, previous: LogId, count: u64) -> anyhow::Result<LogId> {
        let placeholders = vec![Payload::default(); count as usize];
        let option = WriteOption::expect_last_log_id(previous);
        let mut results = self.raft.client_write_many(placeholders, option).await?;

        let mut last = previous;
        while let Some(result) = results.next().await {
            last = result??.log_id;
        }
        ensure!(
            last == LogId::new_term_index(previous.leader_id.term, previous.index + count),
            "Raft ended {count} entries after {previous} at {last}"
        );
        Ok(last)
    }

    async fn fail_direct_commits(&self, error: anyhow::Error) {
        self.direct.disable();
        let reason = format!("a direct commit failed: {error:#}");
        let _ = self.direct.failure.set(reason);
        let _ = self.raft.shutdown().await;
    }
}
