//! The limits of this crate, each with what happens when it is reached.

/// The most arguments of a client that has not authenticated. Beyond: "ERR Protocol error:
/// unauthenticated multibulk length".
pub const UNAUTHENTICATED_ARGS_MAX: usize = 10;
/// The largest argument of a client that has not authenticated, bytes. Beyond: "ERR Protocol error:
/// unauthenticated bulk length".
pub const UNAUTHENTICATED_BULK_LEN_MAX: usize = 16 * 1024;
/// How deep replies may nest for our own reply parser (tools, tests). Beyond: the reply is refused.
pub const REPLY_DEPTH_MAX: usize = 128;
