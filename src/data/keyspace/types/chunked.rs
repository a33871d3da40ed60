//! A vector that is allocated in fixed-size chunks, so that growing it never copies more than one
//! chunk.
//!
//! Invariants: the items occupy the indexes `0..len`. Every chunk except the first has the capacity
//! `CHUNK_LEN`. All chunks before the one with the last item are full, and at most one empty chunk
//! follows it.

use super::size::{alloc_size, vec_bytes};

/// The number of items in a full chunk.
const CHUNK_LEN: usize = 512;

/// A dense, growable array whose growth has no long pauses.
#[derive(Debug)]
pub(crate) struct Chunked<T> {
    chunks: Vec<Vec<T>>,
    len: usize,
}

impl<T> Default for Chunked<T> {
    fn default() -> Self {
        Self {
            chunks: Vec::new(),
            len: 0,
        }
    }
}

impl<T: Clone> Clone for Chunked<T> {
    fn clone(&self) -> Self {
        // Push the items one by one, because cloning a chunk's `Vec` would not keep its capacity.
        let mut copy = Self::default();
        self.iter().cloned().for_each(|item| copy.push(item));
        copy
    }
}

impl<T> Chunked<T> {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// The item at `index`; panics beyond the end.
    pub(crate) fn at(&self, index: usize) -> &T {
        &self.chunks[index / CHUNK_LEN][index % CHUNK_LEN]
    }

    /// The item at `index`; panics beyond the end.
    pub(crate) fn at_mut(&mut self, index: usize) -> &mut T {
        &mut self.chunks[index / CHUNK_LEN][index % CHUNK_LEN]
    }

    /// Returns up to `LEN` items, starting at index `number * LEN`. Panics if that index is past
    /// the end.
    #[inline]
    pub(crate) fn group<const LEN: usize>(&self, number: usize) -> &[T] {
        const { assert!(CHUNK_LEN.is_multiple_of(LEN)) };
        let rest = &self.chunks[number * LEN / CHUNK_LEN][number * LEN % CHUNK_LEN..];
        &rest[..rest.len().min(LEN)]
    }

    /// Adds an item at the end.
    pub(crate) fn push(&mut self, item: T) {
        let chunk = self.len / CHUNK_LEN;
        if chunk == self.chunks.len() {
            self.chunks.push(if chunk == 0 {
                Vec::new()
            } else {
                Vec::with_capacity(CHUNK_LEN)
            });
        }

        let chunk = &mut self.chunks[chunk];
        if chunk.len() == chunk.capacity() {
            // Only the first chunk can get here. It grows gradually, so that a short vector uses
            // little memory.
            let capacity = (chunk.len() + chunk.len() / 2).clamp(2, CHUNK_LEN);
            chunk.reserve_exact(capacity - chunk.len());
        }

        chunk.push(item);
        self.len += 1;
    }

    /// Removes and returns the last item.
    pub(crate) fn pop(&mut self) -> Option<T> {
        let last = self.len.checked_sub(1)?;
        let chunk = &mut self.chunks[last / CHUNK_LEN];
        let item = chunk.pop();
        self.len = last;
        if last < CHUNK_LEN && chunk.capacity() > 8 && last < chunk.capacity() / 4 {
            chunk.shrink_to(chunk.capacity() / 2);
        }
        self.chunks.truncate(self.len.div_ceil(CHUNK_LEN) + 1);
        item
    }

    /// Removes the item at `index`, and moves the last item there. Panics beyond the end.
    pub(crate) fn swap_remove(&mut self, index: usize) -> T {
        let last = self.pop().expect("swap_remove needs an item");
        if index == self.len {
            last
        } else {
            std::mem::replace(self.at_mut(index), last)
        }
    }

    /// All items, in order of index.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &T> {
        self.chunks.iter().flatten()
    }

    /// The heap bytes of the chunks, excluding the items' own allocations.
    pub(crate) fn heap_bytes(&self) -> usize {
        match self.chunks.first() {
            None => 0,
            Some(first) => {
                vec_bytes(&self.chunks)
                    + vec_bytes(first)
                    + (self.chunks.len() - 1) * alloc_size(CHUNK_LEN * size_of::<T>())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Chunked;

    #[test]
    fn behaves_as_a_vector() {
        let mut ours = Chunked::default();
        let mut model = Vec::new();
        for i in 0..5000usize {
            ours.push(i);
            model.push(i);
        }

        for step in 0..4990usize {
            let at = step * 7919 % model.len();
            assert_eq!(ours.swap_remove(at), model.swap_remove(at));
            assert_eq!(ours.len(), model.len());
            if step % 500 == 0 {
                assert!(ours.iter().eq(model.iter()));
            }
        }

        assert!(ours.iter().eq(model.iter()));
        assert!(ours.heap_bytes() < 10_000, "{}", ours.heap_bytes());
        assert!(ours.clone().iter().eq(model.iter()));
        while let Some(item) = ours.pop() {
            assert_eq!(Some(item), model.pop());
        }
        assert_eq!((model.len(), ours.len()), (0, 0));
    }
}
