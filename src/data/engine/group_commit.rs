//! Group commit: decides whether to propose the next batch now or wait for more writes.
//!
//! Clients that wait for each reply tend to split into two alternating groups. One group's batch is
//! being committed while the other's is forming, and each batch costs a log entry. So after a
//! commit, the pending batch waits until it has about as many changes as both groups together. This
//! applies only to replicated services: on a single node, an fsync is faster than most clients'
//! round trip.
//!
//! This wait is called a hold. Its timeout is the estimated time for the expected requests to
//! arrive, and at most [`HOLD_MAX`]. A hold fails if too few changes arrive, or if it takes far
//! longer than the previous commit did. After a failure, holds are suspended for an exponentially
//! growing number of commits.
//!
//! Large batches normally alternate, so that one executes while the other commits. While CPU time
//! is short, that overlap gains nothing, so they are held too, for up to [`CPU_BOUND_HOLD_MAX`].

use std::time::Duration;

/// The longest time for which a pending batch is held back for more writes.
const HOLD_MAX: Duration = Duration::from_millis(3);
/// The same for a large batch, while CPU time is short.
const CPU_BOUND_HOLD_MAX: Duration = Duration::from_millis(12);
/// How long such a batch is held back per expected change. Its requests are mostly pipelined.
const CPU_BOUND_HOLD_PER_CHANGE: Duration = Duration::from_micros(20);
/// Minimum timeout when a pending batch is held back for more writes.
const HOLD_MIN: Duration = Duration::from_millis(1);
/// How long a batch is held back per expected change: about the CPU time of one request and its
/// reply, including the client's share.
const HOLD_PER_CHANGE: Duration = Duration::from_micros(75);
/// The minimum and maximum number of commits for which no batch is held back, after a wait for more
/// writes did not pay off.
const BACKOFF_MIN: u32 = 16;
const BACKOFF_MAX: u32 = 4096;
/// Holding a batch back counts as a failure if it takes longer than this multiple of the previous
/// commit's latency. The factor exceeds 1 because merging two batches saves every node the work of
/// one log entry.
const BREAK_EVEN_FACTOR: u64 = 4;
/// Minimum number of clients that must have waited for a commit in order for the next batch to be
/// delayed while it is still empty. These clients will probably write again soon. Without the
/// delay, the first to write would get a log entry of its own, and the rest would wait for its
/// commit.
const RETURNING_CLIENTS_MIN: usize = 8;
/// An empty batch is delayed for more writes only if the previous commit had at most this many
/// changes. Under heavier load, it is better to execute the next requests while a commit is in
/// progress.
const RETURNING_CHANGES_MAX: u64 = 128;
/// A lower cap than `BACKOFF_MAX` on the number of commits for which no batch is delayed. It
/// applies after a commit that meets `RETURNING_CLIENTS_MIN` and `RETURNING_CHANGES_MAX`.
const RETURNING_SKIP_MAX: u32 = 256;

/// Group commit state: the current hold (a delay of the pending batch to collect more writes), and
/// the backoff after holds that did not pay off.
#[derive(Debug, Default)]
pub(crate) struct GroupCommit {
    /// Set when the log is replicated to other nodes.
    enabled: bool,
    is_cpu_bound: bool,
    hold: Option<Hold>,
    /// The number of commits that remain before a batch may be delayed again.
    skip: u32,
    /// The length of the backoff in commits, from which `skip` counts down. It doubles when
    /// delaying a batch did not pay off, and halves when it did.
    backoff: u32,
}

#[derive(Debug)]
struct Hold {
    /// The number of changes that the pending batch must reach to end the delay.
    wanted: u64,
    started_us: u64,
    /// The maximum delay, in microseconds, that still counts as having paid off.
    break_even_us: u64,
}

impl GroupCommit {
    pub(crate) fn set_enabled(&mut self, enabled: bool) {
        self.enabled = enabled;
    }

    pub(crate) fn set_cpu_bound(&mut self, is_cpu_bound: bool) {
        if is_cpu_bound && !self.is_cpu_bound {
            // The failures of shorter holds say nothing about longer ones.
            self.skip = 0;
            self.backoff = 0;
        }
        self.is_cpu_bound = is_cpu_bound;
    }

    /// Stops holding back the pending batch, without updating the backoff. Called when this node's
    /// role changes.
    pub(crate) fn cancel_hold(&mut self) {
        self.hold = None;
    }

    /// Records a commit of `batch` changes, which took `latency_us` and for which `clients` clients
    /// waited. Returns whether the pending batch, which has `pending` changes, is held back for
    /// more.
    pub(crate) fn record_commit(
        &mut self,
        now_us: u64,
        latency_us: u64,
        batch: u64,
        clients: usize,
        pending: u64,
    ) -> bool {
        self.hold = None;
        let expects_clients = clients >= RETURNING_CLIENTS_MIN
            && batch > 0
            && (batch <= RETURNING_CHANGES_MAX || self.is_cpu_bound);
        if !self.enabled || pending == 0 && !expects_clients {
            return false;
        }

        if expects_clients {
            self.skip = self.skip.min(RETURNING_SKIP_MAX);
        }
        if self.skip > 0 {
            self.skip -= 1;
            return false;
        }

        // Wait for slightly fewer changes than both batches have together, because some clients
        // write less often than others.
        let wanted = (batch + pending) * 7 / 8;
        if wanted <= pending {
            return false;
        }

        self.hold = Some(Hold {
            wanted,
            started_us: now_us,
            break_even_us: latency_us * BREAK_EVEN_FACTOR,
        });
        true
    }

