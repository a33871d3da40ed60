//! The limits of this crate, each with what happens when it is reached.

pub(crate) use pontoon_common::limits::*;

/// The smallest log cap of a plan with little disk, in bytes: room for a few segments.
pub const LOG_CAP_LEAST: u64 = 512 << 20;
/// Connections that the gateways accept beyond maxclients, so that the node itself refuses them
/// with Redis's error.
pub const GATEWAY_SPARE: u64 = 512;
/// Gateway processes per cluster. A cluster that would need more does not start.
pub const GATEWAY_PROCESSES_MAX: usize = 16;
/// Chunks of a node's data in transit to or from a Docker host. Beyond that, the sender waits.
pub const CARRIED_CHUNKS_MAX: usize = 64;
