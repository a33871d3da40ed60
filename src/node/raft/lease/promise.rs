//! A follower's promise not to vote for another leader, on which the leader's lease rests, and the
//! early votes that are possible once it has expired.
//!
//! openraft refuses votes for `election_timeout_max` after any message from the leader. A follower
//! that has found its leader gone (`early_election.rs`) overrides that, through this module alone.
//!
//! Invariants:
//!
//! - A promise is never shortened, and never exceeds `election_timeout_max`.
//! - A leader counts as lost only while the promise has expired.
//! - The state stays locked until Raft has handled an early vote. No message can therefore be
//!   acknowledged between the check of the promise and that vote.

use std::time::Duration;

use openraft::Raft;
use openraft::raft::{VoteRequest, VoteResponse};
use tokio::sync::{Mutex, Notify};

use pontoon_common::clock::Clock;
use pontoon_common::fault_injection;

use crate::peer_service::{RaftHandle, RaftResult};
use crate::state_machine::StateMachine;
use crate::types::{Config, Vote};

/// An append's promise is the follower's `election_timeout_max` divided by this. The leader
/// computes it too, so the number is part of the peer wire.
const APPEND_PROMISE_DIVISOR: u64 = 8;

/// The kind of a leader's message, which determines the length of the promise.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Message {
    Heartbeat {
        asked_ms: u64,
    },
    /// The heartbeat of a release that relies on the whole `election_timeout_max`.
    PlainHeartbeat,
    /// A request on an append stream. Its promise bridges a late heartbeat, but is so short that a
    /// stream of writes does not delay a failover.
    Append,
}

impl Message {
    /// The least that a follower promises whose `election_timeout_max` is `timeout_ms`.
    pub(super) fn promise_ms(self, timeout_ms: u64) -> u64 {
        match self {
            Message::Heartbeat { asked_ms } => asked_ms.min(timeout_ms),
            Message::PlainHeartbeat => timeout_ms,
            Message::Append => timeout_ms / APPEND_PROMISE_DIVISOR,
        }
    }
}

/// The promise of one node to whichever leaders have contacted it.
pub(crate) struct Promise {
    clock: Clock,
    timeout_ms: u64,
    state: Mutex<State>,
    /// Notified of each heartbeat, and of any message after an expiry.
    renewed: Notify,
}

#[derive(Default)]
struct State {
    /// When the promise expires, on the [`Clock::boottime_ms`] clock.
    until_ms: u64,
    /// The term whose leader has asked for a promise, and so relies on no more than that.
    asking_term: Option<u64>,
    /// The vote of the leader that this node has found gone since the last message.
    lost_leader: Option<Vote>,
}

impl Promise {
    /// Starts without a promise. `VoteGate` keeps one from before a restart, so the caller must
    /// record no lost leader until the gate has opened.
    pub(super) fn new(election_timeout_max: Duration, clock: Clock) -> Self {
        Self {
            clock,
            timeout_ms: election_timeout_max.as_millis() as u64,
            state: Mutex::default(),
            renewed: Notify::new(),
        }
    }

    /// This node's `election_timeout_max` in milliseconds.
    pub(crate) fn timeout_ms(&self) -> u64 {
        self.timeout_ms
    }

    /// Records that the leader of `term` asks for promises, as its append stream shows even before
    /// its first heartbeat.
    pub(crate) async fn note_asking(&self, term: u64) {
        self.state.lock().await.asking_term = Some(term);
    }

    /// Makes the promise for a `message` from the leader of `term`, which Raft must not see
    /// earlier.
    pub(crate) async fn extend(&self, term: u64, message: Message) {
        let mut state = self.state.lock().await;
        if let Message::Heartbeat { .. } = message {
            state.asking_term = Some(term);
        }
        let length_ms = if fault_injection::is("heartbeat-promises-too-little") {
            Message::Append.promise_ms(self.timeout_ms)
        } else if state.asking_term == Some(term) {
            message.promise_ms(self.timeout_ms)
        } else {
            self.timeout_ms
        };

        let now_ms = self.clock.boottime_ms();
        if !matches!(message, Message::Append) || now_ms >= state.until_ms {
            self.renewed.notify_one();
        }
        // Add a millisecond, because the clock rounds down.
        state.until_ms = state.until_ms.max(now_ms + length_ms + 1);
        state.lost_leader = None;
    }

    /// The time until the promise expires, or zero if it has.
    pub(crate) async fn remaining(&self) -> Duration {
        let until_ms = self.state.lock().await.until_ms;
        Duration::from_millis(until_ms.saturating_sub(self.clock.boottime_ms()))
    }

