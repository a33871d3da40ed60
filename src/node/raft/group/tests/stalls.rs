//! Tests of a leader whose lease expires. Its only follower is a mock, which never campaigns.

use super::*;
use crate::peer_service::tests::Fixture;

/// Long enough for a heartbeat on a busy machine.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(2);

async fn start_leader_of(follower: &Fixture, dir: &Path) -> Arc<Group> {
    std::os::unix::fs::symlink(follower.dir.path(), dir.join("ca-c")).unwrap();
    let group = start_with_timeout(dir, "c", &[1], log_options(), ELECTION_TIMEOUT).await;
    wait_until("a leader", || group.engine.leading()).await;

    let raft = &group.raft;
    raft.add_learner(2, follower.member(), true).await.unwrap();
    let voters = ChangeMembers::AddVoterIds(BTreeSet::from([2]));
    raft.change_membership(voters, true).await.unwrap();
    group
}

/// Writes a key while the lease is valid, and stalls Raft so that it receives the entry only after
/// the lease has expired.
async fn write_during_a_stall(group: &Group) -> Outcome {
    let stall = |_: &_| background::in_place(|| std::thread::sleep(ELECTION_TIMEOUT));
    group.raft.external_request(stall).await.unwrap();

    let (era, batch) = set(group, "key", "value");
    let outcome = || group.engine.outcome(era, batch);
    wait_until("the outcome", || outcome() != Outcome::Pending).await;
    outcome()
}

#[test]
fn an_entry_that_outlasts_the_lease_is_committed_after_its_renewal() {
    let dir = TempDir::new().unwrap();
    runtime().block_on(async {
        let follower = Fixture::start().await;
        let group = start_leader_of(&follower, dir.path()).await;

        assert_eq!(write_during_a_stall(&group).await, Outcome::Committed);
        assert_eq!(get(&group, "key").as_deref(), Some("value"));
        group.stop().await;
    });
}

#[test]
fn an_entry_that_outlasts_the_lease_is_undone_without_a_renewal() {
    let dir = TempDir::new().unwrap();
    runtime().block_on(async {
        let follower_runtime = runtime();
        let follower = follower_runtime.spawn(Fixture::start()).await.unwrap();
        let group = start_leader_of(&follower, dir.path()).await;

        // Another entry in flight would hold this one back, so stop all replies after a commit.
        let (era, batch) = set(&group, "other", "value");
        let is_committed = || group.engine.outcome(era, batch) == Outcome::Committed;
        wait_until("a commit", is_committed).await;
        follower_runtime.shutdown_background();

        assert_eq!(write_during_a_stall(&group).await, Outcome::Unknown);
        assert_eq!(get(&group, "key"), None);
        group.stop().await;
    });
}
