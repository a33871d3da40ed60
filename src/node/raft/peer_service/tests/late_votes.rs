//! Tests of replies that report a higher vote to a node which commits directly.

use super::snapshots::snapshot_of;
use super::*;

/// Returns whether Raft gets the reply to a heartbeat, to a streamed append and to a snapshot.
async fn delivered_replies(client: &mut Client) -> [bool; 3] {
    let heartbeat = client.append_entries(request(1, &[]), option()).await;

    let requests = stream::iter([request(1, &[10])]);
    let mut replies = client.stream_append(requests, option()).await.unwrap();
    let append = replies.next().await.unwrap();
    drop(replies);

    let dir = tempfile::tempdir().unwrap();
    std::fs::write(dir.path().join("META"), b"m").unwrap();
    let vote = Vote::new_committed(2, 1);
    let never = std::future::pending();
    let snapshot = client
        .full_snapshot(vote, snapshot_of(dir.path()), never, option())
        .await;

    [heartbeat.is_ok(), append.is_ok(), snapshot.is_ok()]
}

#[tokio::test]
async fn a_higher_vote_and_direct_commits_exclude_each_other() {
    let fixture = Fixture::start().await;
    fixture.raft.0.lock().higher_vote = Some(Vote::new(3, 2));
    let (mut factory, _) = fixture.factory();
    let mut client = factory.new_client(2, &fixture.member()).await;
    let filter = factory.vote_filter();

    assert!(filter.start_series(2));
    assert_eq!(delivered_replies(&mut client).await, [false; 3]);
    filter.end_series();
    assert!(filter.start_series(2), "a dropped vote ends no term");
    filter.end_series();

    assert_eq!(delivered_replies(&mut client).await, [true; 3]);
    assert!(!filter.start_series(2), "Raft is about to step down");
    assert!(filter.start_series(4));
}
