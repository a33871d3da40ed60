//! The stable address: a TCP gateway that follows the leader.
//!
//! - TLS passes through: the gateway holds no key of a client listener and sees no command.
//! - A new connection goes to the primary that serves; while there is none it waits, bounded in time and number.
//! - After a failover, connections to the old primary are cut where that node does not answer. Where it lives it
//!   relays (`server/`), and its connections stay.
//! - It is in the path of no decision: nodes fail over and serve without it.
//!
//! `operator` connects to a node's Admin service, `talk` speaks Redis's protocol there; `watch` follows it at every node; `view`
//! decides, purely, where connections go and which end; `hand` hands them to nodes of this machine, `pump` moves the bytes of
//! others; `listen` is the listener and its threads; `stand_in` answers while a service is restored.

mod handoff;
pub mod limits;
pub mod listen;
pub mod loading_responder;
mod proxy;

pub use listen::{Gateway, Options};

#[cfg(test)]
mod tests;
