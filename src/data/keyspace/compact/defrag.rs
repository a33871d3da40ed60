//! Active defragmentation: copies values that have their own heap allocations to new allocations.
//! Values that are packed into slabs do not fragment.
//!
//! jemalloc serves a new block from its oldest page that has room. Copying every block therefore
//! empties the sparsely used pages, provided that the calling thread has no allocation cache.
//!
//! Invariants: each step copies a bounded amount of memory and changes no data. A pass may skip a
//! key, or visit it twice, if the key moves to another slot between two steps.

use super::table::Handle;
use crate::Keyspace;
use crate::value::{Entry, Value};

/// A value of up to this many bytes is copied in one step.
const WHOLE_VALUE_MAX: usize = 64 * 1024;

/// The progress of one defragmentation pass over all databases.
#[derive(Default)]
pub struct DefragPass {
    db: u32,
    slab: usize,
    slot: usize,
    /// Where the next step resumes: within the current large value or, once all slabs have been
    /// visited, within the database's hash index.
    cursor: u128,
}

impl DefragPass {
    /// Copies the next value, or part of one. Returns `false` when the pass is complete.
    pub fn step(&mut self, keyspace: &mut Keyspace) -> bool {
        let db = self.db as usize;
        let Some(table) = keyspace.compact.tables_mut().get_mut(db) else {
            return false;
        };

        if self.slab < table.slabs.len() {
            let handle = Handle::new(self.slab, self.slot);
            let cursor = std::mem::take(&mut self.cursor);
            match table.edit(handle, |entry| relocate(entry, cursor)) {
                Some(Some(cursor)) => self.cursor = cursor,
                Some(None) => self.slot += 1,
                None => {
                    self.slab += 1;
                    self.slot = 0;
                }
            }
        } else if let Some(cursor) = table.index.relocate(self.cursor as usize, |_| {}) {
            self.cursor = cursor as u128;
        } else {
            *self = DefragPass {
                db: self.db + 1,
                ..DefragPass::default()
            };
        }

        keyspace.dbs[db].bytes = table.bytes();
        true
    }
}

/// Copies an entry, or the part of a large one at `cursor`, to new allocations. Returns the cursor
/// of the next part, or `None` when the entry is done.
fn relocate(entry: &mut Entry, cursor: u128) -> Option<u128> {
    if cursor == 0 {
        entry.key.relocate();
    }

    let is_small = entry.value_bytes() <= WHOLE_VALUE_MAX;
    let next = match &mut entry.value {
        // A long string shares no memory page with other values, so moving it would free nothing.
        Value::Long(_) | Value::LongModule(_) => None,
        Value::Stream(stream) => return stream.data.relocate(cursor),
        Value::List(list) if !is_small => list.data.relocate(cursor as usize),
        Value::Set(set) if !is_small => set.data.relocate(cursor as usize),
        Value::Hash(hash) if !is_small => hash.data.relocate(cursor as usize),
        Value::ZSet(zset) if !is_small => zset.data.relocate(cursor as usize),
        value @ (Value::Str(_)
        | Value::Module(_)
        | Value::List(_)
        | Value::Set(_)
        | Value::Hash(_)
        | Value::ZSet(_)) => {
            *value = value.clone();
            None
        }
    };
    next.map(|cursor| cursor as u128)
}
