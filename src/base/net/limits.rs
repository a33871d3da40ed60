//! The size and count limits that this crate enforces.

/// Maximum number of bytes that a peer connection's TLS layer buffers before writing. A large
/// replication batch then takes one write, and wakes the other node only once.
pub(crate) const PEER_WRITE_LEN: usize = 256 * 1024;
/// Maximum number of bytes that a node reads at once from a peer's gRPC connection or append link.
/// The TLS layer alone reads 4 KiB at a time.
pub(crate) const PEER_READ_LEN: usize = 64 * 1024;
/// Maximum number of addresses and CIDR blocks in a service's allow-list. A longer list is
/// rejected.
pub(crate) const ALLOWED_MAX: usize = 256;
/// Maximum bytes that one channel of a link has sent and its reader has not consumed. At the limit,
/// the channel's writer waits.
pub(crate) const LINK_WINDOW_LEN: usize = 256 * 1024;
/// Number of bytes queued for a link's connection at which the writers of all its channels wait.
pub(crate) const LINK_QUEUE_LEN: usize = 128 * 1024;
/// Maximum number of channels on one link. Further ones are refused.
pub(crate) const LINK_CHANNELS_MAX: usize = pontoon_common::limits::RELAYS_MAX;
/// Maximum number of peers' names whose addresses are kept. The least recently used one is dropped.
pub(crate) const NAMES_MAX: usize = 256;
/// Maximum number of lookups in progress for one name, each of which blocks a thread. Further ones
/// are not started.
pub(crate) const LOOKUPS_MAX: usize = 4;
