//! Derives a Lua VM's memory limit, and when it runs a full garbage collection, from the node's
//! free memory.

use pontoon_common::limits::SCRIPT_MEMORY_MAX;
use pontoon_common::memory;

use crate::limits::SCRIPT_MEMORY_KEPT;

/// Number of bytes that a script may allocate even if the node has no free memory.
const ALLOWANCE_MIN: usize = 8 * 1024 * 1024;

/// Returns the VM's memory limit in bytes for the next script, given that the VM already uses
/// `used` bytes.
pub(crate) fn limit(used: usize) -> usize {
    shared_limit(used, 1)
}

/// Like [`limit`], for a script that may use only the free memory divided by `divisor`.
pub(crate) fn shared_limit(used: usize, divisor: usize) -> usize {
    // Leave a margin, because Lua counts neither allocator rounding nor the old block of a table
    // that is being resized.
    let allowance = (memory::recently_free() / 3 * 2 / divisor).max(ALLOWANCE_MIN);
    SCRIPT_MEMORY_MAX.min(used.saturating_add(allowance))
}

/// Whether the VM needs a full garbage collection. `live` is its size in bytes after the previous
/// full collection, and `used` its size now.
///
/// A collection takes time in proportion to `live`, so it is delayed until a proportional amount of
/// garbage has accumulated, however little memory is free. The amortized cost to each script then
/// depends only on what that script allocated.
pub(crate) fn needs_collection(live: usize, used: usize, limit: usize) -> bool {
    let tolerated = (limit.saturating_sub(live) / 2).max(live / 2);
    let near_maximum = SCRIPT_MEMORY_MAX.saturating_sub(live) / 2;
    used.saturating_sub(live)
        > tolerated
            .clamp(ALLOWANCE_MIN, SCRIPT_MEMORY_KEPT)
            .min(near_maximum)
}

/// Returns freed memory to the OS and remeasures the node's free memory, so that the next script's
/// limit reflects it. Does so only if a garbage collection has freed many bytes and the node is
/// short of memory.
pub(crate) fn release_freed(freed: usize, limit: usize) {
    if limit < SCRIPT_MEMORY_MAX && freed > 2 * ALLOWANCE_MIN {
        let _ = memory::purge();
        memory::relieve();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_node_collects_for_garbage_and_not_for_cached_scripts() {
        for live in [1 << 20, 20 << 20, 120 << 20] {
            let limit = live + ALLOWANCE_MIN;
            assert!(!needs_collection(live, live + 100_000, limit));
            assert!(needs_collection(live, 2 * live + ALLOWANCE_MIN, limit));
        }
    }
}
