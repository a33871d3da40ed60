//! Items that exist only because a past release exported them.

/// Has no effect, because every allocation respects `SCRIPT_MEMORY_MAX`.
pub const SCRIPT_UNBOUNDED_MAX: usize = 256 * 1024;
