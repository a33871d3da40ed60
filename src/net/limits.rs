//! The limits of this crate, each with what happens when it is reached.

/// Bytes that a connection between nodes encrypts before it writes them: the batch of many pipelines is one write, for which
/// the other node wakes once.
pub const PEER_WRITE_LEN: usize = 256 * 1024;
/// Addresses and blocks of a service's allow-list. Beyond: the list is refused.
pub const ALLOWED_MAX: usize = 256;
