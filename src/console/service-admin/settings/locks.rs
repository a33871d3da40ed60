//! Serializes the changes to each service's settings.
//!
//! Invariant: a lock exists only while a request holds or awaits it, so the console's connection
//! limit also bounds the number of locks and of waiting requests.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use tokio::sync::{Mutex, OwnedMutexGuard};

/// One lock per service, so that an unresponsive service delays no other.
#[derive(Default)]
pub struct SettingsLocks(parking_lot::Mutex<HashMap<String, Weak<Mutex<()>>>>);

impl SettingsLocks {
    /// Waits until no other request is changing the settings of the service `id`.
    pub async fn lock(&self, id: &str) -> OwnedMutexGuard<()> {
        self.of(id).lock_owned().await
    }

    fn of(&self, id: &str) -> Arc<Mutex<()>> {
        let mut locks = self.0.lock();
        locks.retain(|_, lock| lock.strong_count() > 0);

        let lock = locks.get(id).and_then(Weak::upgrade).unwrap_or_default();
        locks.insert(id.into(), Arc::downgrade(&lock));
        lock
    }
}
