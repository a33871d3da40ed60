//! Returns unused pages of the C library's heap, from which RocksDB allocates, to the system.
//!
//! Invariant: no pointer is passed to or returned from the C library.

#![allow(unsafe_code)]

#[cfg(target_env = "gnu")]
// SAFETY: this is the signature in glibc's malloc.h. The function locks each arena, accepts any
// argument and leaves allocated blocks alone.
unsafe extern "C" {
    safe fn malloc_trim(pad: usize) -> std::ffi::c_int;
}

/// Returns all free heap pages to the system. By itself, glibc returns only those at the end of a
/// heap.
pub(super) fn trim() {
    #[cfg(target_env = "gnu")]
    malloc_trim(0);
}
