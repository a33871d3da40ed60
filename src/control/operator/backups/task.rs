//! The state that the background tasks of one cache share.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use kube::ResourceExt;
use parking_lot::Mutex;

use pontoon_backup::{ManifestCache, now_ms};
use pontoon_kube::Cache;
use pontoon_kube::launch::ArchiveSource;

use super::access::Access;
use super::error::Error;
use super::forks;
use super::ledger::{Ledger, Stored};
use crate::context::Context;

/// The state that lives as long as the operator manages the cache.
#[derive(Default)]
pub(super) struct Shared {
    pub ledger: Ledger,
    /// Held by the job that may change the cache's archives.
    pub writing: tokio::sync::Mutex<()>,
    /// Whether this process has already tried to remove the unfinished backup files that earlier
    /// operator processes left.
    pub is_swept: AtomicBool,
    /// The name of the copy of the master key that is known to exist.
    pub key_copy: Mutex<Option<String>>,
    /// The manifest cache of the most recently used archive, keyed by store URL and cluster ID.
    manifests: Mutex<((String, String), Arc<ManifestCache>)>,
}

impl Shared {
    pub(super) fn manifests(&self, source: &ArchiveSource) -> Arc<ManifestCache> {
        let archive = (source.store.clone(), source.timeline.clone());
        let mut known = self.manifests.lock();
        if known.0 != archive {
            *known = (archive, Arc::default());
        }
        known.1.clone()
    }

    /// Makes the next job read and authenticate every manifest again.
    pub(super) fn forget_manifests(&self) {
        self.manifests.lock().1 = Arc::default();
    }
}

/// The context of a background backup task, with the `Cache` resource as of the task's start.
#[derive(Clone)]
pub(super) struct TaskContext {
    pub ctx: Arc<Context>,
    pub cache: Arc<Cache>,
    pub shared: Arc<Shared>,
}

impl TaskContext {
    pub(super) async fn update(&self, change: impl Fn(&mut Stored)) -> Result<Arc<Stored>, Error> {
        let ledger = &self.shared.ledger;
        ledger.update(&self.ctx, &self.cache, change).await
    }

    /// The backup Secret as this process last saw it. Sends no API request.
    pub(super) fn stored(&self) -> Result<Arc<Stored>, Error> {
        let stored = self.shared.ledger.get(&self.ctx, &self.cache)?;
        stored.ok_or_else(|| Error::Other("the cache has no backup record".into()))
    }

    pub(super) fn is_fork_reading(&self) -> bool {
        let namespace = self.cache.namespace();
        forks::are_reading(
            &self.ctx,
            namespace.as_deref(),
            &self.cache.name_any(),
            now_ms(),
        )
    }

    pub(super) fn access<'a>(&self, stored: &'a Stored) -> Access<'a> {
        Access {
            secrets: self.ctx.api(&self.cache),
            own: Some(&stored.secret),
            account: stored.record.service_account.as_deref(),
        }
    }

    /// Returns a callback that triggers a reconcile pass over the cache.
    pub(super) fn waker(&self) -> impl FnOnce() + Send + use<> {
        let ctx = self.ctx.clone();
        let cache = self.cache.clone();
        move || ctx.wake(&cache)
    }

    pub(super) async fn note(&self, reason: &str, text: String) {
        self.ctx.note(&self.cache, reason, text).await;
    }

    pub(super) async fn warn(&self, reason: &str, text: String) {
        self.ctx.warn(&self.cache, reason, text).await;
    }
}
