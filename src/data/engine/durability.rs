//! Asynchronous durability: decides when a reply may be sent early, before its batch is committed.
//!
//! Execution, the log and undo are the same in `sync` and `async` mode. Only the time of the reply
//! differs.
//!
//! Invariants:
//! - A reply is sent early only while the leader's lease is valid, the oldest uncommitted batch is
//!   younger than `async-lag-ms`, and the uncommitted batches fit in `ASYNC_BYTES_MAX`. Batches
//!   commit in order, so only the newest writes, within those limits, can be lost.
//! - No reply is sent early while a change of users or settings is uncommitted.
//! - Replies are sent early only after a marker row (`ASYNC_MARKER`) has been committed to a system
//!   table, and until that row is deleted. A new primary that does not find the row therefore knows
//!   that its predecessor lost no acknowledged write.

mod status;

use std::future::poll_fn;
use std::sync::atomic::Ordering;
use std::task::Poll;
use std::time::Duration;

use pontoon_common::fault_injection;
use pontoon_keyspace::mutation::{Mutation, version};
use pontoon_keyspace::system::{ASYNC_MARKER, Table};

use self::status::Statistics;
pub use self::status::{Status, count_closed_client, status};
use crate::command::batch::{Event, Savepoint};
use crate::command::tracking::Invalidation;
use crate::limits::ASYNC_BYTES_MAX;
use crate::{Engine, EngineState, Outcome, command_log};

/// The default of `async-lag-ms`.
const DEFAULT_LAG_LIMIT_MS: u64 = 100;
/// Maximum time, in microseconds, for which a batch's proposal is delayed to collect more writes
/// when no client waits for its commit.
const DEFERRAL_MAX_US: u64 = 10_000;

/// Whether a connection's replies wait for the commit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Durability {
    /// Replies are sent after the write has committed.
    #[default]
    Sync,
    /// Replies are sent right after execution, as long as the uncommitted writes stay within the
    /// limits on age and size.
    Async,
}

impl Durability {
    pub fn name(self) -> &'static str {
        match self {
            Durability::Sync => "sync",
            Durability::Async => "async",
        }
    }

    /// Parses a name in any letter case.
    pub fn parse(text: &str) -> Option<Durability> {
        [Durability::Sync, Durability::Async]
            .into_iter()
            .find(|mode| mode.name().eq_ignore_ascii_case(text))
    }
}

/// The engine's state for asynchronous writes.
pub(crate) struct AsyncWrites {
    /// The mode of connections that have not chosen one.
    mode: Durability,
    lag_limit_ms: u64,
    era: EraState,
    statistics: Statistics,
}

/// Asynchronous write state that is reset whenever this node starts or stops leading.
#[derive(Default)]
struct EraState {
    /// The number of the batch that wrote the `ASYNC_MARKER` row, while that row exists.
    marker: Option<u64>,
    /// The number of the last batch for which a reply was sent before its commit.
    acknowledged: u64,
    /// The number of the last batch with changes whose commit nobody needs at once.
    unhurried: u64,
    /// When the pending batch's first write was executed, in microseconds of the boot clock.
    started_us: Option<u64>,
    /// Whether the pending batch must be proposed without waiting for more writes.
    is_due: bool,
}

impl Default for AsyncWrites {
    fn default() -> Self {
        AsyncWrites {
            mode: Durability::Sync,
            lag_limit_ms: DEFAULT_LAG_LIMIT_MS,
            era: EraState::default(),
            statistics: Statistics::default(),
        }
    }
}

impl AsyncWrites {
    pub(crate) fn end_era(&mut self) {
        self.era = EraState::default();
    }

    /// Whether a reply that depends on this batch or a later one was sent before its commit.
    pub(crate) fn has_acknowledged(&self, batch: u64) -> bool {
        self.era.acknowledged >= batch
    }

    pub(crate) fn may_defer(&self, pending_batch: u64) -> bool {
        let can_wait = self.has_acknowledged(pending_batch) || self.era.unhurried == pending_batch;
        self.era.started_us.is_some() && can_wait && !self.era.is_due
    }

    /// Returns how much longer the pending batch's proposal may be delayed to collect writes. At
    /// least three quarters of `async-lag-ms` are left for its commit.
    pub(crate) fn deferral_left(&self, now_us: u64) -> Duration {
        let deferral_us = DEFERRAL_MAX_US.min(self.lag_limit_ms * 1000 / 4);
        let due_us = self.era.started_us.unwrap_or(now_us) + deferral_us;
        Duration::from_micros(due_us.saturating_sub(now_us))
    }

