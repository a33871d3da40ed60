//! Estimates a stream's memory overhead, and defragments streams.
//!
//! Invariant: a chunk's vectors are shrunk when a removal leaves them less than three quarters
//! full. This keeps [`Stream::heap_bytes`], which ignores spare capacity, close to the real usage.

use super::{Chunk, Id, Stream};
use crate::types::size::{SHARED_PAGE_BLOCK_MAX, relocate};

/// The unused bytes in the first B-tree nodes of a stream, of a group and of a consumer. A B-tree
/// allocates room for eleven items on its first insertion, but `heap_bytes` counts only one.
const STREAM_NODE_BYTES: usize = 1120;
const GROUP_NODE_BYTES: usize = 2048;
const CONSUMER_NODE_BYTES: usize = 128;

impl Stream {
    /// Returns the bytes of overhead that [`Stream::heap_bytes`] omits: the first node of each
    /// B-tree, and the average spare capacity of the chunks.
    pub(crate) fn index_bytes(&self) -> usize {
        STREAM_NODE_BYTES
            + self.groups.len() * GROUP_NODE_BYTES
            + self.consumers * CONSUMER_NODE_BYTES
            + self.heap / 16
    }

    /// Defragments the first chunk at or after `cursor` by moving it to new allocations. Returns
    /// the next cursor, or `None` at the end. A small stream is moved whole, with its groups.
    pub(crate) fn relocate(&mut self, cursor: Id) -> Option<Id> {
        if self.heap <= SHARED_PAGE_BLOCK_MAX {
            *self = self.clone();
            return None;
        }

        let (name, chunk) = self.chunks.range_mut(cursor..).next()?;
        relocate(&mut chunk.ids);
        relocate(&mut chunk.ends);
        if chunk.bytes.capacity() <= SHARED_PAGE_BLOCK_MAX {
            relocate(&mut chunk.bytes);
        }
        name.checked_add(1)
    }
}

impl Chunk {
    pub(super) fn shrink(&mut self) {
        shrink(&mut self.ids);
        shrink(&mut self.ends);
        shrink(&mut self.bytes);
    }
}

fn shrink<T>(items: &mut Vec<T>) {
    if items.len() * 4 < items.capacity() * 3 {
        items.shrink_to_fit();
    }
}
