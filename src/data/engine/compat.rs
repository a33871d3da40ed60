//! Items that exist only because a past release exported them.

pub mod blocking;
pub mod command;
pub mod data;
mod ids;
pub mod table;

use std::task::Waker;
use std::time::Duration;

use tokio::sync::watch;

use pontoon_keyspace::Layout;

use crate::apply::Applied;
use crate::clock::ClockAnchor;
use crate::command::acl::Users;
use crate::command::batch::Savepoint;
use crate::pause::Pause;
use crate::state::{self, EngineState};
use crate::{Engine, EventSink, Guard};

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
    pub fn known(&self, boot_us: u64) -> bool {
        self.is_recent(boot_us)
    }

    pub fn told(time_ms: u64, boot_us: u64) -> ClockAnchor {
        Self::trusted(time_ms, boot_us)
    }
}

#[doc(hidden)]
#[cfg_attr(clippy, deprecated)]
impl Engine {
    pub fn end_script(&self) {
        self.abort_script()
    }

    pub fn follow_role(&self) -> watch::Receiver<bool> {
        self.watch_role()
    }

    pub fn holds_up(&self, waker: &Waker) -> bool {
        self.is_paused(waker)
    }

    pub async fn locked_soon(&self) -> Option<Guard<'_>> {
        self.lock_with_timeout().await
    }

    pub fn scripts_ended(&self) -> bool {
        self.scripts_aborted()
    }

    pub fn settle(&self) {
        self.wait_for_commits()
    }
}

#[doc(hidden)]
#[cfg_attr(clippy, deprecated)]
impl EngineState {
    pub fn apply_other(&mut self, index: u64, term: u64) -> Applied {
        self.apply_internal(index, term)
    }

    pub fn end_unit(&mut self, atomic: bool) {
        self.propagate_recorded(atomic)
    }

    pub fn gather(&mut self, on: bool) {
        self.set_group_commit(on)
    }

    pub fn gather_no_more(&mut self) {
        self.end_proposal_delay()
    }

    pub fn gathers(&self) -> Option<Duration> {
        self.proposal_delay()
    }

    pub fn is_much(&self, bytes: u64, payload: &[u8]) -> bool {
        self.is_expensive(bytes, payload)
    }

    pub fn is_turn_full(&self) -> bool {
        self.is_batch_full()
    }

    pub fn leading_role(&self) -> bool {
        self.is_primary()
    }

    pub fn mark(&self) -> Savepoint {
        self.savepoint()
    }

    pub fn saved(&mut self) {
        self.record_save()
    }

    pub fn serves(&self) -> bool {
        self.is_serving()
    }

    pub fn set_operator(&mut self, password: &[u8]) {
        self.set_default_password(password)
    }

    pub fn set_sink(&mut self, sink: EventSink) {
        self.set_event_sink(sink)
    }

    pub fn settle_events(&mut self) -> u64 {
        self.schedule_events()
    }

    pub fn take_settings(&mut self) {
        self.refresh_settings()
    }

    pub fn take_version_refused(&mut self) -> bool {
        std::mem::take(&mut self.pending.mutations.version_refused)
    }

    pub fn turn_count(&self) -> u64 {
        self.pending_changes()
    }

    pub fn turn_len(&self) -> usize {
        self.pending_bytes()
    }

    pub fn unsettled(&self) -> Option<u64> {
        self.last_uncommitted_batch()
    }

    pub fn wait(&mut self, batch: u64, waker: &Waker) {
        self.wake_on_commit(batch, waker)
    }

    pub fn want_mark(&mut self) -> u64 {
        self.force_proposal()
    }

    pub fn within_batch(&self) -> bool {
        self.has_partial_batch()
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
