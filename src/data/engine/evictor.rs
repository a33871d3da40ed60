//! Eviction and active expiry. Both run on the primary and use ordinary mutations.
//!
//! The size that eviction compares with maxmemory is `EngineState::charged`, which is the memory
//! usage unless the service is tiered.
//!
//! Invariant: the end of a slice postpones the eviction of an existing excess, but not that of new
//! growth beyond a small tolerance. A slow machine therefore slows writers down, and neither refuses
//! their writes nor lets the data grow.

#[cfg(test)]
mod tests;

use pontoon_common::memory::pressure;
use pontoon_keyspace::evict;
use pontoon_keyspace::mutation::Mutation;

use super::state::{EngineState, Role};
use super::{indexes, shard};
use crate::command::settings::notify;
use crate::limits::{EVICT_PER_COMMAND_MAX, EVICT_PER_SLICE_MAX, EXPIRE_PER_TICK_MAX};
use crate::lock_times::{self, Cause};
use crate::slices::Slice;

/// The bytes that a command must evict to catch up with recent writes, even if that takes more than
/// `EVICT_PER_COMMAND_MAX` keys, when the previous eviction stopped above maxmemory.
const CATCH_UP_MAX: u64 = 2 << 20;
/// The number of keys that each command adds to an eviction that continues in the background. It is
/// small because every waiting client has a command.
const CONTINUED_PER_COMMAND: usize = 16;
/// While a move defers eviction, the data may exceed its limit by that limit divided by this.
const DEFERRED_SHARE: u64 = 64;
/// Writes may leave an excess of the limit divided by this to the background.
const TOLERATED_SHARE: u64 = 1024;

/// Updates the eviction state, including the hit-ratio estimator, to match the current settings and
/// whether this node is the primary.
pub fn maintain(state: &mut EngineState) {
    let primary = state.is_primary();
    let now_ms = state.now_ms();
    let capacity = state.capacity();

    evict::set_time(&mut state.ks, now_ms);
    evict::maintain(&mut state.ks, &state.settings.eviction, capacity, primary);

    if evict::is_filling_estimator(&state.ks) {
        // The size of the sample limits the steps.
        let mut slice = Slice::start(state, usize::MAX);
        evict::fill_estimator(&mut state.ks, || slice.spend(1));
    }
}

impl EngineState {
    /// Evicts keys while the data exceeds maxmemory, for about one slice. Returns whether a write
    /// may proceed, which is false if the data is still too large and no key can be evicted.
    /// During REPLICAOF, eviction is left to the external primary.
    pub fn make_room(&mut self) -> bool {
        self.make_room_within(if self.overage.is_evicting {
            CONTINUED_PER_COMMAND
        } else {
            EVICT_PER_COMMAND_MAX
        })
    }

    /// Like [`Self::make_room`], with a limit of `keys_max` keys.
    #[inline]
    fn make_room_within(&mut self, keys_max: usize) -> bool {
        self.update_indexes();
        let max = self.data_limit();
        let size = self.charged(max);
        let last_size = std::mem::replace(&mut self.overage.checked_size, size);
        if self.settings.maxmemory == 0 {
            // Nothing is ever evicted, but the memory guard may have limited the data.
            return size <= pressure::data_limit(u64::MAX) || crate::region::follows(self);
        }
        if size <= max || !self.may_evict() {
            return true;
        }
        if shard::defers_eviction(self) {
            self.overage.is_evicting = false;
            return size - max <= max / DEFERRED_SHARE;
        }

        // Evict at least back to the previous size. With only one slice per command, large writes
        // could add data faster than evicting small keys removes it.
        let tolerated_size = last_size.max(max + max / TOLERATED_SHARE);
        let catch_up_size = if self.overage.is_evicting {
            size.saturating_sub(CATCH_UP_MAX)
        } else {
            u64::MAX
        };

        let started_us = self.boottime_us();
        let mut slice = Slice::start(self, keys_max);
        let fits = self.evict_down_to(max, |keys, size| {
            let has_done_enough = keys >= EVICT_PER_COMMAND_MAX && size <= catch_up_size;
            slice.spend(1) || (size > tolerated_size && !has_done_enough)
        });

        self.overage.checked_size = self.charged(max);
        self.overage.is_evicting = fits && self.overage.checked_size > max;
        self.report_latency("eviction-cycle", started_us);
        fits
    }

    /// Makes [`Self::evict_more`] check the limit, after memory has grown without a command.
    pub(crate) fn schedule_eviction(&mut self) {
        self.overage.is_evicting |= self.is_primary();
    }

