//! Tests of the follower's behavior on which the leader's lease rests; see the rules in `lease.rs`.

use futures_util::FutureExt as _;
use openraft::storage::RaftLogStorage as _;

use pontoon_common::clock::Manual;

use super::flush::start_empty;
use super::*;
use crate::append_reply::AppendReply;
use crate::lease::Message;
use crate::wire;

const LEADER: NodeId = 2;
const CANDIDATE: NodeId = 3;

fn heartbeat(term: u64) -> AppendEntriesRequest<Config> {
    AppendEntriesRequest {
        vote: Vote::new_committed(term, LEADER),
        prev_log_id: None,
        entries: Vec::new(),
        leader_commit: None,
    }
}

/// Asks for a vote in `term` through the wire format. Returns `None` if the machine was so slow that
/// the lease may have expired since `leased_at`.
async fn grants(group: &Group, leased_at: Instant, term: u64, is_transfer: bool) -> Option<bool> {
    let mut request = VoteRequest::new(Vote::new(term, CANDIDATE), None);
    request.leadership_transfer_from = is_transfer.then(|| Vote::new_committed(term - 1, LEADER));
    let request = wire::decode_vote(wire::encode_vote(&request)).unwrap();

    let response = RaftHandle::vote(&group.raft, request).await.unwrap();
    (leased_at.elapsed() < ELECTION_TIMEOUT_MAX).then_some(response.vote_granted)
}

#[test]
fn only_a_transfer_from_the_current_leader_overrides_its_lease() {
    let dir = TempDir::new().unwrap();
    runtime().block_on(async {
        let (group, _) = start_empty(dir.path()).await;
        let mut leader_term = 0;

        for (terms_ahead, is_transfer, expected) in
            [(1, false, false), (2, true, false), (1, true, true)]
        {
            let is_granted = loop {
                leader_term += 10;
                let leased_at = Instant::now();
                group.raft.append(heartbeat(leader_term)).await.unwrap();

                let term = leader_term + terms_ahead;
                if let Some(is_granted) = grants(&group, leased_at, term, is_transfer).await {
                    break is_granted;
                }
            };
            assert_eq!(is_granted, expected, "{terms_ahead} {is_transfer}");
        }
        group.stop().await;
    });
}

/// An election timeout that outlasts any test.
const LONG_TIMEOUT: Duration = Duration::from_secs(3600);

/// Returns a lease whose promise has expired.
fn expired_promise() -> Arc<Lease> {
    let timeout = ELECTION_TIMEOUT_MAX;
    Lease::new(
        1,
        timeout / 4,
        timeout,
        timeout,
        Clock::new(Manual::new(1, 1)),
    )
}

/// Starts a voter that follows [`LEADER`] in term 1, and whose vote lease does not expire. Its
/// peers are at `silent`. Also returns the id of its only log entry.
async fn start_follower(dir: &Path, silent: &std::net::TcpListener) -> (Arc<Group>, LogId) {
    let group = start_with_timeout(dir, "one", &[], log_options(), LONG_TIMEOUT).await;
    let peer = Member {
        peer_addr: silent.local_addr().unwrap().to_string(),
        ..member(1)
    };
    let voters = BTreeSet::from([1, LEADER, CANDIDATE]);
    let nodes: BTreeMap<_, _> = voters.iter().map(|id| (*id, peer.clone())).collect();
    let log_id = LogId::new_term_index(1, 0);
    let entry = Entry {
        log_id,
        payload: EntryPayload::Membership(Membership::new(vec![voters], nodes).unwrap()),
    };

    let request = AppendEntriesRequest {
        entries: vec![entry],
        ..heartbeat(1)
    };
    group.raft.append(request).await.unwrap();
    (group, log_id)
}

#[test]
fn a_follower_votes_early_only_after_it_has_lost_its_current_leader() {
    let dir = TempDir::new().unwrap();
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    runtime().block_on(async {
        let (group, log_id) = start_follower(dir.path(), &silent).await;
        let lease = expired_promise();
        let promise = &lease.promise;
        let grants = async |last_log_id| {
            let request = VoteRequest::new(Vote::new(2, CANDIDATE), last_log_id);
            let pre_vote = promise.pre_vote(&group.raft, request.clone()).await;
            let vote = promise.vote(&group.raft, request).await;
            [pre_vote, vote].map(|response| response.unwrap().vote_granted)
        };

        assert_eq!(grants(Some(log_id)).await, [false; 2], "only silent");
        assert!(promise.record_lost(heartbeat(0).vote).await);
        assert_eq!(grants(Some(log_id)).await, [false; 2], "an earlier leader");
        assert!(promise.record_lost(heartbeat(1).vote).await);
        assert_eq!(grants(None).await, [false; 2], "a shorter log");
        assert_eq!(grants(Some(log_id)).await, [true; 2]);
        group.stop().await;
    });
}

