//! The limits of this crate, each with what happens when it is reached.

pub(crate) use pontoon_common::limits::*;

/// The size of a new log's first segment, in bytes. It is small because startup waits for it.
pub const LOG_FIRST_SEGMENT_LEN: u32 = 1024 * 1024;
/// Bytes of recent entries kept in memory. Older entries are read from disk; unsynced entries are
/// always kept.
pub const LOG_CACHE_LEN: usize = 4 * 1024 * 1024;
/// Bytes of entries that wait for the writer. At the limit the proposer waits; no client is
/// refused.
pub const LOG_QUEUE_LEN: usize = 64 * 1024 * 1024;
/// The write buffer is written out when it exceeds this many bytes. There is still only one sync.
pub const LOG_WRITE_LEN: usize = 4 * 1024 * 1024;
/// Free space is checked after this many bytes of log, as well as ten times a second. At most this
/// much, plus the store's backlog, is written between two checks.
pub const LOG_LOOK_LEN: u64 = 1024 * 1024;
/// The largest vote that the log stores, in bytes.
pub const LOG_VOTE_LEN: usize = 256;
