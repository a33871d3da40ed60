//! Background deletion of expired hash fields, the INFO counter of expired fields, and the effect
//! of field expiry on WATCH.
//!
//! Invariants: the engine's lock is released after each slice. Each batch gets one round of
//! `EXPIRE_FIELDS_PER_SLICE_MAX` deletions, plus about one for each change that clients have made.
//! Commits therefore stay short, and expiry still keeps up with writers.

#[cfg(test)]
mod tests;

use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;

use super::{Engine, EngineState, Outcome};
use crate::command::ctx::Stats;
use crate::limits::{EXPIRE_FIELDS_PER_SLICE_MAX, EXPIRE_SLICES_PER_BATCH_MAX};
use crate::lock_times::{self, Cause};
use crate::slices::{Pacer, Slice};

impl Engine {
    /// Deletes expired fields until none is left, expiry is suspended, or `has_space` reports that
    /// the log is full.
    pub async fn expire_fields(&self, has_space: impl Fn() -> bool) {
        const ROUND: u64 = EXPIRE_FIELDS_PER_SLICE_MAX as u64;
        // Each change by a client earns `credit` for one more deletion without waiting for a
        // commit. `executed` is the node's mutation count after the previous round of deletions.
        let mut credit = 0;
        let mut executed = u64::MAX;
        let mut left_in_round = EXPIRE_FIELDS_PER_SLICE_MAX;
        let mut pacer = Pacer::default();

        while self.leading() && has_space() {
            let (era, batch) = {
                let mut state = self.locked().await;
                if self.pause.active() || self.settling.active() {
                    return;
                }

                credit += state.executed().saturating_sub(executed);
                credit = credit.min(ROUND * EXPIRE_SLICES_PER_BATCH_MAX as u64);
                pacer.resume(&mut state);
                let (deleted, has_more) = state.expire_slice_of_fields(left_in_round);
                if !has_more {
                    return;
                }
                left_in_round = left_in_round.saturating_sub(deleted);
                executed = state.executed();
                (state.era(), state.batch())
            };

            if left_in_round > 0 {
                pacer.yield_task().await;
                continue;
            }

            left_in_round = EXPIRE_FIELDS_PER_SLICE_MAX;
            if credit >= ROUND && !self.crowded.active() {
                credit -= ROUND;
                pacer.yield_task().await;
            } else {
                self.wait_for_outcome(era, batch).await;
            }
        }
    }

    /// Waits until a batch has committed or this node has stopped leading.
    pub(crate) async fn wait_for_outcome(&self, era: u64, batch: u64) {
        let waker = poll_fn(|cx| Poll::Ready(cx.waker().clone())).await;
        {
            let mut state = self.locked().await;
            if state.outcome(era, batch) != Outcome::Pending {
                return;
            }
            state.wake_on_commit(batch, &waker);
        }

        // No lock is needed to poll: `Guard` updates the atomic `era` and `committed` before it
        // wakes any task.
        let is_pending = || self.era() == era && self.committed.load(Ordering::Acquire) < batch;
        poll_fn(|_| {
            if is_pending() {
                Poll::Pending
            } else {
                Poll::Ready(())
            }
        })
        .await;
    }
}

impl EngineState {
    /// Deletes up to about `max` expired hash fields in one slice. Returns their number, and whether
    /// more may remain.
    pub(crate) fn expire_slice_of_fields(&mut self, max: usize) -> (usize, bool) {
        let Some(now) = self.expiry_time() else {
            return (0, false);
        };
        let due = self.ks.due_hashes(now, max);
        if due.is_empty() {
            return (0, false);
        }

        lock_times::attribute(self, Cause::Expiry);
        let started_us = self.boottime_us();
        let mut slice = Slice::start(self, max);
        let mut deleted = 0;
        let is_spent = due.iter().any(|(db, key)| {
            let fields = self.ctx(*db).expire_due_fields(*db, key, max - deleted);
            self.propagate_recorded(false);
            self.update_indexes();
            deleted += fields;
            fields > 0 && !slice.spend(fields)
        });

        self.serve_blocked();
        self.report_latency("expire-cycle", started_us);
        (deleted, is_spent)
    }

    /// Returns the number of hash fields that have expired on this node since the last CONFIG
    /// RESETSTAT.
    pub fn expired_fields(&self) -> u64 {
        self.record.expired_fields
    }

    /// Resets the engine's counters, for CONFIG RESETSTAT.
    pub fn reset_stats(&mut self) {
        self.stats = Stats::default();
        self.record.expired_fields = 0;
        self.lock_times.reset();
        self.tiering.counters = Default::default();
        self.transactions.counters = Default::default();
        pontoon_keyspace::evict::reset_estimate(&mut self.ks);
    }

    /// Starts a session's WATCH of a key. `dirty` is set when the key changes.
    pub fn watch(&mut self, db: u32, key: &[u8], dirty: &Arc<AtomicBool>) {
        let expired = self.ks.has_expired(db, key, self.now_ms());
        let since = self.ctx(db).expired_until();
        self.watches.add_since(db, key, expired, since, dirty);
    }

    /// Whether a watched key, or one of its fields, has expired since WATCH but is not deleted yet.
    /// `dirty` misses this case, because only the deletion sets it.
    pub fn expired_since_watch(&self, db: u32, key: &[u8], dirty: &Arc<AtomicBool>) -> bool {
        let now = self.now_ms();
        if self.ks.has_expired(db, key, now) {
            return !self.watches.counts_expired(db, key, dirty);
        }

        let hash = self.ks.entry_ref(db, key).and_then(|e| e.value().as_hash());
        hash.is_some_and(|hash| {
            hash.earliest().is_some_and(|at| self.ks.is_past(at, now))
                && hash.count_due(now) > hash.count_due(self.watches.since(db, key, dirty))
        })
    }
}
