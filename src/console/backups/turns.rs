//! Limits backups to one at a time for each service.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;

/// A lock for each service.
#[derive(Default)]
pub(crate) struct Turns {
    services: Mutex<HashMap<String, Arc<tokio::sync::Mutex<()>>>>,
}

impl Turns {
    /// Locks a service's archive. No other task changes it until the guard is dropped.
    pub(crate) async fn of(&self, id: &str) -> OwnedMutexGuard<()> {
        let lock = self.services.lock().entry(id.into()).or_default().clone();
        lock.lock_owned().await
    }

    /// Drops the lock of a deleted service, unless a later shard with the same ID is using it.
    pub(crate) fn forget(&self, id: &str) {
        let mut locks = self.services.lock();
        if locks.get(id).map(Arc::strong_count) == Some(1) {
            locks.remove(id);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn backups_are_limited_per_service() {
        let locks = Turns::default();
        let guard = locks.of("a").await;
        locks.forget("a");
        assert!(locks.of("a").now_or_never().is_none());
        assert!(locks.of("b").now_or_never().is_some());
        drop(guard);
        assert!(locks.of("a").now_or_never().is_some());
    }
}
