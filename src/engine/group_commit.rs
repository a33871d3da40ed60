//! Group commit: decides whether to propose the next batch now or wait for more writes.
//!
//! Clients that wait for each reply tend to split into two alternating groups. One group's batch is
//! being committed while the other's is forming, and each costs a log entry. So after a commit, the
//! pending batch waits until it has about as many changes as both groups together. This applies
//! only to replicated services: on a single node, a sync is faster than most clients' round trip.
//!
//! Invariants: the wait lasts no longer than that many requests take to arrive, and at most
//! [`HOLD_MAX`]. After a wait that gained nothing, or took far longer than the previous commit,
//! waits become rare.

use std::time::Duration;

/// The longest that a turn waits for more, while others are not known to come.
const HOLD_MAX: Duration = Duration::from_millis(3);
/// The longest that one waits for few, and what is added for each change that it wants: what a request and its answer cost
/// the processors, the client's part included.
const HOLD_FEW: Duration = Duration::from_millis(1);
const HOLD_EACH: Duration = Duration::from_micros(75);
/// Commits after which no turn waits, when one did in vain: at first, and at most.
const AFTER_MISS: u32 = 16;
const AFTER_MISSES: u32 = 4096;
/// A wait that lasted so many times as long as the batch before it was in vain. More than one: what it saves is not its own time but
/// every node's work for an entry.
const WORTH: u64 = 4;
/// An empty batch waits too if the commit replied to this many clients. Otherwise the first of them
/// to return would get an entry of its own, and the rest would wait for that commit.
const RETURNING_CLIENTS_MIN: usize = 8;
/// That applies after a batch of up to this many changes; 0 disables it. With more, it is better to
/// overlap their execution with a commit.
const RETURNING_CHANGES_MAX: u64 = 128;
/// With that many clients, misses suspend waiting for at most this many commits.
const RETURNING_SKIP_MAX: u32 = 256;

/// What a turn waits for.
#[derive(Debug, Default)]
pub struct GroupCommit {
    /// Entries go to other nodes.
    on: bool,
    hold: Option<Hold>,
    /// Commits that are let pass before the next wait, and how many that were after the last miss.
    skip: u32,
    penalty: u32,
}

#[derive(Debug)]
struct Hold {
    /// Changes.
    wanted: u64,
    /// When it began, and how long it may have lasted to have been worth it, microseconds.
    since_us: u64,
    worth_us: u64,
}

impl GroupCommit {
    /// Whether turns may wait at all: where entries go to other nodes.
    pub fn allow(&mut self, on: bool) {
        self.on = on;
    }

    /// A new era: nothing is waited for.
    pub fn end(&mut self) {
        self.hold = None;
    }

    /// Records that `batch` changes, for which `clients` waited, committed after `took_us`. Returns
    /// whether the pending batch, which has `turn` changes, waits for more.
    pub fn committed(
        &mut self,
        now_us: u64,
        took_us: u64,
        batch: u64,
        clients: usize,
        turn: u64,
    ) -> bool {
        self.hold = None;
        let expects_clients =
            clients >= RETURNING_CLIENTS_MIN && (1..=RETURNING_CHANGES_MAX).contains(&batch);
        if !self.on || turn == 0 && !expects_clients {
            return false;
        }

        if expects_clients {
            self.skip = self.skip.min(RETURNING_SKIP_MAX);
        }
        if self.skip > 0 {
            self.skip -= 1;
            return false;
        }
        // Not all of them: some clients write less often than others.
        let wanted = (batch + turn) * 7 / 8;
        if wanted <= turn {
            return false;
        }
        self.hold = Some(Hold {
            wanted,
            since_us: now_us,
            worth_us: took_us * WORTH,
        });
        true
    }

    /// How long a turn with so many changes may still wait; none: it may go.
    pub fn wait(&self, turn: u64) -> Option<Duration> {
        let hold = self.hold.as_ref().filter(|hold| turn < hold.wanted)?;
        let wanted = hold.wanted.min(1000) as u32;
        Some((HOLD_EACH * wanted).clamp(HOLD_FEW, HOLD_MAX))
    }

    /// Whether a turn with so many changes may go.
    pub fn is_over(&self, turn: u64) -> bool {
        self.wait(turn).is_none()
    }

    /// The turn went, or is let go with what it has.
    pub fn taken(&mut self, now_us: u64, turn: u64) {
        let Some(hold) = self.hold.take() else {
            return;
        };
        if turn >= hold.wanted && now_us.saturating_sub(hold.since_us) <= hold.worth_us {
            self.penalty /= 2;
        } else {
            self.penalty = (self.penalty * 2).clamp(AFTER_MISS, AFTER_MISSES);
            self.skip = self.penalty;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_halves_go_together() {
        let mut gather = GroupCommit {
            on: true,
            ..GroupCommit::default()
        };
        assert!(gather.committed(1000, 500, 25, 25, 25));
        assert!(!gather.is_over(42));
        assert!(gather.is_over(43));
        assert_eq!(gather.wait(42), Some(HOLD_MAX));
        gather.taken(1400, 43);
        assert!(gather.is_over(1), "the wait is over");
        assert!(gather.committed(2000, 500, 50, 50, 1));
        gather.taken(2100, 50);
        assert!(gather.committed(3000, 500, 4, 4, 4));
        assert_eq!(gather.wait(4), Some(HOLD_FEW), "few come soon");
    }

    #[test]
    fn an_empty_batch_waits_only_for_many_clients() {
        let mut gather = GroupCommit::default();
        gather.allow(true);
        assert!(!gather.committed(0, 500, 48, 1, 0), "one pipeline");
        assert!(!gather.committed(0, 500, 800, 50, 0), "many pipelines");

        assert!(gather.committed(0, 500, 48, 48, 0));
        assert!(!gather.is_over(1));
        assert!(gather.is_over(42));

        gather.skip = AFTER_MISSES;
        let skipped = (0..).position(|_| gather.committed(0, 500, 48, 48, 0));
        assert_eq!(skipped, Some(RETURNING_SKIP_MAX as usize));
    }

    #[test]
    fn who_is_alone_never_waits() {
        let mut gather = GroupCommit {
            on: true,
            ..GroupCommit::default()
        };
        assert!(!gather.committed(0, 500, 1, 1, 0));
        assert!(
            !GroupCommit::default().committed(0, 500, 25, 25, 25),
            "one node"
        );
        assert!(
            !gather.committed(0, 500, 1, 1, 1),
            "one more than it has is not waited for"
        );
        assert!(gather.is_over(1));
    }

    #[test]
    fn waits_in_vain_become_rare() {
        let mut gather = GroupCommit {
            on: true,
            ..GroupCommit::default()
        };
        let mut waits = 0;
        for commit in 0..20_000u64 {
            if gather.committed(commit * 10_000, 500, 10, 2, 10) {
                waits += 1;
                // Enough came, and too late.
                gather.taken(commit * 10_000 + 2001, 20);
            }
        }
        assert!((9..=14).contains(&waits), "{waits} waits");
    }
}
