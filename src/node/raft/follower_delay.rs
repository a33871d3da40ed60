//! Under load, sends entries to the faster of two followers at once, and delays those for the
//! slower follower so that they are sent in larger groups.
//!
//! A commit needs only the leader and one follower, so the other can save most of its messages and
//! syncs. A "race" over a few entries measures which follower acknowledges first. Appends to the
//! slower one are then delayed until the next race, and so are those to learners.
//!
//! Invariants: the delay changes only when entries are sent, never what counts as committed. No
//! entry is held back for longer than [`DELAY`], and delaying stops as soon as a commit takes
//! unusually long.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};

use super::group::Group;
use super::types::{Membership, NodeId};

/// The time between two appends to the delayed follower. Zero disables the delay.
const DELAY: Duration = Duration::from_millis(15);
/// The maximum average interval between batches at which a follower is delayed. With rarer batches,
/// the delay would save nothing.
const BATCH_INTERVAL_MAX: Duration = Duration::from_millis(10);
/// The minimum average number of changes per batch at which a follower is delayed. Smaller batches
/// mean few clients, which gain more if either follower can complete each commit.
const BATCH_CHANGES_MIN: u64 = 4;
/// The number of acknowledgements over which the two followers are compared to find the slower one.
const RACE_LEN: u32 = 16;
const RACE_INTERVAL: Duration = Duration::from_secs(2);
/// A commit counts as late, which stops the delaying of a follower, when it takes 1.5 times the
/// usual commit time plus this margin.
const LATE_MARGIN: Duration = Duration::from_millis(2);
/// How long no follower is delayed after an attempt in which the very first commit was late. That
/// happens, for example, when the leader has the slowest disk.
const FAILURE_SUSPENSION: Duration = Duration::from_millis(200);
/// How long delaying is suspended after a follower requests a read index. It is short, because
/// readiness checks request one too.
pub(crate) const READ_SUSPENSION: Duration = Duration::from_millis(50);
/// How long delaying is suspended after a WAIT command or for a switchover.
const WAIT_SUSPENSION: Duration = Duration::from_secs(10);

/// Returns the two followers, ordered by id, of which one may be delayed. Returns `None` unless the
/// voters are exactly three data nodes and are not being changed.
pub(crate) fn candidates(membership: &Membership, leader: NodeId) -> Option<[NodeId; 2]> {
    let [voters] = membership.get_joint_config().as_slice() else {
        return None;
    };
    let has_data = |id| membership.get_node(id).is_some_and(|node| node.data);
    if voters.len() != 3 || !voters.iter().all(has_data) {
        return None;
    }

    let followers: Vec<NodeId> = voters.iter().copied().filter(|id| *id != leader).collect();
    followers.try_into().ok()
}

#[derive(Default)]
pub(crate) struct FollowerDelay {
    state: Mutex<State>,
    ended: Notify,
}

#[derive(Default)]
struct State {
    /// The two followers, in the order of their ids. `None` while the membership or the load does
    /// not allow delaying either.
    followers: Option<[NodeId; 2]>,
    /// The number of times that each follower was the first to acknowledge an entry, since the
    /// comparison of the two last restarted.
    wins: [u32; 2],
    acknowledged_index: u64,
    delayed: Option<Delayed>,
    suspended_until: Option<Instant>,
    /// When each uncommitted entry was proposed. The engine limits their number.
    in_flight: VecDeque<Instant>,
    /// The moving average of the commit time while no follower is delayed.
    usual_commit: Duration,
    /// The numbers of batches and of changes since the last call of [`FollowerDelay::review`].
    batches: u32,
    changes: u64,
}

struct Delayed {
    follower: NodeId,
    since: Instant,
    /// Whether an entry that was proposed during this delay has committed.
    has_committed: bool,
}

impl FollowerDelay {
    /// Decides from the load of the last `interval` whether one of `followers` may be delayed.
    pub(crate) fn review(&self, followers: Option<[NodeId; 2]>, interval: Duration) {
        let mut state = self.state.lock();
        let batches = std::mem::take(&mut state.batches);
        let changes = std::mem::take(&mut state.changes);
        let is_busy = BATCH_INTERVAL_MAX * batches >= interval
            && changes >= BATCH_CHANGES_MIN * u64::from(batches);
        let followers = followers.filter(|_| is_busy && !DELAY.is_zero());

        let is_old = |delayed: &Delayed| delayed.since.elapsed() >= RACE_INTERVAL;
        if state.followers != followers || state.delayed.as_ref().is_some_and(is_old) {
            state.followers = followers;
            state.restart_race(Instant::now());
            self.ended.notify_waiters();
        }
    }