    /// Continues an eviction that a command left unfinished. Returns whether to call again.
    pub(crate) fn evict_more(&mut self) -> bool {
        if !self.overage.is_evicting || self.is_batch_full() {
            return false;
        }

        self.tick();
        let max = self.data_limit();
        if self.charged(max) <= max || !self.may_evict() {
            self.overage.is_evicting = false;
            return false;
        }

        lock_times::attribute(self, Cause::Eviction);
        self.make_room_within(EVICT_PER_SLICE_MAX);
        self.serve_blocked();
        self.overage.is_evicting
    }

    /// Evicts some keys to make room for a large request that needs `bytes` more memory than the
    /// node has free. Redis does the same for its query buffers. Eviction stops once the data is
    /// down to half of maxmemory. A tiered service cools values first. Returns true if memory was
    /// freed, or if that must wait because the pending batch is full.
    pub fn evict_ahead(&mut self, bytes: usize) -> bool {
        let max = self.settings.maxmemory;
        let before = self.memory();
        let target = max - (bytes as u64).min(max / 2);
        self.tick();
        if !self.is_primary() || !self.may_evict() || before <= target {
            return false;
        }
        if self.cool_for_request(target) || self.is_batch_full() {
            return true;
        }
        if shard::defers_eviction(self) {
            return false;
        }

        lock_times::attribute(self, Cause::Eviction);
        // With a time limit, a slow machine would refuse the request before it has room.
        self.evict_down_to(target, |keys, _| keys < EVICT_PER_COMMAND_MAX);
        self.serve_blocked();
        self.memory() < before
    }

    pub(crate) fn may_evict(&self) -> bool {
        let paused = self.now_ms() < self.settings.paused_until;
        self.settings.maxmemory != 0 && !paused && !crate::region::follows(self)
    }

    /// Evicts keys until the data fits in `max` bytes. Between two keys, `may_continue` gets the
    /// number of evicted keys and the data's size. Returns false if no further key can be evicted.
    fn evict_down_to(
        &mut self,
        max: u64,
        mut may_continue: impl FnMut(usize, u64) -> bool,
    ) -> bool {
        let mut evicted = 0;
        loop {
            let size = self.charged(max);
            if size <= max || (evicted > 0 && !may_continue(evicted, size)) {
                return true;
            }

            let now_ms = self.now_ms();
            let eviction = &self.settings.eviction;
            let Some((db, key)) = self.ks.victim(eviction, now_ms, &mut self.rng) else {
                return false;
            };

            let mut ctx = self.ctx(db);
            if ctx.mutate(Mutation::Del { db, key: &key }).is_err() {
                return false;
            }
            ctx.notify(notify::EVICTED, "evicted", &key);
            if ctx.record.on {
                let unlink = ctx.settings.is_on("lazyfree-lazy-eviction");
                ctx.record.deleted(db, &key, unlink, false);
            }
            self.propagate_recorded(false);
            self.update_indexes();

            self.stats.evicted += 1;
            evicted += 1;
        }
    }

    /// Reports `event` to the latency monitor if its duration reached the threshold.
    pub(super) fn report_latency(&self, event: &'static str, started_us: u64) {
        let ms = self.boottime_us().saturating_sub(started_us) / 1000;
        let threshold = self.settings.latency_monitor_ms;
        if threshold > 0
            && ms >= threshold
            && let Some(sink) = &self.observers.on_latency
        {
            sink(event, ms);
        }
    }

    /// Returns the current cluster time, or `None` if background expiry must not run now.
    pub(super) fn expiry_time(&mut self) -> Option<u64> {
        if !matches!(self.role, Role::Leading { .. }) || !self.settings.active_expire {
            return None;
        }
        let now = self.tick();
        let suspended = now < self.settings.paused_until
            || crate::region::follows(self)
            || indexes::is_congested(self)
            || self.ks.is_expiry_suspended(now);
        (!suspended).then_some(now)
    }

    /// Deletes expired keys for one slice. Returns whether it used the slice up, in which case more
    /// may remain.
    pub fn expire_due(&mut self) -> bool {
        let now = self.expiry_time();
        maintain(self);
        let Some(now) = now else {
            return false;
        };
        // Millions of keys may expire at once, so expiry obeys the same backpressure as clients.
        if self.is_batch_full() {
            return false;
        }

        lock_times::attribute(self, Cause::Expiry);
        let started_us = self.boottime_us();
        let due = self.ks.due(now, EXPIRE_PER_TICK_MAX);
        let mut slice = Slice::start(self, EXPIRE_PER_TICK_MAX);
        let is_spent = due.iter().any(|(db, key)| {
            self.ctx(*db).expire_now(*db, key);
            self.propagate_recorded(false);
            self.update_indexes();
            !slice.spend(1)
        });

        self.serve_blocked();
        self.report_latency("expire-cycle", started_us);
        is_spent
    }
}
