//! Limits the rate at which an RDB file (the copy) is sent to a replica, so that clients hardly
//! notice a full sync.
//!
//! A low priority is not enough: a thread keeps its core for a whole time slice, and every byte
//! that is sent also costs the threads that serve clients. So the copy works in short turns and
//! sleeps after each.
//!
//! Invariants: while clients are active, a copy takes at most a fifth of a core and sends at most
//! about 30 MiB/s. It completes under any load, and does not sleep on an idle node.

use std::time::{Duration, Instant};

use pontoon_common::background;

/// How long the full-sync thread works without a break (one turn), and how long it then sleeps.
const TURN: Duration = Duration::from_micros(250);
const PAUSE: Duration = Duration::from_millis(1);
/// On a saturated machine, a sleep lasts much longer than `PAUSE`. For each `SLOWEST_PAUSE` that it
/// lasted, the copy skips one later sleep, up to `TURNS_OWED_MAX`. This keeps the copy's rate at
/// about 8 MiB/s.
const SLOWEST_PAUSE: Duration = Duration::from_millis(4);
const TURNS_OWED_MAX: u128 = 32;
/// Minimum number of commands per `ACTIVITY_INTERVAL` at which clients count as active, which
/// throttles the full sync. Monitoring and the replicas' acknowledgements alone stay below this.
const ACTIVE_COMMANDS: u64 = 10;
const ACTIVITY_INTERVAL: Duration = Duration::from_millis(100);

/// The rate limiter of one copy.
pub(super) struct Throttle {
    turn_started: Instant,
    turns_owed: u128,
    clients_active: bool,
    /// When the commands were last counted, and their count.
    counted: (Instant, u64),
}

impl Throttle {
    /// Creates a throttle. In all methods, `commands` is the total number of commands that the node
    /// has run.
    pub(super) fn new(now: Instant, commands: u64) -> Throttle {
        Throttle {
            turn_started: now,
            turns_owed: 0,
            clients_active: true,
            counted: (now, commands),
        }
    }

    pub(super) fn is_turn_over(&self) -> bool {
        self.turn_started.elapsed() >= TURN
    }

    /// Yields the CPU to other threads, and starts the next turn.
    pub(super) fn pause(&mut self, commands: u64) {
        let now = Instant::now();
        if self.turns_owed > 0 {
            self.turns_owed -= 1;
            self.turn_started = now;
            return;
        }

        if self.are_clients_active(now, commands) {
            std::thread::sleep(PAUSE);
        } else {
            background::maybe_yield();
        }

        self.turn_started = Instant::now();
        let paused = self.turn_started.duration_since(now);
        self.turns_owed = (paused.as_micros() / SLOWEST_PAUSE.as_micros()).min(TURNS_OWED_MAX);
    }

    fn are_clients_active(&mut self, now: Instant, commands: u64) -> bool {
        let (then, before) = self.counted;
        // Use the absolute difference, because CONFIG RESETSTAT can lower the command count.
        self.clients_active |= commands.abs_diff(before) >= ACTIVE_COMMANDS;
        if now.duration_since(then) >= ACTIVITY_INTERVAL {
            self.clients_active = commands.abs_diff(before) >= ACTIVE_COMMANDS;
            self.counted = (now, commands);
        }
        self.clients_active
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_slows_down_at_once_and_speeds_up_after_a_quiet_interval() {
        let start = Instant::now();
        let mut throttle = Throttle::new(start, 1000);
        let steps = [
            (50, 1000, true),
            (100, 1002, false),
            (110, 1020, true),
            (200, 1020, true),
            (299, 1020, true),
            (300, 1021, false),
        ];

        for (ms, commands, active) in steps {
            let now = start + Duration::from_millis(ms);
            assert_eq!(
                throttle.are_clients_active(now, commands),
                active,
                "at {ms} ms"
            );
        }
    }
}
