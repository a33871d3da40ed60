//! The limits of this crate, each with what happens when it is reached.

pub(crate) use pontoon_common::limits::*;

/// Connections to what answers for a service that is being restored. Beyond: they wait in the listen backlog.
pub const STAND_IN_CONNECTIONS_MAX: usize = 256;
/// The gateway's read buffer, one a thread, and the most it keeps for a client that does not read, bytes each way.
pub const GATEWAY_CHUNK: usize = 64 * 1024;
/// Accepted connections on their way to a thread of the gateway.
pub const GATEWAY_HANDOVER: usize = 1024;
/// Connections that the kernel holds for a listener until they are accepted (cut by net.core.somaxconn).
pub const ACCEPT_BACKLOG: i32 = 16_384;
/// How long the gateway waits for a primary to accept a connection before it tries again.
pub const GATEWAY_CONNECT_MAX: std::time::Duration = std::time::Duration::from_secs(1);
