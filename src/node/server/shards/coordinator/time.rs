//! Gives all parts of a transaction one time, although it locks its keys at different times.
//!
//! The transaction takes the time of its first command, or of its last lock if it locks first. A
//! key that is locked later may have expired since then. That is harmless as long as no key that
//! the transaction has seen alive has expired too. Otherwise the attempt is *stale*, and the next
//! one locks all known keys before it takes its time.

use crate::shards::participant::wire::{Clock, Reading};

/// How far a transaction's time may fall behind while it waits for the keys that it has declared.
const LAG_MS_MAX: u64 = 1000;

pub(super) struct Time {
    /// 0 until a command has needed it.
    time_ms: u64,
    last_lock_ms: u64,
    valid_until_ms: u64,
    /// False in the last attempt of a script that finds further keys each time.
    can_be_stale: bool,
}

impl Time {
    pub(super) fn new(can_be_stale: bool) -> Time {
        Time {
            time_ms: 0,
            last_lock_ms: 0,
            valid_until_ms: u64::MAX,
            can_be_stale,
        }
    }

    /// Takes the time, now that all declared keys are locked.
    pub(super) fn fix(&mut self) {
        if self.time_ms == 0 {
            self.time_ms = self.last_lock_ms;
        }
    }

    /// Takes the time early, because a command runs before all declared keys are locked.
    pub(super) fn fix_early(&mut self) {
        if self.time_ms == 0 && self.last_lock_ms != 0 {
            self.fix();
            self.valid_until_ms = self.valid_until_ms.min(self.time_ms + LAG_MS_MAX);
        }
    }

    /// Makes any lock after the transaction's time stale. A script that reads the time could
    /// otherwise find a later one in a key.
    pub(super) fn forbid_later_locks(&mut self) {
        self.valid_until_ms = self.valid_until_ms.min(self.time_ms);
    }

    pub(super) fn clock(&self) -> Clock {
        let is_limited = self.can_be_stale && self.time_ms != 0;
        Clock {
            time_ms: self.time_ms,
            valid_until_ms: if is_limited {
                self.valid_until_ms
            } else {
                u64::MAX
            },
        }
    }

    pub(super) fn note(&mut self, reading: Reading) {
        self.last_lock_ms = self.last_lock_ms.max(reading.locked_ms);
        self.valid_until_ms = self.valid_until_ms.min(reading.next_expiry_ms);
    }

    /// Each shard checks its own step. This also covers steps that have run at the same time.
    pub(super) fn is_stale(&self) -> bool {
        self.last_lock_ms > self.time_ms && self.last_lock_ms >= self.clock().valid_until_ms
    }
}
