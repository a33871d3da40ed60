//! The service endpoint: a TCP gateway that routes clients to the primary.
//!
//! - The gateway does not terminate TLS. It does not have the private key of the certificate that
//!   clients see, and cannot read their commands.
//! - A new connection goes to the primary. While there is no primary, connections wait, subject to
//!   a timeout and the connection limit.
//! - An optional second listener, the replica endpoint, routes to a standby that is caught up, or
//!   to the primary if there is no such standby.
//! - After a failover, connections to the old primary are closed if that node is unreachable. If it
//!   is running as a standby, the connections stay open and it forwards them to the new primary.
//! - In a service with shards, the gateway of shard 0 spreads its clients over all of them.
//! - The gateway plays no part in elections: nodes can fail over and serve clients without it.
//!
//! `listen` has the listeners and their threads, and `routing` chooses a connection's node.
//! `handoff` passes sockets to nodes on the same machine, and `proxy` copies the data for other
//! nodes. `guests` passes sockets to the gateways of other shards. `loading_responder` answers
//! clients during a restore. The admin client crate tracks which node is the primary.

mod guests;
mod handoff;
mod limits;
pub mod listen;
pub mod loading_responder;
mod proxy;
mod routing;

pub use listen::{Gateway, Options};

#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
