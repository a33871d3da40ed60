//! Asks the processor to load memory into its cache before the program needs it.
//!
//! An ordinary load stalls the instructions after it, so few cache misses can overlap. A prefetch
//! instruction does not.
//!
//! Invariant: every prefetched address is derived from a valid reference, and this module never
//! dereferences it.

#![allow(unsafe_code)]

const CACHE_LINE: usize = 64;

/// Prefetches every cache line of `value`. The caller should pass only the start of a large value.
#[inline]
pub fn prefetch<T: ?Sized>(value: &T) {
    let start = std::ptr::from_ref(value).cast::<u8>();
    let len = size_of_val(value);
    let mut offset = 0;
    while offset < len {
        prefetch_line(start.wrapping_add(offset));
        offset += CACHE_LINE;
    }
    // The value may not be aligned to a cache line, so its last byte can be in one more.
    if len > align_of_val(value) {
        prefetch_line(start.wrapping_add(len - 1));
    }
}

/// Prefetches the spare capacity that upcoming small appends to `buffer` will write to. A CPU write
/// to uncached memory delays all later writes, and the processor does not prefetch across pages by
/// itself.
#[inline]
pub fn prefetch_spare(buffer: &mut Vec<u8>) {
    const DISTANCE: usize = 4 * CACHE_LINE;
    const LEN: usize = 2 * CACHE_LINE;
    if let Some(spare) = buffer.spare_capacity_mut().get(DISTANCE..DISTANCE + LEN) {
        prefetch(spare);
    }
}

#[inline]
fn prefetch_line(address: *const u8) {
    #[cfg(target_arch = "x86_64")]
    // SAFETY: a prefetch never faults or changes memory, and every x86-64 processor has SSE.
    unsafe {
        std::arch::x86_64::_mm_prefetch(address.cast(), std::arch::x86_64::_MM_HINT_T0);
    }
    #[cfg(target_arch = "aarch64")]
    // SAFETY: a prefetch never faults or changes memory.
    unsafe {
        std::arch::asm!("prfm pldl1keep, [{}]", in(reg) address, options(nostack, readonly, preserves_flags));
    }
    // On other architectures this is a no-op.
    let _ = address;
}
