//! Tests of a single node that commits its batches directly.

use pontoon_proto::NodeRequest;

use super::*;
use crate::direct::ClientThread;

/// Counts direct commits, and writes every second one on the calling thread.
struct CountingThread(Arc<AtomicU64>);

impl ClientThread for CountingThread {
    fn try_block(&self, _: bool, write: &mut dyn FnMut()) {
        if self.0.fetch_add(1, Ordering::SeqCst).is_multiple_of(2) {
            write();
        }
    }
}

async fn write(group: &Group, key: &str) {
    let (era, batch) = set(group, key, "value");
    let is_committed = || group.engine.outcome(era, batch) == Outcome::Committed;
    wait_until("the commit", is_committed).await;
}

/// Writes `key` until the node has made a few direct commits.
async fn write_directly(group: &Group, commits: &AtomicU64, key: &str) {
    let wanted = commits.load(Ordering::SeqCst) + 3;
    let deadline = Instant::now() + Duration::from_secs(60);
    while commits.load(Ordering::SeqCst) < wanted {
        assert!(Instant::now() < deadline, "no direct commits");
        write(group, key).await;
    }
}

#[test]
fn direct_commits_alternate_with_everything_that_needs_raft() {
    let dir = TempDir::new().unwrap();
    runtime().block_on(async {
        let group = start(dir.path(), "one").await;
        let admin = admin::Service(group.clone());
        let commits = Arc::new(AtomicU64::new(0));
        let thread = Box::new(CountingThread(commits.clone()));
        tokio::spawn(group.clone().propose_while_alone(thread));

        write_directly(&group, &commits, "snapshot").await;
        let applied = group.engine.lock().applied.0;
        assert!(group.current_metrics().last_log_index >= Some(applied));
        let snapshot = admin.snapshot(Request::new(Empty {})).await.unwrap();
        let known = group.raft.metrics().borrow_watched().last_log_index;
        assert!(snapshot.get_ref().index >= applied);
        assert!(Some(snapshot.get_ref().index) <= known);

        write_directly(&group, &commits, "reload").await;
        group.start_reload();
        let has_reloaded = || !group.engine.pause.active() && group.engine.leading();
        wait_until("the reload", has_reloaded).await;

        write_directly(&group, &commits, "join").await;
        assert!(!group.factory.vote_filter().admit(u64::MAX));
        let suspension = group.direct.suspend().await;
        assert!(group.factory.vote_filter().admit(0));
        group.raft.add_learner(2, member(2), false).await.unwrap();
        drop(suspension);
        let before = commits.load(Ordering::SeqCst);
        write(&group, "replicated").await;
        assert_eq!(commits.load(Ordering::SeqCst), before);

        wait_until("the new member", || group.members().len() == 2).await;
        admin
            .remove(Request::new(NodeRequest { id: 2 }))
            .await
            .unwrap();
        write_directly(&group, &commits, "stop").await;
        group.stop().await;
        assert_eq!(group.direct.failure.get(), None);
    });

    runtime().block_on(async {
        let group = start(dir.path(), "one").await;
        for key in ["snapshot", "reload", "join", "replicated", "stop"] {
            assert_eq!(get(&group, key).as_deref(), Some("value"), "{key}");
        }
        group.stop().await;
    });
}
