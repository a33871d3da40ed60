//! The limits of this crate, each with what happens when it is reached.

/// Relayed sessions that wait to be taken over by a serving thread. Beyond: the relaying node waits.
pub const RELAYS_QUEUED_MAX: usize = 256;
