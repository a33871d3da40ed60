//! The controls of jemalloc for which its crate has no safe interface.
//!
//! Invariant: each control is named with the type that jemalloc's manual gives it, and no pointer
//! into jemalloc leaves this module.

#![allow(unsafe_code)]

use parking_lot::Mutex;
use tikv_jemalloc_ctl::thread::{ThreadLocal, allocatedp, deallocatedp};
use tikv_jemalloc_ctl::{Access, Name, Result, arenas, opt};

use super::HUGE_ALLOCATION;

thread_local! {
    static COUNTERS: Option<(ThreadLocal<u64>, ThreadLocal<u64>)> =
        allocatedp::read().ok().zip(deallocatedp::read().ok());
}

/// The total bytes that this thread has allocated, and those that it has freed.
#[inline]
pub fn thread_totals() -> Option<(u64, u64)> {
    let (allocated, freed) = COUNTERS.with(|counters| *counters)?;
    // SAFETY: jemalloc keeps both counters in this thread's static thread-local storage, which
    // outlasts the thread's destructors.
    Some(unsafe { (allocated.get(), freed.get()) })
}

/// Releases the allocator's unused pages to the operating system now. Otherwise jemalloc would
/// release them over ten seconds.
pub fn purge() -> Result<()> {
    // A concurrent call would read the temporary 0 below as the value to restore.
    static PURGING: Mutex<()> = Mutex::new(());
    let _purging = PURGING.lock();

    for arena in 0..arenas::narenas::read()? {
        // Arenas that were never used have no such setting.
        if let Ok(before) = replace_decay_ms(arena, 0) {
            let _ = replace_decay_ms(arena, before);
        }
    }
    Ok(())
}

/// Configures jemalloc to return freed huge blocks to the system immediately. With background
/// threads it would keep them for ten seconds, so every copy of a large value would stay resident
/// long after its use.
pub(super) fn release_huge_allocations_at_once() {
    // Allocate one huge block, because jemalloc creates the arena for such blocks on first use.
    // That arena's index follows those of the ordinary arenas.
    drop(std::hint::black_box(Vec::<u8>::with_capacity(
        HUGE_ALLOCATION,
    )));
    if let Err(error) = opt::narenas::read().and_then(|index| replace_decay_ms(index, 0)) {
        tracing::warn!(%error, "cannot configure the allocator; large blocks are released late");
    }
}

/// Sets how long an arena keeps unused pages, and returns the previous value.
fn replace_decay_ms(arena: u32, ms: isize) -> Result<isize> {
    let name = format!("arena.{arena}.dirty_decay_ms\0");
    // SAFETY: this control is an `ssize_t`, and jemalloc rejects an invalid index or value.
    unsafe { Name::<isize>::new(name.as_bytes()) }?.update(ms)
}
