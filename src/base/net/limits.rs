//! The size and count limits that this crate enforces.

/// Maximum number of bytes that a peer connection's TLS layer buffers before writing. A large
/// replication batch then takes one write, and wakes the other node only once.
pub const PEER_WRITE_LEN: usize = 256 * 1024;
/// Maximum number of addresses and CIDR blocks in a service's allow-list. A longer list is
/// rejected.
pub const ALLOWED_MAX: usize = 256;
