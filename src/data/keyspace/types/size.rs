//! The real size of an allocation, by jemalloc's size classes.
//!
//! Invariant: `alloc_size(n) >= n`, and the function is monotonic.

/// The largest allocation, in bytes, that jemalloc places in pages shared with other allocations.
pub(crate) const SHARED_PAGE_BLOCK_MAX: usize = 14 * 1024;

/// Returns the number of bytes that jemalloc allocates for a request of `n` bytes. The sizes are 8,
/// then multiples of 16 up to 128, then four per power of two (jemalloc(3), "size classes").
/// Returns 0 if `n` is 0.
pub const fn alloc_size(n: usize) -> usize {
    match n {
        0 => 0,
        1..=8 => 8,
        9..=128 => n.next_multiple_of(16),
        _ => {
            let bits = usize::BITS - (n - 1).leading_zeros();
            n.next_multiple_of(1 << (bits - 3))
        }
    }
}

/// Heap bytes of a vector's buffer.
pub(crate) fn vec_bytes<T>(v: &Vec<T>) -> usize {
    alloc_size(v.capacity() * size_of::<T>())
}

/// Reserves room for `extra` more items, and rounds the capacity up to the allocator's size class.
/// Classes are up to 25% apart, so pushing stays amortized O(1) while little is wasted.
pub(crate) fn reserve_class<T>(v: &mut Vec<T>, extra: usize) {
    let need = v.len() + extra;
    if need > v.capacity() {
        let capacity = alloc_size(need * size_of::<T>()) / size_of::<T>();
        v.reserve_exact(capacity - v.len());
    }
}

/// Shrinks a vector to its size class once more than half of its capacity is unused.
pub(crate) fn shrink_class<T>(v: &mut Vec<T>) {
    if v.capacity() > 16 && v.len() < v.capacity() / 2 {
        v.shrink_to((alloc_size(v.len() * size_of::<T>()) / size_of::<T>()).max(4));
    }
}

/// Returns `bytes` followed by zeros, `len` bytes in all. The kernel supplies large amounts of zeros
/// page by page when they are first used, whereas writing them takes a millisecond per few MiB.
pub(crate) fn zero_padded(bytes: &[u8], len: usize) -> Vec<u8> {
    let mut padded = vec![0; len];
    padded[..bytes.len()].copy_from_slice(bytes);
    padded
}

/// Moves a vector's items to a new block of the same capacity, for defragmentation.
pub(crate) fn relocate<T>(v: &mut Vec<T>) {
    let mut moved = Vec::with_capacity(v.capacity());
    moved.append(v);
    *v = moved;
}

/// Copies a byte string to a new allocation, for defragmentation. A long string is left in place,
/// because it shares no memory page with other allocations.
pub(crate) fn relocate_bytes(bytes: &mut Box<[u8]>) {
    if bytes.len() <= SHARED_PAGE_BLOCK_MAX {
        *bytes = Box::from(&**bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::alloc_size;

    #[test]
    fn classes_are_those_of_jemalloc() {
        let classes = [
            8, 16, 32, 48, 64, 80, 96, 112, 128, 160, 192, 224, 256, 320, 384, 448, 512, 640, 768,
            896, 1024, 1280, 1536, 1792, 2048, 2560, 3072, 3584, 4096, 5120,
        ];
        let mut below = 0;
        for class in classes {
            assert_eq!(alloc_size(below + 1), class);
            assert_eq!(alloc_size(class), class);
            below = class;
        }
        assert_eq!(alloc_size(0), 0);
    }
}
