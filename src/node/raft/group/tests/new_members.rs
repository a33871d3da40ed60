//! Tests which snapshot the leader has ready for a new member.

use openraft::rt::WatchReceiver;
use tokio::net::TcpSocket;

use pontoon_proto::AddRequest;
use pontoon_proto::admin_server::Admin;

use super::{Arc, Group, Outcome, Request, TempDir, admin, runtime, set, start, wait_until};

const VALUE_LEN: u64 = 128 << 10;

async fn write_values(group: &Group, count: u64) {
    let value = "v".repeat(VALUE_LEN as usize);
    for number in 0..count {
        let (era, batch) = set(group, &format!("{number} of {count}"), &value);
        let is_committed = || group.engine.outcome(era, batch) == Outcome::Committed;
        wait_until("the commit", is_committed).await;
    }
}

async fn add_learner(group: &Arc<Group>, id: u64, socket: &TcpSocket) {
    let request = AddRequest {
        id,
        peer_addr: socket.local_addr().unwrap().to_string(),
        ..AddRequest::default()
    };
    let admin = admin::Service(group.clone());
    admin.add_learner(Request::new(request)).await.unwrap();
}

fn snapshot_index(group: &Group) -> Option<u64> {
    let snapshot = group.raft.metrics().borrow_watched().snapshot;
    snapshot.map(|id| id.index)
}

#[test]
fn a_new_member_causes_a_snapshot_only_if_a_long_log_follows_the_last() {
    let dir = TempDir::new().unwrap();
    runtime().block_on(async {
        // The learners' address refuses connections.
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();

        let group = start(dir.path(), "one").await;
        write_values(&group, 1).await;
        group.raft.trigger().snapshot().await.unwrap();
        wait_until("a snapshot", || snapshot_index(&group).is_some()).await;
        let old = snapshot_index(&group);

        write_values(&group, 2).await;
        add_learner(&group, 2, &socket).await;
        write_values(&group, admin::REPLAY_LEN_MAX / VALUE_LEN).await;
        assert_eq!(snapshot_index(&group), old);

        // On a slow disk, the request does not wait until the snapshot is complete.
        let applied = group.engine.lock().applied.0;
        add_learner(&group, 3, &socket).await;
        wait_until("a newer snapshot", || snapshot_index(&group) > old).await;
        assert!(snapshot_index(&group) >= Some(applied));
        group.stop().await;
    });
}
