//! The limits of this crate, each with what happens when it is reached.

pub(crate) use pontoon_common::limits::*;

/// Files that RocksDB may keep open, at most; within `FILES_RESERVED`.
pub const STORE_OPEN_FILES_MAX: u64 = 768;
/// Runs waiting to be merged above which the store waits before it writes another.
pub const STORE_RUNS_MAX: u64 = 32;
/// Index and data blocks that RocksDB keeps in memory, bytes.
pub const STORE_CACHE_BYTES: usize = 8 * 1024 * 1024;
