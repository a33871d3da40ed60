//! The service endpoint: a TCP gateway that routes clients to the primary.
//!
//! - TLS passes through. The gateway holds no key of a client listener and sees no commands.
//! - A new connection goes to the primary. While there is none, a limited number of connections
//!   wait for a limited time.
//! - An optional second listener, the replica endpoint, routes to a standby that is caught up, or
//!   to the primary if there is none.
//! - After a failover, connections to the old primary are closed if that node is unreachable. If it
//!   is running, it forwards their sessions and they stay open.
//! - The gateway takes part in no decision: nodes fail over and serve clients without it.
//!
//! `listen` has the listeners and their threads, and `routing` chooses a connection's node.
//! `handoff` passes sockets to nodes on the same machine, and `proxy` copies the data for other
//! nodes. `loading_responder` answers clients during a restore. The admin client crate tracks which
//! node is the primary.

mod handoff;
pub mod limits;
pub mod listen;
pub mod loading_responder;
mod proxy;
mod routing;

pub use listen::{Gateway, Options};

#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
