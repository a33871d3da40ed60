//! The limits of this crate, each with what happens when it is reached.

pub(crate) use pontoon_common::limits::*;

/// Minimum value of a node's `log_disk_cap_bytes`, however small its disk quota. It leaves room for
/// a few log segments.
pub(crate) const LOG_CAP_LEAST: u64 = 512 << 20;
/// Number of connections that the gateways accept in addition to `maxclients`, so that excess
/// clients reach the node and get Redis's usual error.
pub(crate) const GATEWAY_SPARE: u64 = 512;
/// Maximum number of gateway processes per cluster. A cluster that would need more does not start.
pub(crate) const GATEWAY_PROCESSES_MAX: usize = 16;
/// Maximum number of chunks buffered while a node's data is copied to or from a Docker host. The
/// sender waits while the buffer is full.
pub(crate) const CARRIED_CHUNKS_MAX: usize = 64;
