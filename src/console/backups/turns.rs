//! Limits backups to one at a time for each service, and to a few in total.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::{OwnedMutexGuard, Semaphore, SemaphorePermit};

use pontoon_backup::job::base_permit;
use pontoon_backup::schedule::Base;
use pontoon_console_provisioning::limits;

/// Limits concurrent backups: a lock for each service, and permits that all services share.
pub struct Turns {
    services: Mutex<HashMap<String, Arc<tokio::sync::Mutex<()>>>>,
    /// Limits the number of services whose log is archived at once.
    pub logs: Semaphore,
    pub(crate) bases: Semaphore,
}

impl Default for Turns {
    fn default() -> Turns {
        Turns {
            services: Mutex::default(),
            logs: Semaphore::new(limits::LOGS_ARCHIVED_MAX),
            bases: Semaphore::new(limits::BASES_TAKEN_MAX),
        }
    }
}

impl Turns {
    /// Locks a service's archive. No other task changes it until the guard is dropped.
    pub async fn of(&self, id: &str) -> OwnedMutexGuard<()> {
        let lock = self.services.lock().entry(id.into()).or_default().clone();
        lock.lock_owned().await
    }

    /// Acquires one of the permits that limit concurrent full backups. Returns `None` if no full
    /// backup is wanted, or if a scheduled one would have to wait for a permit.
    pub async fn base(&self, wanted: Base) -> Option<SemaphorePermit<'_>> {
        base_permit(&self.bases, wanted).await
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
    async fn backups_are_limited_per_service_and_full_backups_in_total() {
        let locks = Turns::default();
        let guard = locks.of("a").await;
        locks.forget("a");
        assert!(locks.of("a").now_or_never().is_none());
        assert!(locks.of("b").now_or_never().is_some());
        drop(guard);
        assert!(locks.of("a").now_or_never().is_some());

        assert!(locks.base(Base::No).await.is_none());
        let mut permits = Vec::new();
        for _ in 0..limits::BASES_TAKEN_MAX {
            permits.push(locks.base(Base::Due).await.unwrap());
        }

        assert!(locks.base(Base::Due).await.is_none());
        assert!(locks.base(Base::Now).now_or_never().is_none());
        assert!(locks.logs.try_acquire().is_ok(), "logs go on");
        drop(permits.pop());
        assert!(locks.base(Base::Now).now_or_never().flatten().is_some());
    }
}