    /// Records that the pending batch was proposed to Raft. Returns the time of its first write, in
    /// microseconds of the boot clock.
    pub(crate) fn proposed(&mut self) -> Option<u64> {
        self.era.is_due = false;
        self.era.started_us.take()
    }
}

impl EngineState {
    /// Records the time of the pending batch's first write, from which the batch's age is measured.
    pub(crate) fn note_first_write(&mut self) {
        if self.async_writes.era.started_us.is_none() && !self.pending.is_empty() {
            self.async_writes.era.started_us = Some(self.boottime_us());
        }
    }

    /// Lets the pending batch wait for more writes until a client needs its commit, so that the
    /// end of one transaction across shards does not delay the start of the next.
    pub(crate) fn allow_deferral(&mut self) {
        // Broadcast invalidations are sent with the batch.
        if self.tracking.prefixes() == 0 {
            self.async_writes.era.unhurried = self.batch();
            self.proposals.needs_hold_timer = true;
        }
    }

    /// Stops delaying the pending batch's proposal. If the batch is still empty, it may be delayed
    /// again once it has writes.
    pub(crate) fn end_deferral(&mut self) {
        self.async_writes.era.is_due = !self.pending.is_empty();
    }

    /// The age of the oldest uncommitted batch, in microseconds.
    fn uncommitted_age_us(&self) -> u64 {
        let in_flight = self.in_flight.front().map(|batch| batch.started_us);
        let oldest = in_flight.or(self.async_writes.era.started_us);
        oldest.map_or(0, |started_us| {
            self.boottime_us().saturating_sub(started_us)
        })
    }

    fn uncommitted_bytes(&self) -> usize {
        let in_flight: usize = self.in_flight.iter().map(|batch| batch.size.bytes).sum();
        in_flight + self.pending.bytes()
    }

    fn is_within_async_limits(&self) -> bool {
        self.uncommitted_age_us() < self.async_writes.lag_limit_ms * 1000
            && self.uncommitted_bytes() <= ASYNC_BYTES_MAX
    }

    /// Called when this node becomes the primary. If the `ASYNC_MARKER` row still exists, the
    /// previous primary may have lost acknowledged writes; this deletes the row and reports the
    /// possible loss.
    pub(crate) fn detect_async_loss(&mut self, last_commit_ms: u64) {
        if close_window(self).is_none() {
            return;
        }

        let term = self.applied.1;
        self.async_writes
            .statistics
            .record_loss(term, last_commit_ms);
        tracing::warn!(
            term,
            after_unix_ms = last_commit_ms,
            "the previous primary did not hand over; its last asynchronous writes may be lost"
        );
    }
}

/// The service's default durability mode.
pub fn mode(state: &EngineState) -> Durability {
    state.async_writes.mode
}

pub fn set_mode(state: &mut EngineState, mode: Durability) {
    state.async_writes.mode = mode;
}

pub fn set_lag_limit_ms(state: &mut EngineState, limit_ms: u64) {
    state.async_writes.lag_limit_ms = limit_ms;
}

/// Whether every member of the cluster supports asynchronous writes.
pub fn is_supported(state: &EngineState) -> bool {
    state.ks.system.cluster_version() >= version::ASYNC_WRITES
}

/// Whether the `ASYNC_MARKER` row exists, which means that the primary may have acknowledged writes
/// that are not committed. In a standby region, the row is only a copy of the source's.
pub fn is_window_open(state: &EngineState) -> bool {
    let marker = state.ks.system.table(Table::Source).get(ASYNC_MARKER);
    marker.is_some() && !crate::region::is_standby(state)
}

/// Enables replies before the commit by writing the `ASYNC_MARKER` row. Returns the number of the
/// row's batch, which must commit before the first such reply. Returns `None` if the row is already
/// written, the cluster version is too old, or `is_steady` is false. Must be called between
/// requests, so that a request's rollback cannot remove the row.
pub fn open_window(engine: &Engine, state: &mut EngineState) -> Option<u64> {
    if !can_open_window(state) || !is_steady(engine, state) {
        return None;
    }

    let put = Mutation::SystemPut {
        table: Table::Source as u8,
        name: ASYNC_MARKER,
        value: b"1",
    };
    state.ctx(0).mutate(put).ok()?;
    state.async_writes.era.marker = Some(state.batch());
    Some(state.batch())
}

/// Whether this primary has yet to write the `ASYNC_MARKER` row, and the cluster version allows it.
#[inline]
pub fn can_open_window(state: &EngineState) -> bool {
    // A volatile engine has no successor that could find the row.
    state.async_writes.era.marker.is_none() && is_supported(state) && !state.pending.is_volatile()
}

