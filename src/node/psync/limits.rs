//! The size and count limits that this crate enforces.

pub(crate) use pontoon_common::limits::*;

/// Maximum number of arguments in a command from a replication source, whose clients may exceed
/// `ARGS_MAX`. Each argument counts 32 bytes towards `QUEUED_BYTES_MAX`. A longer command makes
/// replication fail.
pub(crate) const SOURCE_ARGS_MAX: usize = QUEUED_BYTES_MAX / 32;
/// The longest reply from a source, in bytes. Until the source has answered PING, the limit is one
/// line. A longer reply makes the connection fail.
pub(crate) const SOURCE_REPLY_LEN_MAX: usize = 2 * BULK_LEN_MAX + LINE_LEN_MAX;
/// The largest error of cluster time, in milliseconds, at which a source's absolute expiry times
/// are applied. Beyond it, an import is refused and replication fails.
pub const CLOCK_ERROR_MAX_MS: i64 = 10_000;
