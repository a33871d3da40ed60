//! The size limits of the write-ahead log, and what happens when they are reached.

pub(crate) use pontoon_common::limits::*;

/// The size of a new log's first segment, in bytes. It is small because startup waits for it.
pub(crate) const LOG_FIRST_SEGMENT_LEN: u32 = 1024 * 1024;
/// The maximum bytes of recent entries kept in memory. Older entries are read from disk; unsynced
/// entries are always kept.
pub(crate) const LOG_CACHE_LEN: usize = 4 * 1024 * 1024;
/// The maximum bytes of entries queued for the log writer. At the limit, the caller of
/// `Log::wait_for_room` waits before it appends more; no client gets an error.
pub(crate) const LOG_QUEUE_LEN: usize = 64 * 1024 * 1024;
/// The size in bytes at which the log writer writes its buffer to the file. A batch that needs
/// several such writes to one segment is still synced only once.
pub(crate) const LOG_WRITE_LEN: usize = 4 * 1024 * 1024;
/// The number of bytes written to the log after which free space is checked, in addition to ten
/// periodic checks a second. At most this many bytes, plus the store's backlog, are written between
/// two checks.
pub(crate) const LOG_SPACE_CHECK_LEN: u64 = 1024 * 1024;
/// The largest vote that the log stores, in bytes.
pub(crate) const LOG_VOTE_LEN: usize = 256;
