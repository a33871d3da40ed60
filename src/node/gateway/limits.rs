//! The limits of this crate, each with what happens when it is reached.

pub(crate) use pontoon_common::limits::*;

/// Maximum number of connections that are answered with `LOADING` errors during a restore. Further
/// connections wait in the listen backlog.
pub(crate) const LOADING_CONNECTIONS_MAX: usize = 256;
/// The size of each thread's read buffer, in bytes. It is also the maximum amount of data that a
/// connection buffers in each direction when the receiver does not read.
pub(crate) const GATEWAY_CHUNK: usize = 64 * 1024;
/// Maximum bytes that wait unsent in the kernel for each socket of a proxied connection. Further
/// replies stay at the node, which counts them. Bytes in transit are not limited by it.
pub(crate) const UNSENT_BYTES_MAX: u32 = 128 * 1024;
/// Maximum number of accepted connections that are queued for one worker thread. When a queue is
/// full, the listener waits before it accepts more.
pub(crate) const GATEWAY_HANDOVER: usize = 1024;
/// The listen backlog. The kernel caps it at `net.core.somaxconn`.
pub(crate) const ACCEPT_BACKLOG: i32 = 16_384;
/// Timeout for connecting to a node, and for handing a socket off to it. After a timeout, the
/// gateway retries.
pub(crate) const GATEWAY_CONNECT_MAX: std::time::Duration = std::time::Duration::from_secs(1);