/// Disables replies before the commit by deleting the `ASYNC_MARKER` row. Returns a batch number:
/// once that batch has committed, so has every acknowledged write. Returns `None` if this node is
/// not the primary or the row does not exist.
pub fn close_window(state: &mut EngineState) -> Option<u64> {
    if !state.is_primary() || !is_window_open(state) {
        return None;
    }

    state.async_writes.era.marker = None;
    let delete = Mutation::SystemDel {
        table: Table::Source as u8,
        name: ASYNC_MARKER,
    };
    // The deletion fails only if the batch is full. The row then stays, so the next primary warns
    // of lost writes even if none were lost.
    let _ = state.ctx(0).mutate(delete);
    Some(state.force_proposal())
}

/// Returns the last batch of the current epoch for which a reply was sent before its commit.
pub fn last_acknowledged(state: &EngineState) -> Option<u64> {
    Some(state.async_writes.era.acknowledged).filter(|batch| *batch > 0)
}

/// Makes every later reply of this node wait for its commit, because the node is shutting down.
pub fn stop_early_replies(engine: &Engine) {
    engine.stopping.store(true, Ordering::SeqCst);
}

/// Whether this node is the primary, holds a valid lease, is not paused for a switchover or a data
/// reload, and is not shutting down.
fn is_steady(engine: &Engine, state: &EngineState) -> bool {
    state.is_primary()
        && !engine.pause.active()
        && !engine.stopping.load(Ordering::SeqCst)
        && engine.lease_valid()
}

/// Returns whether an asynchronous connection may send its replies now, although they depend on
/// uncommitted batches up to `batch`. If so, the caller must close the connection if that batch is
/// later rolled back. `replies` is the number of replies, for the statistics.
pub fn acknowledge(engine: &Engine, state: &mut EngineState, batch: u64, replies: u64) -> bool {
    if command_log::replies_wait(state) {
        return false;
    }

    state.note_first_write();
    let marker = state.async_writes.era.marker;
    let is_marked = marker.is_some_and(|marker| marker <= state.commits.last);
    let is_allowed = (is_marked || state.pending.is_volatile())
        && state.gate.system() == 0
        && (state.is_within_async_limits() || fault_injection::is("async-unbounded"))
        && is_steady(engine, state);
    if !is_allowed {
        state.async_writes.statistics.waits += replies;
        return false;
    }

    debug_assert!(
        batch <= state.batch(),
        "a reply depends on an executed batch"
    );
    state.async_writes.statistics.replies += replies;
    if !state.async_writes.has_acknowledged(batch) {
        state.async_writes.era.acknowledged = batch;
        // The batch's proposal may now be delayed, so the proposer must start a timer for it.
        state.proposals.needs_hold_timer = true;
    }
    if fault_injection::is("async-leak") {
        state.gate.commit(batch);
    }
    true
}

/// Proposes the pending batch without waiting for more writes, because a reply needs its commit.
pub fn propose_without_delay(state: &mut EngineState) {
    state.end_deferral();
}

/// Removes and returns the cache invalidations queued since `start` for clients with asynchronous
/// durability, so that they can be sent at once. If they waited for the commit, a client could find
/// the old value in its cache after its own write was acknowledged.
pub fn take_invalidations(
    state: &mut EngineState,
    start: &Savepoint,
    is_async: impl Fn(&EngineState, u64) -> bool,
) -> Vec<Invalidation> {
    let mut taken = Vec::new();
    if state.tracking.clients() == 0 || state.pending.is_empty() {
        return taken;
    }

    state.flush_invalidations(true);
    let first = start.events.min(state.pending.events.len());
    for mut event in state.pending.events.split_off(first) {
        if let Event::Invalidate(Invalidation { keys, to }) = &mut event {
            let early: Vec<_> = to.extract_if(.., |(id, _)| is_async(state, *id)).collect();
            if !early.is_empty() {
                taken.push(Invalidation {
                    keys: keys.clone(),
                    to: early,
                });
            }
            if to.is_empty() {
                continue;
            }
        }
        state.pending.events.push(event);
    }
    taken
}

/// Waits until a batch is committed or this node stops leading. Returns whether it was committed.
pub async fn committed(engine: &Engine, era: u64, batch: u64) -> bool {
    poll_fn(|cx| {
        let Some(mut state) = engine.try_lock() else {
            if !engine.is_locked_by_script(cx.waker()) {
                cx.waker().wake_by_ref();
            }
            return Poll::Pending;
        };

        match state.outcome(era, batch) {
            Outcome::Pending => {
                state.wake_on_commit(batch, cx.waker());
                Poll::Pending
            }
            outcome => Poll::Ready(outcome == Outcome::Committed),
        }
    })
    .await
}
