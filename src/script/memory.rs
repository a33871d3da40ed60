//! The memory limit of a Lua VM.
//!
//! Invariant: the limit applies whenever script code runs. Allocations that Rust makes for a script
//! outside the limit are small.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use mlua::Lua;

use pontoon_common::limits::SCRIPT_MEMORY_MAX;
use pontoon_common::memory;

use crate::limits::SCRIPT_UNBOUNDED_MAX;

/// Bytes that one value takes in Lua besides its text, at most.
const ITEM: usize = 128;

/// Bytes that a script may allocate however little memory the node has free.
const ALLOWANCE_MIN: usize = 8 * 1024 * 1024;

/// The bound for the script that runs. A node runs one at a time.
static LIMIT: AtomicUsize = AtomicUsize::new(SCRIPT_MEMORY_MAX);

/// Fits the bound to the node's free memory, for a script that is about to run.
pub(super) fn renew(lua: &Lua) -> mlua::Result<()> {
    // Lua does not count size classes, nor the old block while a table is moved.
    let allowance = (memory::recently_free() / 3 * 2).max(ALLOWANCE_MIN);
    let limit = if allowance < SCRIPT_MEMORY_MAX {
        SCRIPT_MEMORY_MAX.min(lua.used_memory() + allowance)
    } else {
        SCRIPT_MEMORY_MAX
    };
    if LIMIT.swap(limit, Relaxed) == limit {
        Ok(())
    } else {
        bound(lua)
    }
}

/// Lets the next script use what a garbage collection has just freed.
pub(super) fn collected() {
    if limit() < SCRIPT_MEMORY_MAX {
        let _ = memory::purge();
        memory::relieve();
    }
}

/// The bound, in bytes.
pub(super) fn limit() -> usize {
    LIMIT.load(Relaxed)
}

/// Sets the bound.
///
/// # Errors
/// mlua's, for a machine that it did not make.
pub fn bound(lua: &Lua) -> mlua::Result<()> {
    lua.set_memory_limit(limit()).map(drop)
}

/// While this is there, allocations are not refused.
pub struct Unbounded<'a>(Option<&'a Lua>);

/// Lifts the bound for values that Rust is about to make, of so many `bytes` of text and so many `items`, if they are few. With
/// the bound mlua makes each by a protected call, since an allocation may be refused: that takes longer than all else a short
/// script does.
pub fn for_small(lua: &Lua, bytes: usize, items: usize) -> Unbounded<'_> {
    let needed = bytes + items * ITEM;
    let small = needed <= SCRIPT_UNBOUNDED_MAX && lua.used_memory() + needed <= limit();
    let lifted = small && lua.set_memory_limit(0).is_ok();
    Unbounded(lifted.then_some(lua))
}

impl Drop for Unbounded<'_> {
    fn drop(&mut self) {
        if let Some(lua) = self.0 {
            // It was set before.
            let _ = bound(lua);
        }
    }
}
