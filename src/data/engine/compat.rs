//! Items that exist only because a past release exported them.

pub mod blocking;
pub mod command;
pub mod data;
mod ids;
pub mod table;

use std::task::Waker;
use std::time::Duration;

use tokio::sync::watch;

use pontoon_common::renamed;
use pontoon_keyspace::Layout;

use crate::apply::Applied;
use crate::clock::ClockAnchor;
use crate::command::acl::Users;
use crate::command::batch::Savepoint;
use crate::limits::EXPIRE_FIELDS_PER_SLICE_MAX;
use crate::pause::Pause;
use crate::state::{self, EngineState};
use crate::{Engine, EventSink, Guard};

impl EngineState {
    /// Deletes about `EXPIRE_FIELDS_PER_SLICE_MAX` expired hash fields, and returns the number
    /// deleted. A smaller number means that there is nothing more to delete now.
    pub fn expire_due_fields(&mut self) -> usize {
        let mut total = 0;
        loop {
            self.slices.renew();
            let left = EXPIRE_FIELDS_PER_SLICE_MAX - total;
            let (deleted, has_more) = self.expire_slice_of_fields(left);
            total += deleted;
            if !has_more || deleted >= left {
                return total;
            }
        }
    }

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
        ServiceClock(ClockAnchor::trusted(time_ms, boot_us))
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
            *self = ClockAnchor::trusted(time_ms, boot_us);
        }
    }

    /// Returns the estimated time, or the wall clock if there is no estimate. It is never before
    /// `last_ms`.
    #[doc(hidden)]
    pub fn resume_ms(&self, last_ms: u64, wall_us: u64, boot_us: u64) -> u64 {
        last_ms.max(self.cluster_time_at(boot_us).unwrap_or(wall_us) / 1000)
    }
}

#[doc(hidden)]
#[cfg_attr(clippy, deprecated)]
impl ClockAnchor {
    renamed! {
        fn known(self: &Self, boot_us: u64) -> bool = is_recent;
        fn told(time_ms: u64, boot_us: u64) -> ClockAnchor = trusted;
    }
}

#[doc(hidden)]
#[cfg_attr(clippy, deprecated)]
impl Engine {
    renamed! {
        fn end_script(self: &Self) = abort_script;
        fn follow_role(self: &Self) -> watch::Receiver<bool> = watch_role;
        fn holds_up(self: &Self, waker: &Waker) -> bool = is_paused;
        fn scripts_ended(self: &Self) -> bool = scripts_aborted;
        fn settle(self: &Self) = wait_for_commits;
    }

    pub async fn locked_soon(&self) -> Option<Guard<'_>> {
        self.lock_with_timeout().await
    }
}

#[doc(hidden)]
#[cfg_attr(clippy, deprecated)]
impl EngineState {
    renamed! {
        fn apply_other(self: &mut Self, index: u64, term: u64) -> Applied = apply_internal;
        fn end_unit(self: &mut Self, atomic: bool) = propagate_recorded;
        fn gather(self: &mut Self, on: bool) = set_group_commit;
        fn gather_no_more(self: &mut Self) = end_proposal_delay;
        fn gathers(self: &Self) -> Option<Duration> = proposal_delay;
        fn is_much(self: &Self, bytes: u64, payload: &[u8]) -> bool = is_expensive;
        fn is_turn_full(self: &Self) -> bool = is_batch_full;
        fn leading_role(self: &Self) -> bool = is_primary;
        fn mark(self: &Self) -> Savepoint = savepoint;
        fn saved(self: &mut Self) = record_save;
        fn serves(self: &Self) -> bool = is_serving;
        fn set_operator(self: &mut Self, password: &[u8]) = set_default_password;
        fn set_sink(self: &mut Self, sink: EventSink) = set_event_sink;
        fn settle_events(self: &mut Self) -> u64 = schedule_events;
        fn take_settings(self: &mut Self) = refresh_settings;
        fn turn_count(self: &Self) -> u64 = pending_changes;
        fn turn_len(self: &Self) -> usize = pending_bytes;
        fn unsettled(self: &Self) -> Option<u64> = last_uncommitted_batch;
        fn wait(self: &mut Self, batch: u64, waker: &Waker) = wake_on_commit;
        fn want_mark(self: &mut Self) -> u64 = force_proposal;
        fn within_batch(self: &Self) -> bool = has_partial_batch;
    }

    pub fn take_version_refused(&mut self) -> bool {
        std::mem::take(&mut self.pending.mutations.version_refused)
    }
}

#[doc(hidden)]
#[cfg_attr(clippy, deprecated)]
impl Pause {
    pub fn holds(&self, waker: &Waker) -> bool {
        self.register_if_active(waker)
    }

    pub async fn over(&self) {
        self.wait_for_end().await
    }
}