#[test]
fn a_follower_does_not_campaign_after_its_leader_has_returned() {
    let dir = TempDir::new().unwrap();
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    runtime().block_on(async {
        let (group, _) = start_follower(dir.path(), &silent).await;
        let leader = heartbeat(1).vote;

        for (has_returned, expected) in [(true, leader), (false, Vote::new(2, 1))] {
            let lease = expired_promise();
            assert!(lease.promise.record_lost(leader).await);
            if has_returned {
                lease.promise.extend(1, Message::Append).await;
            }

            lease.promise.campaign(&group.raft, leader).await.unwrap();
            let vote = group.raft.with_raft_state(|state| *state.vote_ref());
            assert_eq!(vote.await.unwrap(), expected);
        }
        group.stop().await;
    });
}

#[test]
fn a_restarted_leader_votes_at_once_unless_it_has_followed_another() {
    let dir = TempDir::new().unwrap();
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let restart = || start_with_timeout(dir.path(), "one", &[], log_options(), LONG_TIMEOUT);
    runtime().block_on(async {
        let (group, _) = start_follower(dir.path(), &silent).await;
        let mut storage = LogStorage::new(group.log.clone());
        storage.save_vote(&Vote::new_committed(2, 1)).await.unwrap();
        group.stop().await;
    });

    runtime().block_on(async {
        let group = restart().await;
        assert!(group.gate.remaining().is_zero());
        group.raft.append(heartbeat(3)).await.unwrap();
        group.stop().await;
    });

    runtime().block_on(async {
        let group = restart().await;
        assert!(!group.gate.remaining().is_zero());
        group.stop().await;
    });
}

#[test]
fn no_promise_is_made_during_an_early_vote() {
    let dir = TempDir::new().unwrap();
    runtime().block_on(async {
        let (group, disk) = start_empty(dir.path()).await;
        group.raft.append(heartbeat(1)).await.unwrap();
        let lease = expired_promise();
        assert!(lease.promise.record_lost(heartbeat(1).vote).await);

        disk.stall(true);
        let request = VoteRequest::new(Vote::new(2, CANDIDATE), None);
        let mut vote = Box::pin(lease.promise.vote(&group.raft, request));
        assert!((&mut vote).now_or_never().is_none());
        let extended = lease.promise.extend(1, Message::Append).now_or_never();
        assert!(disk.delays(vote).await.unwrap().vote_granted);
        assert!(extended.is_none());

        let reply = group.raft.append(heartbeat(1)).await.unwrap();
        assert!(matches!(reply, AppendReply::HigherVote(_)));
        group.stop().await;
    });
}

#[test]
fn a_heartbeat_from_the_same_leader_is_no_change_of_role() {
    let dir = TempDir::new().unwrap();
    runtime().block_on(async {
        let (group, _) = start_empty(dir.path()).await;
        let mut metrics = group.role_metrics();
        let send = async {
            for _ in 0..100 {
                group.raft.append(heartbeat(1)).await.unwrap();
            }
            group.raft.append(heartbeat(2)).await.unwrap();
        };
        let count = async {
            let mut changes = 0;
            while metrics.borrow_watched().vote != heartbeat(2).vote {
                metrics.changed().await.unwrap();
                changes += 1;
            }
            changes
        };

        let ((), changes) = tokio::join!(send, count);
        assert!(changes < 10, "{changes}");
        group.stop().await;
    });
}

#[test]
fn a_heartbeat_waits_for_the_disk_only_to_store_a_new_leader() {
    let dir = TempDir::new().unwrap();
    runtime().block_on(async {
        let (group, disk) = start_empty(dir.path()).await;
        disk.stall(true);
        disk.delays(group.raft.append(heartbeat(1))).await.unwrap();

        disk.stall(true);
        let entry = Entry {
            log_id: LogId::new_term_index(1, 0),
            payload: EntryPayload::Blank,
        };
        let request = AppendEntriesRequest {
            entries: vec![entry],
            ..heartbeat(1)
        };
        let raft = group.raft.clone();
        let appending = tokio::spawn(async move { raft.append(request).await });
        wait_until("the entry", || group.log.last().is_some()).await;

        group.raft.append(heartbeat(1)).await.unwrap();
        disk.delays(appending).await.unwrap().unwrap();
        group.stop().await;
    });
}