    /// Waits until the promise has expired. Each heartbeat postpones the timer, so that an idle
    /// follower has no wakeups besides its heartbeats.
    pub(crate) async fn expired(&self) {
        loop {
            let remaining = self.remaining().await;
            if remaining.is_zero() {
                return;
            }
            let _ = tokio::time::timeout(remaining, self.renewed()).await;
        }
    }

    /// Waits for a renewal, unless there has been one since the last wait. Only one task may wait.
    pub(crate) async fn renewed(&self) {
        self.renewed.notified().await;
    }

    /// Records that the leader with the vote `leader` is gone, which allows early votes until the
    /// next message. Returns false, and records nothing, unless the promise has expired.
    pub(crate) async fn record_lost(&self, leader: Vote) -> bool {
        let mut state = self.state.lock().await;
        let has_expired = self.clock.boottime_ms() >= state.until_ms;
        state.lost_leader = has_expired.then_some(leader);
        has_expired
    }

    /// Whether this node has found `leader` gone since the last message.
    pub(crate) async fn is_lost(&self, leader: Vote) -> bool {
        self.state.lock().await.lost_leader == Some(leader)
    }

    /// Answers a pre-vote request as `raft` would without the vote lease of a lost leader.
    pub(crate) async fn pre_vote(
        &self,
        raft: &impl RaftHandle,
        request: VoteRequest<Config>,
    ) -> RaftResult<VoteResponse<Config>> {
        let term = request.vote.leader_id.term;
        let last_log_id = request.last_log_id;
        let mut response = raft.pre_vote(request).await?;

        let is_eligible =
            term > response.vote.leader_id.term && last_log_id >= response.last_log_id;
        response.vote_granted |= is_eligible && self.is_lost(response.vote).await;
        Ok(response)
    }

    /// Answers a vote request as `raft` would without the vote lease of a lost leader. The caller
    /// must not cancel this.
    pub(crate) async fn vote(
        &self,
        raft: &impl RaftHandle,
        mut request: VoteRequest<Config>,
    ) -> RaftResult<VoteResponse<Config>> {
        let state = self.state.lock().await;
        let Some(leader) = state.lost_leader else {
            drop(state);
            return raft.vote(request).await;
        };

        // Raft ignores its vote lease for a transfer from the leader that it follows, and no other.
        request.leadership_transfer_from.get_or_insert(leader);
        let response = raft.vote(request).await;
        drop(state);
        response
    }

    /// Starts an election without a pre-vote, if this node still follows the lost `leader`. The
    /// caller must not cancel this.
    pub(crate) async fn campaign(
        &self,
        raft: &Raft<Config, StateMachine>,
        leader: Vote,
    ) -> RaftResult<()> {
        let state = self.state.lock().await;
        let current_vote = || raft.with_raft_state(|state| *state.vote_ref());
        if state.lost_leader == Some(leader) && current_vote().await? == leader {
            raft.trigger().elect(false).await?;
            // Raft handles requests in order, so this reply follows its vote for itself.
            current_vote().await?;
        }
        drop(state);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use pontoon_common::clock::Manual;

    use super::*;

    const HEARTBEAT: Message = Message::Heartbeat { asked_ms: 150 };

    fn promise() -> (Arc<Manual>, Promise) {
        let clock = Manual::new(10_000, 0);
        let promise = Promise::new(Duration::from_millis(400), Clock::new(clock.clone()));
        (clock, promise)
    }

    #[tokio::test]
    async fn only_a_leader_that_asks_gets_a_short_promise() {
        let (clock, promise) = promise();
        for (term, message, expected_ms) in [
            (2, Message::Append, 400),
            (2, Message::PlainHeartbeat, 400),
            (2, Message::Append, 400),
            (3, HEARTBEAT, 150),
            (3, Message::Append, 50),
            (3, Message::Heartbeat { asked_ms: u64::MAX }, 400),
            // The next leader may run the older release again.
            (4, Message::Append, 400),
        ] {
            promise.extend(term, message).await;
            let remaining_ms = promise.remaining().await.as_millis();
            assert_eq!(remaining_ms, expected_ms + 1, "{term} {message:?}");
            clock.advance(401);
        }
    }

    #[tokio::test]
    async fn a_leader_is_lost_only_between_an_expiry_and_the_next_message() {
        let (clock, promise) = promise();
        let leader = Vote::new_committed(2, 1);
        promise.extend(2, HEARTBEAT).await;
        promise.extend(2, Message::Append).await;

        clock.advance(150);
        assert!(!promise.record_lost(leader).await && !promise.is_lost(leader).await);
        clock.advance(1);
        assert!(promise.record_lost(leader).await && promise.is_lost(leader).await);

        promise.extend(2, Message::Append).await;
        clock.advance(1000);
        assert!(!promise.is_lost(leader).await);
    }
}
