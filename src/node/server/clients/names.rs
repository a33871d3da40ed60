//! Memory accounting for the names of subscribed channels, subscribed patterns and watched keys.
//!
//! Invariant: a name's memory is charged to its client and to the node for as long as the session
//! holds the name. `Drop` releases the charge, so no code path can forget to release it.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use bytes::Bytes;

use pontoon_common::memory;
use pontoon_engine::command::CommandError;

/// Estimated bytes that one subscription or watched key uses in the session's and the node's
/// tables, in addition to its name.
const NAME_OVERHEAD: usize = 512;
/// Maximum bytes for the subscriptions and watched keys of all clients together, on a node that has
/// no memory budget.
const NODE_BYTES_MAX: usize = 1 << 30;

/// Counts the bytes used by subscribed channel names and watched key names, for one client (`own`)
/// and for all clients of its node (`node`).
pub(crate) struct Names {
    own: AtomicUsize,
    node: Arc<AtomicUsize>,
}

struct Charged {
    name: Box<[u8]>,
    account: Arc<Names>,
}

/// Returns the bytes charged for a name. Its text counts twice, because the session and the node's
/// table each hold a copy.
fn cost(name: &[u8]) -> usize {
    2 * name.len() + NAME_OVERHEAD
}

impl Names {
    pub(super) fn new(node: Arc<AtomicUsize>) -> Arc<Names> {
        let own = AtomicUsize::new(0);
        Arc::new(Names { own, node })
    }

    pub(super) fn bytes(&self) -> usize {
        self.own.load(Relaxed)
    }

    /// Checks that there is memory for the client to subscribe to or watch `names`. The names of
    /// all clients may use a quarter of the plan's memory, and those of one client an eighth.
    pub(crate) fn admit<'a>(
        &self,
        names: impl Iterator<Item = &'a [u8]>,
    ) -> Result<(), CommandError> {
        let limit = memory::quarter_of_plan().unwrap_or(NODE_BYTES_MAX);
        self.admit_within(names.map(cost).sum(), limit)
    }

    fn admit_within(&self, bytes: usize, limit: usize) -> Result<(), CommandError> {
        let (whose, limit) = if bytes == 0 {
            return Ok(());
        } else if self.bytes() + bytes > limit / 2 {
            ("this connection", limit / 2)
        } else if self.node.load(Relaxed) + bytes > limit {
            ("all connections", limit)
        } else if !memory::fits_scratch(bytes) {
            return Err(CommandError::NO_MEMORY);
        } else {
            return Ok(());
        };

        Err(CommandError::text(format!(
            "OOM the subscriptions and watched keys of {whose} would take more than {limit} bytes: \
             unsubscribe, unwatch, or use a larger plan"
        )))
    }

    /// Returns a copy of `name` whose memory is charged to the client and the node until the copy
    /// is dropped.
    pub(crate) fn charge(self: &Arc<Self>, name: &[u8]) -> Bytes {
        memory::pressure::note_growth(cost(name));
        self.own.fetch_add(cost(name), Relaxed);
        self.node.fetch_add(cost(name), Relaxed);
        Bytes::from_owner(Charged {
            name: name.into(),
            account: self.clone(),
        })
    }
}

impl AsRef<[u8]> for Charged {
    fn as_ref(&self) -> &[u8] {
        &self.name
    }
}

impl Drop for Charged {
    fn drop(&mut self) {
        self.account.own.fetch_sub(cost(&self.name), Relaxed);
        self.account.node.fetch_sub(cost(&self.name), Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_count_against_their_client_and_the_node_until_dropped() {
        let node = Arc::<AtomicUsize>::default();
        let [a, b, c] = [(); 3].map(|()| Names::new(node.clone()));
        let one = cost(b"news");
        let refusal = |names: &Names| names.admit_within(one, 2 * one).err().map(|error| error.0);

        let first = a.charge(b"news");
        assert!(refusal(&a).unwrap().contains("this connection"));
        assert_eq!(refusal(&b), None);

        let second = b.charge(b"news");
        assert!(refusal(&c).unwrap().contains("all connections"));

        drop((first, second));
        assert_eq!((refusal(&a), node.load(Relaxed)), (None, 0));
    }
}
