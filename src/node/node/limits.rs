//! The node's queue limit, and what happens when it is reached.

/// The maximum number of forwarded sessions that wait for a client thread. Further sessions are
/// refused, and the forwarding node waits.
pub(crate) const RELAYS_QUEUED_MAX: usize = 256;
