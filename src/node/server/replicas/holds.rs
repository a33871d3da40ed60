//! Holds back writes and transactions while an export takes a checkpoint of every shard.
//!
//! The exporter starts a hold on each shard, and waits with DBSIZE until the parts that are already
//! prepared there have finished. Only then does it ask any shard for a copy. A shard's hold ends
//! with its checkpoint. All checkpoints therefore have the data of the moment at which the last
//! hold started.
//!
//! Invariant: a copy for a joined file is refused unless its hold has lasted until its checkpoint.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::clients::Client;

/// The longest time for which an export delays writes.
const HOLD_MAX: Duration = Duration::from_secs(5);

struct Hold {
    client: Weak<Client>,
    /// The `Engine::era` at its start.
    era: u64,
    since: Instant,
}

impl Hold {
    fn is_active(&self) -> bool {
        self.since.elapsed() < HOLD_MAX && self.client.strong_count() > 0
    }
}

/// The holds of this node; at most one for each session. Use them under the engine's lock.
#[derive(Default)]
pub(crate) struct Holds(Mutex<Vec<Hold>>);

impl Holds {
    pub(crate) fn start(&self, client: &Arc<Client>, era: u64) {
        self.end(client, era);
        self.0.lock().push(Hold {
            client: Arc::downgrade(client),
            era,
            since: Instant::now(),
        });
    }

    /// Ends a client's hold, and returns whether it has lasted until now.
    pub(super) fn end(&self, client: &Arc<Client>, era: u64) -> bool {
        let mut holds = self.0.lock();
        holds.retain(Hold::is_active);

        let client = Arc::downgrade(client);
        let index = holds.iter().position(|hold| hold.client.ptr_eq(&client));
        index.is_some_and(|index| holds.swap_remove(index).era == era)
    }

    /// Whether writes, and the steps of transactions across shards, must wait.
    pub(crate) fn delays_writes(&self) -> bool {
        self.0.lock().iter().any(Hold::is_active)
    }
}
