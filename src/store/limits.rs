//! The limits of this crate, each with what happens when it is reached.

pub(crate) use pontoon_common::limits::*;

/// The most files that RocksDB keeps open. They count toward `FILES_RESERVED`.
pub const STORE_OPEN_FILES_MAX: u64 = 256;
/// Runs that wait for compaction. At the limit, the store waits before it writes another.
pub const STORE_RUNS_MAX: u64 = 32;
/// The size of RocksDB's cache of index and data blocks, in bytes.
pub const STORE_CACHE_BYTES: usize = 8 * 1024 * 1024;
/// The files that a reader of a checkpoint keeps open, besides those that its cursors are in.
pub const READER_OPEN_FILES_MAX: i32 = 32;
