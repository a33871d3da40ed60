//! The limits of this crate, each with what happens when it is reached.

pub(crate) use pontoon_common::limits::*;

/// The first segment of a new log is this short, since starting waits for it, bytes.
pub const LOG_FIRST_SEGMENT_LEN: u32 = 1024 * 1024;
/// Recent log entries kept in memory, bytes. Older ones are read from disk; unsynced ones stay anyway.
pub const LOG_CACHE_LEN: usize = 4 * 1024 * 1024;
/// Entries that wait for the log's writer, bytes. Beyond: the proposer waits, no client is refused.
pub const LOG_QUEUE_LEN: usize = 64 * 1024 * 1024;
/// The log's write buffer is written out when it exceeds this, bytes; the sync still comes once.
pub const LOG_WRITE_LEN: usize = 4 * 1024 * 1024;
/// The disk's free space is looked at each time that this much was written to the log, bytes, and ten times a second
/// besides: between two looks no more than this and what the store had waiting can go.
pub const LOG_LOOK_LEN: u64 = 1024 * 1024;
/// A saved vote as the log stores it, bytes.
pub const LOG_VOTE_LEN: usize = 256;
