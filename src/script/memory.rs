//! Fits a Lua VM's memory limit to the node's free memory.

use pontoon_common::limits::SCRIPT_MEMORY_MAX;
use pontoon_common::memory;

/// Bytes that a script may allocate however little memory the node has free.
const ALLOWANCE_MIN: usize = 8 * 1024 * 1024;

/// The limit for a script that is about to run in a VM of `used` bytes.
pub fn limit(used: usize) -> usize {
    // Lua does not count size classes, nor the old block while a table is moved.
    let allowance = (memory::recently_free() / 3 * 2).max(ALLOWANCE_MIN);
    SCRIPT_MEMORY_MAX.min(used.saturating_add(allowance))
}

/// Lets the next script use what a garbage collection has just freed.
pub fn collected(limit: usize) {
    if limit < SCRIPT_MEMORY_MAX {
        let _ = memory::purge();
        memory::relieve();
    }
}
