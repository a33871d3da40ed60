//! Notifies pages and waiting requests that something that they show may have changed.

use tokio::sync::watch;

/// A counter that increases whenever displayed state changes. Clones share the counter.
#[derive(Clone, Default)]
pub struct Changes(watch::Sender<u64>);

impl Changes {
    pub fn notify(&self) {
        self.0.send_modify(|n| *n += 1);
    }

    pub fn subscribe(&self) -> watch::Receiver<u64> {
        self.0.subscribe()
    }

    /// The number of subscribers.
    pub fn followers(&self) -> usize {
        self.0.receiver_count()
    }
}
