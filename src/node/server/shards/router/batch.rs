//! Finds the consecutive writes of a pipeline that are worth running as one transaction.
//!
//! To keep their order, writes otherwise wait for a commit at each change of shard (`order`). A
//! transaction takes two commits however often the shard changes, but it costs more CPU time.

use std::time::Duration;

use bytes::Bytes;
use smallvec::SmallVec;

use pontoon_engine::command::table::{Categories, Flags};

use super::{Pending, Router, Target, Work};
use crate::Session;
use crate::session::Attempts;
use crate::shards::coordinator::batch::{self, Write};

/// The fewest changes of shard for which a batch is worthwhile.
const SHARD_CHANGES_MIN: usize = 6;
/// The same for a while after a conflict. Batches that share a key run one at a time, whereas
/// single writes of many clients share their commits.
const CONTENDED_CHANGES_MIN: usize = 32;
const CONTENTION_TIME: Duration = Duration::from_secs(1);
const BYTES_MAX: usize = 1 << 20;

/// The commands that can give a key what a blocked client waits for.
const WAKING: Categories = Categories::LIST
    .union(Categories::SORTED_SET)
    .union(Categories::GEO)
    .union(Categories::STREAM);

impl Router {
    /// Returns the number and the total length of the first `requests` that form a batch.
    #[inline]
    pub(crate) fn find_batch(
        &self,
        session: &Session,
        requests: impl Iterator<Item = (Target, usize)>,
    ) -> Option<(usize, usize)> {
        let is_possible = self.may_forward
            && session.db == self.db
            && !self.is_draining()
            && self.server.live.orders_writes();
        if !is_possible {
            return None;
        }

        let mut count = 0;
        let mut bytes = 0;
        let mut changes = 0;
        let mut last_shard = None;
        let mut waking = SmallVec::<[Target; 8]>::new();
        for (target, len) in requests {
            // The replies to reads could be too large to collect.
            if !target.spec.has(Flags::WRITE) || bytes + len > BYTES_MAX {
                break;
            }

            // Blocked clients are served only after a transaction, so an LTRIM or a DEL behind a
            // push could take their element.
            match waking.iter().find(|earlier| earlier.slot == target.slot) {
                Some(earlier) if earlier.spec.id != target.spec.id => break,
                None if target.spec.categories.intersects(WAKING) => waking.push(target),
                _ => {}
            }

            let shard = self.map.owner(target.slot);
            changes += usize::from(last_shard.replace(shard).is_some_and(|last| last != shard));
            count += 1;
            bytes += len;
        }

        let is_contended = || {
            let conflict_at = self.sessions.lock().conflict_at;
            conflict_at.is_some_and(|at| at.elapsed() < CONTENTION_TIME)
        };
        let is_worthwhile =
            changes >= CONTENDED_CHANGES_MIN || changes >= SHARD_CHANGES_MIN && !is_contended();
        is_worthwhile.then_some((count, bytes))
    }

    /// Queues a batch of `len` bytes, whose replies count as one.
    pub(crate) fn queue_batch(
        &mut self,
        session: &mut Session,
        requests: impl Iterator<Item = (Target, Vec<Bytes>)>,
        len: usize,
    ) {
        let write = |(target, args): (Target, Vec<Bytes>)| {
            session.last_command = target.spec.full_name;
            let slot = target.slot;
            Write { slot, args }
        };
        let writes = requests.map(write).collect();
        session.attempts = Attempts::default();

        let running = self.new_procedure(session.client.clone(), |caller| {
            Box::pin(batch::run(caller, writes))
        });
        self.must_drain = true;
        self.pending_bytes += len;
        self.pending.push_back(Pending {
            work: Work::Procedure(running),
            is_silent: false,
            is_blocking: false,
            len,
        });
    }
}
