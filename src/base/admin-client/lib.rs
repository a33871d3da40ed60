//! Clients of a cluster's admin port: gRPC calls, Redis commands and a watcher of the topology.
//!
//! Invariant: every connection uses mutual TLS with the cluster's CA.

pub mod clock;
pub mod grpc;
mod limits;
pub mod region;
pub mod reshard;
pub mod resp_client;
#[cfg(test)]
mod tests;
pub mod topology;
mod watcher;

pub use topology::{Address, ObservedNode, Topology};
pub use watcher::Watcher;