    pub(crate) fn suspend(&self, duration: Duration) {
        self.state.lock().restart_race(Instant::now() + duration);
        self.ended.notify_waiters();
    }

    /// Whether followers must be kept current, for example because a reader waits for one.
    pub(crate) fn is_suspended(&self) -> bool {
        self.state.lock().suspended_until > Some(Instant::now())
    }

    pub(crate) fn count_batch(&self, changes: u64) {
        let mut state = self.state.lock();
        state.batches += 1;
        state.changes += changes;
    }

    /// Records that an entry was proposed. Each call must be matched by a later call of
    /// [`FollowerDelay::entry_finished`].
    pub(crate) fn entry_proposed(&self) {
        self.state.lock().in_flight.push_back(Instant::now());
    }

    /// Records that the oldest entry in flight was committed or rejected.
    pub(crate) fn entry_finished(&self) {
        let state = &mut *self.state.lock();
        let Some(proposed) = state.in_flight.pop_front() else {
            return;
        };

        match &mut state.delayed {
            Some(delayed) => delayed.has_committed |= proposed >= delayed.since,
            None => {
                // Cap the sample, so that one stall does not raise the average enough to hide the
                // next.
                let took = proposed.elapsed().min(state.late_after());
                state.usual_commit = (state.usual_commit * 3 + took) / 4;
            }
        }
    }

    /// Records that a follower has synced the log up to `index`.
    pub(crate) fn acknowledged(&self, follower: NodeId, index: u64) {
        let mut state = self.state.lock();
        let Some([lower, higher]) = state.followers else {
            // Reset the index, because a later term may reuse the same log indexes.
            state.acknowledged_index = 0;
            return;
        };
        if index <= state.acknowledged_index || state.is_learner(follower) {
            return;
        }
        state.acknowledged_index = index;

        let now = Instant::now();
        if state.delayed.is_some() || state.suspended_until > Some(now) {
            return;
        }
        state.wins[usize::from(follower == higher)] += 1;

        let [lower_wins, higher_wins] = state.wins;
        if lower_wins + higher_wins >= RACE_LEN {
            // Prefer to delay the follower with the higher id. The one with the lower id campaigns
            // first in a failover, and needs the whole log to win.
            let lower_is_slow = lower_wins < RACE_LEN / 4;
            state.delayed = Some(Delayed {
                follower: if lower_is_slow { lower } else { higher },
                since: now,
                has_committed: false,
            });
        }
    }

    /// If `follower` is being delayed, waits until its next append may be sent. Called once the
    /// follower has been sent all entries of the log.
    pub(crate) async fn hold(&self, follower: NodeId) {
        let deadline = Instant::now() + DELAY;
        loop {
            let ended = self.ended.notified();
            let now = Instant::now();
            let next_check = self.state.lock().check(follower, now);

            let Some(next_check) = next_check.filter(|_| now < deadline) else {
                return;
            };
            let _ = timeout_at(next_check.min(deadline), ended).await;
        }
    }
}

impl State {
    fn late_after(&self) -> Duration {
        self.usual_commit * 3 / 2 + LATE_MARGIN
    }

    fn is_learner(&self, follower: NodeId) -> bool {
        self.followers.is_some_and(|ids| !ids.contains(&follower))
    }

    fn restart_race(&mut self, not_before: Instant) {
        self.delayed = None;
        self.wins = [0; 2];
        self.suspended_until = self.suspended_until.max(Some(not_before));
    }

    /// Ends the delay if a commit is late. If `follower` stays delayed, returns when to check
    /// again.
    fn check(&mut self, follower: NodeId, now: Instant) -> Option<Instant> {
        let applies =
            |delayed: &&Delayed| delayed.follower == follower || self.is_learner(follower);
        let delayed = self.delayed.as_ref().filter(applies)?;
        let late_at = *self.in_flight.front().unwrap_or(&now) + self.late_after();
        if now < late_at {
            return Some(late_at);
        }

        if delayed.has_committed {
            self.restart_race(now);
        } else {
            self.restart_race(now + FAILURE_SUSPENSION);
        }
        None
    }
}

