//! The processes in the pods that the operator creates: a node, or a task on its backups.
//!
//! - `node` starts and stops the node and its helper tasks. `pod` builds the node's configuration.
//! - `volume` decides whether a restore or a recovery is needed, and `restore` carries it out.
//!   `copy` fills the volume of a standby region.
//! - `monitor` tracks the node's Raft role and readiness. `probes` reports readiness to the
//!   kubelet, and `slices` writes the EndpointSlices that route the Services.
//! - `addresses` caches the other pods' IP addresses, and `drain` moves clients away before a stop.
//!
//! Invariant: a node that has its data starts, votes and serves without the API server.

mod addresses;
mod archive;
mod copy;
mod drain;
mod monitor;
mod node;
mod pod;
mod probes;
mod restore;
mod slices;
mod termination;
mod uri_port;
mod volume;

use std::sync::{Arc, OnceLock, Weak};

use pontoon_server::Server;

pub use archive::{archive_volume, verify};
pub use node::run as run_node;
pub use termination::{exit_code, report};

/// The state that the tasks of a node's pod share.
struct Shared {
    pod: Arc<pod::Pod>,
    health: Arc<probes::Health>,
    slices: slices::Slices,
    addresses: addresses::AddressBook,
    /// Set once the node listens for guests: the clients that reach a shard through the service
    /// URI.
    guest_server: Arc<OnceLock<Weak<Server>>>,
}
