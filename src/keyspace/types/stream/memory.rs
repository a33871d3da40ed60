//! The part of a stream's memory that does not follow from its entries, and its defragmentation.
//!
//! Invariant: a chunk's vectors are at least three quarters full, which keeps the estimate of
//! [`Stream::heap_bytes`] close.

use super::{Chunk, Id, Stream};
use crate::types::size::{SHARED_PAGE_BLOCK_MAX, relocate};

/// A B-tree allocates a node of eleven items for its first one. These are the bytes of such nodes,
/// beyond what `heap_bytes` counts for that item.
const STREAM_NODE_BYTES: usize = 1120;
const GROUP_NODE_BYTES: usize = 2048;
const CONSUMER_NODE_BYTES: usize = 128;

impl Stream {
    /// The bytes that [`Stream::heap_bytes`] leaves out: the first node of each B-tree, and the
    /// average unused end of the chunks' blocks.
    pub(crate) fn index_bytes(&self) -> usize {
        STREAM_NODE_BYTES
            + self.groups.len() * GROUP_NODE_BYTES
            + self.consumers * CONSUMER_NODE_BYTES
            + self.heap / 16
    }

    /// Moves the first chunk from `cursor` on to new blocks, and returns the next cursor. A small
    /// stream is moved whole, with its groups.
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
