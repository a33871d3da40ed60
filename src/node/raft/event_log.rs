//! Logs a member's state changes: peers that become unreachable or reachable, elections, promotion
//! and changes of leader.
//!
//! Raft retries many times a second, and openraft warns about every failed attempt. The default log
//! filter silences those warnings, and this module reports the outcome instead.
//!
//! Invariants: each state change is logged once, however often it is observed. Nothing here affects
//! Raft: this module reads no clock, starts no task and returns nothing.

use std::collections::BTreeMap;

use openraft::ServerState;
use openraft::metrics::RaftServerMetrics;
use parking_lot::Mutex;
use tonic::Status;

use super::types::{Config, NodeId};

/// The number of consecutive failed requests after which a peer is logged as unreachable. A leader
/// reaches it in about a second, so a quick restart of a peer is not reported.
const FAILED_REQUESTS_TO_WARN: u32 = 10;
/// The number of consecutive rejected attempts to open an epoch after which a warning is logged
/// (about a second). A few rejections are normal: Raft rejects writes until a majority has answered
/// the new leader.
const REJECTED_EPOCHS_TO_WARN: u32 = 50;

/// Logs this node's Raft state changes, and remembers them so that each is logged only once.
#[derive(Default)]
pub(crate) struct EventLog(Mutex<Logged>);

#[derive(Default)]
struct Logged {
    /// Consecutive failed requests, by peer.
    failures: BTreeMap<NodeId, u32>,
    rejected_epochs: u32,
    /// The current leader and its term.
    leader: Option<(NodeId, u64)>,
    /// The id and term of the leader that this node follows. Cleared when that leader's heartbeat
    /// times out.
    following: Option<(NodeId, u64)>,
    /// The last term in which this node started an election.
    election_term: u64,
    /// The term in which this node was promoted, while it is the primary.
    primary_term: Option<u64>,
}

impl EventLog {
    /// Records the outcome of a heartbeat or a vote request to `member`.
    pub(crate) fn request_finished(&self, member: NodeId, error: Option<&Status>) {
        let failures = &mut self.0.lock().failures;
        if let Some(error) = error {
            let count = failures.entry(member).or_default();
            *count = count.saturating_add(1);
            if *count == FAILED_REQUESTS_TO_WARN {
                tracing::warn!(member, why = error.message(), "peer unreachable");
            }
        } else if failures.remove(&member) >= Some(FAILED_REQUESTS_TO_WARN) {
            tracing::info!(member, "peer reachable again");
        }
    }

    /// Records that this node requests pre-votes, which it does when it hears no leader.
    pub(crate) fn pre_vote_requested(&self) {
        if let Some((node, term)) = self.0.lock().following.take() {
            tracing::warn!(node, term, "no heartbeat from the leader");
        }
    }

    /// Records that this node requests votes for `term`.
    pub(crate) fn vote_requested(&self, term: u64, switchover: bool) {
        if std::mem::replace(&mut self.0.lock().election_term, term) != term {
            tracing::info!(term, switchover, "election started");
        }
    }

    /// Logs any change of leader that Raft's metrics show.
    pub(crate) fn observe(&self, metrics: &RaftServerMetrics<Config>) {
        let term = metrics.vote.leader_id.term;
        // A restarted leader's saved vote still names it as the leader. Trust that only if its Raft
        // state is `Leader` too.
        let is_current = |id: &NodeId| *id != metrics.id || metrics.state == ServerState::Leader;
        let leader = metrics.current_leader.filter(is_current);
        let leader = leader.map(|id| (id, term));

        let mut logged = self.0.lock();
        if std::mem::replace(&mut logged.leader, leader) == leader {
            return;
        }

        if let Some(term) = logged.primary_term.take() {
            tracing::info!(term, "no longer the primary");
        }
        logged.rejected_epochs = 0;
        logged.following = leader.filter(|(id, _)| *id != metrics.id);
        if let Some((node, _)) = logged.following {
            // A follower sends no heartbeats or vote requests, so its failure counts would go
            // stale.
            logged.failures.clear();
            tracing::info!(node, term, "now following");
        } else if leader.is_some() {
            tracing::info!(term, "election won");
        }
    }

    /// Records that the entry which opens a new epoch has been committed, so that this node now
    /// executes commands as the primary.
    pub(crate) fn epoch_opened(&self, term: u64) {
        let mut logged = self.0.lock();
        logged.rejected_epochs = 0;
        if logged.primary_term.replace(term) == Some(term) {
            tracing::info!(term, "epoch reopened");
        } else {
            tracing::info!(term, "promoted to primary");
        }
    }

    /// Records that Raft rejected the entry that opens an epoch. The caller retries.
    pub(crate) fn epoch_rejected(&self, term: u64, error: &dyn std::error::Error) {
        tracing::debug!(term, %error, "Raft rejected a new epoch");
        let mut logged = self.0.lock();
        logged.rejected_epochs = logged.rejected_epochs.saturating_add(1);
        if logged.rejected_epochs == REJECTED_EPOCHS_TO_WARN {
            tracing::warn!(term, "cannot open an epoch: Raft keeps rejecting writes");
        }
    }
}
