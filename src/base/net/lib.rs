//! The network layer: TLS, sockets, the transport between nodes, the allow-list and HTTP serving.

pub mod allowlist;
pub mod fd_passing;
pub mod guests;
pub mod http;
mod limits;
pub mod link;
pub mod names;
pub mod outbound;
pub mod region_link;
pub mod shard_directory;
pub mod shard_requests;
pub mod shard_status;
pub mod shard_transport;
pub mod socket;
pub mod tls;
pub mod transport;
pub mod uri;
