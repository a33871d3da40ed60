//! The pending batch: everything executed since the last proposal, which becomes the next log
//! entry.

use bytes::Bytes;

use pontoon_common::write_batch::WriteBatch;
use pontoon_keyspace::mutation::codec::Writer;
use pontoon_keyspace::{Effects, Undos};

use super::propagate::Unit;
use super::tracking::Invalidation;

/// The largest batch whose size the next one is allocated with, in bytes.
const PRESIZED_MAX: usize = 1024 * 1024;

/// Something to tell clients once everything executed before it is committed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// A keyspace notification: class (one bit of `settings::notify`), event, database, key.
    Keyspace {
        class: u32,
        event: &'static str,
        db: u32,
        key: Bytes,
    },
    /// PUBLISH or SPUBLISH.
    Publish {
        channel: Bytes,
        payload: Bytes,
        sharded: bool,
    },
    /// Caches of clients must forget something.
    Invalidate(Invalidation),
    /// What readers of the replication stream are to run.
    Propagate(Unit),
    /// The replication stream breaks off: this node leads no more.
    StreamEnds,
}

/// The mutations of the next batch with everything needed to commit or undo it.
#[derive(Default)]
pub struct PendingBatch {
    pub mutations: Writer,
    pub effects: Effects,
    pub events: Vec<Event>,
    /// Number of the batch that this turn becomes.
    pub batch: u64,
    /// How many mutations it has.
    pub count: u64,
}

/// A place in a turn to go back to.
#[derive(Debug, Clone, Copy)]
pub struct Savepoint {
    pub mutations: usize,
    pub rows: usize,
    pub undo: usize,
    pub events: usize,
    /// Commands recorded for the replication stream.
    pub said: usize,
    pub count: u64,
    pub next_gen: u64,
}

impl PendingBatch {
    /// An empty turn for a batch number, undoable.
    pub fn new(batch: u64) -> Self {
        PendingBatch {
            effects: Effects::undoable(),
            batch,
            ..PendingBatch::default()
        }
    }

    /// The empty batch that follows. Under load it will be about as large, so its buffers start at
    /// that size instead of being copied as they double.
    pub(crate) fn successor(&self) -> Self {
        let mut next = PendingBatch::new(self.batch + 1);
        if self.bytes() <= PRESIZED_MAX {
            next.mutations.reserve(self.mutations.len());
            next.effects.rows = WriteBatch::with_capacity(self.effects.rows.len());
            next.effects.undo = self
                .effects
                .undo
                .as_ref()
                .map(Undos::of_same_size)
                .or(next.effects.undo);
        }
        next
    }

    /// Nothing was executed that needs the log.
    pub fn is_empty(&self) -> bool {
        self.mutations.is_empty()
    }

    /// Bytes that the mutations, their rows and their undo steps take.
    #[inline]
    pub fn bytes(&self) -> usize {
        self.mutations.len() + self.effects.weight()
    }

    /// Where the turn stands now.
    pub fn mark(&self, next_gen: u64, said: usize) -> Savepoint {
        Savepoint {
            mutations: self.mutations.len(),
            rows: self.effects.rows.len(),
            undo: self.effects.undo.as_ref().map_or(0, Undos::len),
            events: self.events.len(),
            said,
            count: self.count,
            next_gen,
        }
    }
}
