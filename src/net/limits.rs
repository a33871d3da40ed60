//! The limits of this crate, each with what happens when it is reached.

/// Bytes that a peer connection encrypts before it writes. A batch of many pipelines is then one
/// write and wakes the other node once.
pub const PEER_WRITE_LEN: usize = 256 * 1024;
/// Addresses and CIDR blocks in a service's allow-list. A longer list is rejected.
pub const ALLOWED_MAX: usize = 256;
