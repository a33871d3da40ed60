//! Finds the consecutive requests of a pipeline that are worth running as one transaction.
//!
//! To keep their order, requests otherwise wait for a reply at each change of shard (`order`). A
//! transaction takes few round trips however often the shard changes, but it costs more CPU time.
//!
//! Invariant: a batch's requests stay in the connection's input until it has succeeded. If it
//! fails, they run one by one, so each gets the reply that it would get alone.

use std::time::Duration;

use bytes::Bytes;
use smallvec::SmallVec;
use tokio::time::Instant;

use pontoon_engine::command::table::{Categories, Flags};

use super::{Pending, Router, Target, Work};
use crate::Session;
use crate::limits::REPLY_BACKLOG_MAX;
use crate::session::Attempts;
use crate::shards::coordinator::batch::{self, Command};

/// The fewest changes of shard for which a batch is worthwhile.
const SHARD_CHANGES_MIN: usize = 6;
/// The same while batches often fail. Those that share a key run one at a time, whereas single
/// writes of many clients share their commits.
const CONTENDED_CHANGES_MIN: usize = 32;
const CONTENTION_TIME: Duration = Duration::from_secs(1);
/// A failure weighs as much as this many successes, and three in close succession mean contention.
const FAILURE_WEIGHT: u8 = 4;
const CONTENTION_WEIGHT: u8 = 2 * FAILURE_WEIGHT + 1;
/// How long reads stay out of batches after large replies, which would delay other clients.
const LARGE_REPLIES_TIME: Duration = Duration::from_secs(10);
const BYTES_MAX: usize = 1 << 20;

/// The commands that can give a key what a blocked client waits for.
const WAKING: Categories = Categories::LIST
    .union(Categories::SORTED_SET)
    .union(Categories::GEO)
    .union(Categories::STREAM);

/// The first requests in a connection's input.
#[derive(Clone, Copy)]
pub(crate) struct Batch {
    pub count: usize,
    pub len: usize,
    may_write: bool,
}

#[derive(Default)]
pub(super) struct State {
    /// The length of the requests of the pending batch, and of one that has just succeeded.
    pending_len: usize,
    answered_len: usize,
    /// The length of the remaining requests of a batch that has failed.
    failed_len: usize,
    failure_weight: u8,
    contended_at: Option<Instant>,
    large_replies_at: Option<Instant>,
}

impl State {
    /// Call this when the newest request has been answered with `reply_len` bytes.
    pub(super) fn note_reply(&mut self, reply_len: usize) {
        let len = std::mem::take(&mut self.pending_len);
        if len == 0 {
            return;
        }

        if reply_len == 0 {
            self.failed_len = len;
            self.failure_weight = CONTENTION_WEIGHT.min(self.failure_weight + FAILURE_WEIGHT);
            self.contended_at = (self.failure_weight == CONTENTION_WEIGHT).then(Instant::now);
            return;
        }

        self.answered_len = len;
        self.failure_weight = self.failure_weight.saturating_sub(1);
        if reply_len > REPLY_BACKLOG_MAX {
            self.large_replies_at = Some(Instant::now());
        }
    }
}

fn is_recent(event_at: Option<Instant>, time: Duration) -> bool {
    event_at.is_some_and(|at| at.elapsed() < time)
}

impl Router {
    /// Returns the batch with which `requests` start. Each has its target and its length.
    #[inline]
    pub(crate) fn find_batch(
        &self,
        session: &Session,
        requests: impl Iterator<Item = (Target, usize)>,
    ) -> Option<Batch> {
        let is_possible = self.may_forward
            && session.db == self.db
            && !self.is_draining()
            && self.batches.failed_len == 0
            && self.server.live.orders_writes();
        if !is_possible {
            return None;
        }

        let takes_reads = !is_recent(self.batches.large_replies_at, LARGE_REPLIES_TIME);
        let mut batch = Batch {
            count: 0,
            len: 0,
            may_write: false,
        };
        let mut changes = 0;
        let mut last_shard = None;
        let mut waking = SmallVec::<Target, 8>::new();
        for (target, len) in requests {
            let writes = target.spec.has(Flags::WRITE);
            let reads = target.spec.has(Flags::READONLY) && !target.spec.has(Flags::MAY_REPLICATE);
            if !(writes || reads && takes_reads) || batch.len + len > BYTES_MAX {
                break;
            }

            // Blocked clients are served only after a transaction, so an LTRIM or a DEL behind a
            // push could take their element.
            match waking.iter().find(|earlier| earlier.slot == target.slot) {
                Some(earlier) if earlier.spec.id != target.spec.id => break,
                None if writes && target.spec.categories.intersects(WAKING) => waking.push(target),
                _ => {}
            }

            let shard = self.map.owner(target.slot);
            changes += usize::from(last_shard.replace(shard).is_some_and(|last| last != shard));
            batch.count += 1;
            batch.len += len;
            batch.may_write |= writes;
        }

        let is_contended = || is_recent(self.batches.contended_at, CONTENTION_TIME);
        let is_worthwhile =
            changes >= CONTENDED_CHANGES_MIN || changes >= SHARD_CHANGES_MIN && !is_contended();
        is_worthwhile.then_some(batch)
    }

    /// Queues a batch, whose replies count as one.
    pub(crate) fn queue_batch(
        &mut self,
        session: &mut Session,
        batch: Batch,
        requests: impl Iterator<Item = (Target, Vec<Bytes>)>,
    ) {
        let command = |(target, args): (Target, Vec<Bytes>)| {
            session.last_command = target.spec.full_name;
            let slot = target.slot;
            Command { slot, args }
        };
        let commands = requests.map(command).collect();
        session.attempts = Attempts::default();

        let running = self.new_procedure(session.client.clone(), |caller| {
            Box::pin(batch::run(caller, commands, batch.may_write))
        });
        self.must_drain = true;
        self.batches.pending_len = batch.len;
        self.pending_bytes += batch.len;
        self.pending.push_back(Pending {
            work: Work::Procedure(running),
            is_silent: false,
            is_blocking: false,
            len: batch.len,
        });
    }

    /// Returns the length of the requests that a batch has just answered, which must now leave the
    /// connection's input.
    pub(crate) fn take_answered_batch(&mut self) -> usize {
        std::mem::take(&mut self.batches.answered_len)
    }

    /// Records that `len` bytes have left the connection's input.
    #[inline]
    pub(crate) fn note_consumed(&mut self, len: usize) {
        self.batches.failed_len = self.batches.failed_len.saturating_sub(len);
    }
}