    /// Returns the maximum time for which a batch with `pending` changes waits for more writes, or
    /// `None` if it may be proposed now.
    pub(crate) fn hold_time(&self, pending: u64) -> Option<Duration> {
        let hold = self.hold.as_ref().filter(|hold| pending < hold.wanted)?;
        let wanted = hold.wanted.min(1000) as u32;
        let limit = if self.is_cpu_bound {
            (CPU_BOUND_HOLD_PER_CHANGE * wanted).clamp(HOLD_MAX, CPU_BOUND_HOLD_MAX)
        } else {
            HOLD_MAX
        };
        Some((HOLD_PER_CHANGE * wanted).clamp(HOLD_MIN, limit))
    }

    /// Whether a batch of `pending` changes may be proposed.
    pub(crate) fn may_propose(&self, pending: u64) -> bool {
        self.hold_time(pending).is_none()
    }

    /// Stops delaying the pending batch, because it was proposed or the delay timed out. Shortens
    /// the backoff if enough changes arrived in time, and lengthens it otherwise.
    pub(crate) fn finish_hold(&mut self, now_us: u64, pending: u64) {
        let Some(hold) = self.hold.take() else {
            return;
        };
        if pending >= hold.wanted && now_us.saturating_sub(hold.started_us) <= hold.break_even_us {
            self.backoff /= 2;
        } else {
            self.backoff = (self.backoff * 2).clamp(BACKOFF_MIN, BACKOFF_MAX);
            self.skip = self.backoff;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alternating_groups_merge_into_one_batch() {
        let mut group_commit = GroupCommit {
            enabled: true,
            ..GroupCommit::default()
        };
        assert!(group_commit.record_commit(1000, 500, 25, 25, 25));
        assert!(!group_commit.may_propose(42));
        assert!(group_commit.may_propose(43));
        assert_eq!(group_commit.hold_time(42), Some(HOLD_MAX));

        group_commit.finish_hold(1400, 43);
        assert!(group_commit.may_propose(1), "the wait is over");
        assert!(group_commit.record_commit(2000, 500, 50, 50, 1));
        group_commit.finish_hold(2100, 50);

        assert!(group_commit.record_commit(3000, 500, 4, 4, 4));
        assert_eq!(
            group_commit.hold_time(4),
            Some(HOLD_MIN),
            "a small batch has a short limit"
        );
    }

    #[test]
    fn an_empty_batch_waits_only_for_many_clients() {
        let mut group_commit = GroupCommit::default();
        group_commit.set_enabled(true);
        assert!(
            !group_commit.record_commit(0, 500, 48, 1, 0),
            "one pipeline"
        );
        assert!(
            !group_commit.record_commit(0, 500, 800, 50, 0),
            "many pipelines"
        );

        assert!(group_commit.record_commit(0, 500, 48, 48, 0));
        assert!(!group_commit.may_propose(1));
        assert!(group_commit.may_propose(42));

        group_commit.skip = BACKOFF_MAX;
        let skipped = (0..).position(|_| group_commit.record_commit(0, 500, 48, 48, 0));
        assert_eq!(skipped, Some(RETURNING_SKIP_MAX as usize));
    }

    #[test]
    fn many_pipelines_are_gathered_while_cpu_is_short() {
        let mut group_commit = GroupCommit::default();
        group_commit.set_enabled(true);
        group_commit.skip = BACKOFF_MAX;
        group_commit.set_cpu_bound(true);

        assert!(group_commit.record_commit(0, 2000, 800, 50, 0));
        assert_eq!(group_commit.hold_time(699), Some(CPU_BOUND_HOLD_MAX));
        assert!(group_commit.may_propose(700));

        assert!(group_commit.record_commit(0, 2000, 50, 50, 0));
        assert_eq!(group_commit.hold_time(1), Some(HOLD_MAX), "a small batch");
        assert!(
            !group_commit.record_commit(0, 2000, 800, 1, 0),
            "one client"
        );
    }

    #[test]
    fn a_single_client_or_node_never_waits() {
        let mut group_commit = GroupCommit {
            enabled: true,
            ..GroupCommit::default()
        };
        assert!(!group_commit.record_commit(0, 500, 1, 1, 0));
        assert!(
            !GroupCommit::default().record_commit(0, 500, 25, 25, 25),
            "one node"
        );
        assert!(
            !group_commit.record_commit(0, 500, 1, 1, 1),
            "a single missing change is not worth a wait"
        );
        assert!(group_commit.may_propose(1));
    }

    #[test]
    fn failed_holds_back_off() {
        let mut group_commit = GroupCommit {
            enabled: true,
            ..GroupCommit::default()
        };

        let mut waits = 0;
        for commit in 0..20_000u64 {
            if group_commit.record_commit(commit * 10_000, 500, 10, 2, 10) {
                waits += 1;
                // Enough changes arrive, but too late.
                group_commit.finish_hold(commit * 10_000 + 2001, 20);
            }
        }
        assert!((9..=14).contains(&waits), "{waits} waits");
    }
}
