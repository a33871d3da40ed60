//! The limits of this crate, each with what happens when it is reached.

pub(crate) use pontoon_common::limits::*;

/// The same of what a followed Redis tells, whose clients may send more: each counts 32 bytes towards `QUEUED_BYTES_MAX`.
/// Beyond: it is followed no further.
pub const SOURCE_ARGS_MAX: usize = QUEUED_BYTES_MAX / 32;
/// The longest reply of a Redis whose data are taken over, bytes; a line, until it has said that it is one. Beyond: it is given up.
pub const SOURCE_REPLY_LEN_MAX: usize = 2 * BULK_LEN_MAX + LINE_LEN_MAX;
