//! The limits of this crate, each with what happens when it is reached.

pub(crate) use pontoon_common::limits::*;

/// Connections to the `LOADING` responder during a restore. Further connections wait in the listen
/// backlog.
pub const LOADING_CONNECTIONS_MAX: usize = 256;
/// The size of each thread's read buffer, and the most that is buffered per direction for a peer
/// that does not read, in bytes.
pub const GATEWAY_CHUNK: usize = 64 * 1024;
/// Accepted connections that are queued for one worker thread.
pub const GATEWAY_HANDOVER: usize = 1024;
/// The listen backlog. The kernel caps it at `net.core.somaxconn`.
pub const ACCEPT_BACKLOG: i32 = 16_384;
/// How long the gateway waits for the primary to accept a connection before it retries.
pub const GATEWAY_CONNECT_MAX: std::time::Duration = std::time::Duration::from_secs(1);
