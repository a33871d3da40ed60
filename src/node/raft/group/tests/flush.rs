//! Tests that a bootstrap and a snapshot installation are acknowledged only once the log is on
//! disk.

use std::fs::File;
use std::io;

use parking_lot::{Condvar, Mutex};

use pontoon_wal::disk::{Disk, Os};

use super::*;

/// A disk whose syncs can be stalled.
#[derive(Default)]
pub(super) struct StallingDisk {
    stalled: Mutex<bool>,
    resumed: Condvar,
}

impl StallingDisk {
    pub(super) fn stall(&self, stalled: bool) {
        *self.stalled.lock() = stalled;
        self.resumed.notify_all();
    }

    /// Checks that `reply` is pending while the disk is stalled, and completes once it is not.
    pub(super) async fn delays<T>(&self, reply: impl Future<Output = T>) -> T {
        tokio::pin!(reply);
        let early = tokio::time::timeout(ELECTION_TIMEOUT_MAX, &mut reply).await;
        self.stall(false);
        assert!(early.is_err(), "the reply came before the flush");
        reply.await
    }
}

impl Disk for StallingDisk {
    fn write_at(&self, file: &File, path: &Path, bytes: &[u8], offset: u64) -> io::Result<()> {
        Os.write_at(file, path, bytes, offset)
    }

    fn sync(&self, file: &File, path: &Path) -> io::Result<()> {
        let mut stalled = self.stalled.lock();
        // The wait has a timeout, so that a failed test can still close its log.
        self.resumed
            .wait_while_for(&mut stalled, |stalled| *stalled, Duration::from_secs(30));
        drop(stalled);
        Os.sync(file, path)
    }

    fn allocate(&self, file: &File, path: &Path, len: u64) -> io::Result<()> {
        Os.allocate(file, path, len)
    }

    fn free(&self, dir: &Path) -> io::Result<u64> {
        Os.free(dir)
    }
}

pub(super) async fn start_empty(dir: &Path) -> (Arc<Group>, Arc<StallingDisk>) {
    let disk = Arc::new(StallingDisk::default());
    let options = wal::Options {
        disk: disk.clone(),
        ..log_options()
    };
    (start_with(dir, "one", &[], options).await, disk)
}

#[test]
fn a_new_cluster_is_reported_once_its_first_entry_is_on_disk() {
    let dir = TempDir::new().unwrap();
    runtime().block_on(async {
        let (group, disk) = start_empty(dir.path()).await;
        disk.stall(true);
        let entered = group.join(BTreeMap::from([(1, member(1))]), true, true);
        disk.delays(entered).await.unwrap();
        group.stop().await;
    });
}

#[test]
fn a_snapshot_of_committed_entries_is_acknowledged_once_they_are_on_disk() {
    let dir = TempDir::new().unwrap();
    runtime().block_on(async {
        let (group, disk) = start_empty(dir.path()).await;
        let leader = Vote::new_committed(1, 2);
        let members = BTreeMap::from([1, 2, 3].map(|id| (id, member(id))));
        let membership = Membership::new(vec![BTreeSet::from([1, 2, 3])], members).unwrap();
        let [first, second] = [0, 1].map(|index| LogId::new_term_index(1, index));
        let append = |prev_log_id, log_id, payload| AppendEntriesRequest {
            vote: leader,
            prev_log_id,
            entries: vec![Entry { log_id, payload }],
            leader_commit: Some(log_id),
        };
        let request = append(None, first, EntryPayload::Membership(membership.clone()));
        group.raft.append(request).await.unwrap();

        // The other two nodes have the second entry, so it is committed before it reaches this
        // node's disk.
        disk.stall(true);
        let raft = group.raft.clone();
        let request = append(Some(first), second, EntryPayload::Blank);
        tokio::spawn(async move { raft.append(request).await });
        let committed = || group.log.committed().is_some_and(|id| id.index == 1);
        wait_until("the commit", committed).await;

        let snapshot = Snapshot {
            meta: SnapshotMeta {
                last_log_id: Some(second),
                last_membership: StoredMembership::new(Some(first), membership),
            },
            snapshot: SnapshotDir::at(dir.path().join("not-read")),
        };
        let reply = disk.delays(group.raft.install(leader, snapshot)).await;
        assert_eq!(reply.unwrap().vote, leader);
        group.stop().await;
    });
}
