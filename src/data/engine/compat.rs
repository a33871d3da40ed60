//! Items that exist only because a past release exported them.

pub mod blocking;
pub mod command;
pub mod data;
mod ids;
pub mod table;

use pontoon_keyspace::Layout;

use crate::clock::ClockAnchor;
use crate::command::acl::Users;
use crate::state::{self, EngineState};

impl EngineState {
    /// Like [`state::placeholder`], in the classic layout.
    #[doc(hidden)]
    pub fn without_data(users: Users) -> EngineState {
        let mut state = state::placeholder(users);
        state.ks = Layout::Classic.keyspace(state.ks.configured(), state.ks.seed);
        state
    }
}

/// A clock that advances with the boot clock, and slews toward one wall clock.
#[doc(hidden)]
#[derive(Debug, Clone, Copy, Default)]
pub struct ServiceClock(ClockAnchor);

impl ServiceClock {
    /// Starts the clock at `time_ms`, in Unix milliseconds.
    pub fn start(time_ms: u64, boot_us: u64) -> Self {
        ServiceClock(ClockAnchor::told(time_ms, boot_us))
    }

    /// Advances the clock and returns its time in Unix milliseconds.
    pub fn now_ms(&mut self, wall_us: u64, boot_us: u64) -> u64 {
        let time_us = self.0.time_at(boot_us);
        let behind_us = wall_us.wrapping_sub(time_us).cast_signed();
        self.0.steer(behind_us, boot_us);
        time_us / 1000
    }
}

impl ClockAnchor {
    /// Records that the time is at least `time_ms`, the timestamp of an applied entry.
    #[doc(hidden)]
    pub fn saw(&mut self, time_ms: u64, boot_us: u64) {
        if !self.is_set() || self.time_at(boot_us) / 1000 < time_ms {
            *self = ClockAnchor::told(time_ms, boot_us);
        }
    }

    /// Returns the estimated time, or the wall clock if there is no estimate. It is never before
    /// `last_ms`.
    #[doc(hidden)]
    pub fn resume_ms(&self, last_ms: u64, wall_us: u64, boot_us: u64) -> u64 {
        last_ms.max(self.cluster_time_at(boot_us).unwrap_or(wall_us) / 1000)
    }
}
