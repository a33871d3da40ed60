//! The limits of this crate, each with what happens when it is reached.

pub(crate) use pontoon_common::limits::*;

/// The same where a plan has little disk, bytes: room for a few segments.
pub const LOG_CAP_LEAST: u64 = 512 << 20;
/// Connections that the gateways take beyond maxclients, so that the node itself refuses those with Redis's error.
pub const GATEWAY_SPARE: u64 = 512;
/// Gateway processes that `pontoon dev` starts at most.
pub const GATEWAY_PROCESSES_MAX: usize = 16;
/// Chunks of a node's data on their way to a Docker engine; each is what was read at once. Beyond: packing waits.
pub const CARRIED_CHUNKS_MAX: usize = 64;
