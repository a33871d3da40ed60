//! How a gateway and a node agree on *guests*: the clients of the service URI that a shard other
//! than 0 serves.
//!
//! Invariant: a gateway marks a client as a guest only after an offer, which older nodes never make.

use std::time::Duration;

/// The destination port in the PROXY header of a guest. No listener can have this port.
pub const HEADER_PORT: u16 = 0;
/// The bit that marks a guest in the number of a passed socket.
pub const HANDOFF_BIT: u64 = 1 << 63;

/// The destination port in a PROXY header with which a gateway asks for a node's offers. The node
/// then sends a byte in each [`OFFER_INTERVAL`]: 1 if it takes new guests, and otherwise 0.
pub const OFFERS_PORT: u16 = 1;
pub const OFFER_INTERVAL: Duration = Duration::from_millis(200);
