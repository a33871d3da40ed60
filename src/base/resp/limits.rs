//! The size and count limits that this crate enforces.

/// The maximum number of arguments before authentication. More fail with "ERR Protocol error:
/// unauthenticated multibulk length".
pub(crate) const UNAUTHENTICATED_ARGS_MAX: usize = 10;
/// The largest argument before authentication, in bytes. A larger one fails with "ERR Protocol
/// error: unauthenticated bulk length".
pub(crate) const UNAUTHENTICATED_BULK_LEN_MAX: usize = 16 * 1024;
/// Maximum nesting depth of a parsed reply. A deeper reply fails with `ValueError::TooDeep`.
pub(crate) const REPLY_DEPTH_MAX: usize = 128;
