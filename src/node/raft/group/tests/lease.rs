//! Tests of the follower's behavior on which the leader's lease rests; see the rules in `lease.rs`.

use super::flush::start_empty;
use super::*;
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