impl Group {
    /// Stops delaying appends to the slower follower for ten seconds, because the caller is about
    /// to wait for the followers' acknowledgements.
    pub fn suspend_follower_delay(&self) {
        self.factory.follower_delay().suspend(WAIT_SUSPENSION);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use futures_util::FutureExt;

    use super::*;
    use crate::types::Member;

    const INTERVAL: Duration = Duration::from_millis(100);
    const HOUR: Duration = Duration::from_secs(3600);

    fn under_load(batches: u32, changes: u64) -> FollowerDelay {
        let delay = FollowerDelay::default();
        (0..batches).for_each(|_| delay.count_batch(changes));
        delay.review(Some([2, 3]), INTERVAL);
        delay
    }

    /// Simulates `RACE_LEN` entries, which the followers in `winners` take turns to acknowledge
    /// first. Returns the follower that is delayed as a result.
    fn race(delay: &FollowerDelay, winners: &[NodeId]) -> Option<NodeId> {
        for &winner in winners.iter().cycle().take(RACE_LEN as usize) {
            let index = delay.state.lock().acknowledged_index + 1;
            for follower in [winner, 2, 3] {
                delay.acknowledged(follower, index);
            }
        }
        delay.state.lock().delayed.as_ref().map(|d| d.follower)
    }

    #[test]
    fn the_slower_follower_is_delayed_and_only_under_load() {
        assert_eq!(race(&under_load(50, 20), &[2]), Some(3));
        assert_eq!(race(&under_load(50, 20), &[3]), Some(2));
        assert_eq!(race(&under_load(50, 20), &[3, 2]), Some(3));
        assert_eq!(race(&under_load(5, 1000), &[2]), None, "rare batches");
        assert_eq!(race(&under_load(500, 1), &[2]), None, "a lone client");
    }

    #[test]
    fn a_learner_wins_no_race_and_is_delayed_with_the_slower_follower() {
        let delay = under_load(50, 20);
        let is_delayed = |id| delay.state.lock().check(id, Instant::now()).is_some();
        assert!(!is_delayed(4));

        for index in 1..=RACE_LEN.into() {
            for follower in [4, 3, 2] {
                delay.acknowledged(follower, index);
            }
        }
        assert_eq!([2, 3, 4].map(is_delayed), [true, false, true]);
    }

    #[test]
    fn a_stalled_follower_delays_one_commit() {
        let delay = under_load(50, 20);
        race(&delay, &[2]);
        delay.entry_proposed();
        delay.entry_finished();

        let start = Instant::now() - LATE_MARGIN;
        let late = start + LATE_MARGIN;
        delay.state.lock().in_flight.push_back(start);
        assert_eq!(delay.state.lock().check(3, start), Some(late));
        assert_eq!(delay.state.lock().check(3, late), None);
        assert_eq!(race(&delay, &[3]), Some(2));
    }

    #[tokio::test]
    async fn a_hold_ends_after_the_delay_or_at_a_suspension() {
        let delay = under_load(50, 20);
        race(&delay, &[2]);
        assert!(delay.hold(2).now_or_never().is_some());

        let start = Instant::now();
        delay.hold(3).await;
        assert!(start.elapsed() >= DELAY);

        let mut hold = std::pin::pin!(delay.hold(3));
        let has_ended = hold.as_mut().now_or_never().is_some();
        delay.suspend(HOUR);
        assert!(has_ended || hold.now_or_never().is_some());
        assert_eq!(race(&delay, &[2]), None);
    }

    #[test]
    fn nobody_is_delayed_beside_a_witness_or_while_the_voters_change() {
        let followers = |configs: &[&[NodeId]], members: NodeId, witness: NodeId| {
            let member = |id| Member {
                data: id != witness,
                ..Member::default()
            };
            let nodes: BTreeMap<_, _> = (1..=members).map(|id| (id, member(id))).collect();
            let configs = configs.iter().map(|ids| ids.iter().copied().collect());
            candidates(&Membership::new(configs.collect(), nodes).unwrap(), 2)
        };

        assert_eq!(followers(&[&[1, 2, 3]], 3, 0), Some([1, 3]));
        assert_eq!(followers(&[&[1, 2, 3]], 3, 3), None);
        assert_eq!(followers(&[&[1, 2, 3]], 4, 0), Some([1, 3]));
        assert_eq!(followers(&[&[1, 2]], 3, 0), None);
        assert_eq!(followers(&[&[1, 2, 3], &[1, 2]], 3, 0), None);
    }
}
