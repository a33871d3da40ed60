//! Chooses the port at which the service URI reaches the primary of shard 0.
//!
//! The other shards recognize the clients of that URI by [`GUEST_PORT`]. OVN-Kubernetes supports
//! only one target port for a Service, so shard 0 uses that port too.
//!
//! [`GUEST_PORT`]: pontoon_kube::names::GUEST_PORT

use crate::Shared;

/// Which port a primary writes to a slice that may use the guests' port.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Choice {
    #[default]
    ClientPort,
    GuestPort,
    /// The slice keeps the port that it has.
    Unchanged,
}

/// Chooses the guests' port if this is a node of shard 0 that listens there.
pub(crate) fn choose(shared: &Shared) -> Choice {
    if !shared.pod.takes_guests() && shared.guest_server.get().is_some() {
        Choice::GuestPort
    } else {
        Choice::ClientPort
    }
}
