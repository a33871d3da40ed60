//! The state that all reconcile passes share, such as the API client and the watched objects, and
//! helpers that publish Kubernetes events.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use k8s_openapi::jiff::Timestamp;
use kube::runtime::reflector::ObjectRef;
use kube::{Api, Resource, ResourceExt};
use parking_lot::Mutex;
use serde_json::json;

use pontoon_kube::Cache;
use pontoon_kube::names::{Names, OPERATOR};

use crate::metrics::Metrics;
use crate::owned::Kind;
use crate::reconcile::Memory;
use crate::shards::Primary;
pub(crate) use crate::watches::Stores;
use crate::watches::Wakes;
use crate::{Options, limits};

/// How often the in-memory state of deleted caches is dropped, which aborts their backup tasks.
const FORGET_INTERVAL: Duration = Duration::from_secs(1);
/// The default value of the `action` field in the operator's Kubernetes events.
const RECONCILE: &str = "Reconcile";
/// How long the API server may take to accept an event.
const EVENT_TIMEOUT: Duration = Duration::from_secs(5);

/// A reference to a cache, and its in-memory state. A reconcile pass holds the lock while it runs.
type MemoryEntry = (ObjectRef<Cache>, Arc<tokio::sync::Mutex<Memory>>);

/// The operator's shared state.
pub(crate) struct Context {
    pub client: kube::Client,
    pub options: Options,
    pub stores: Stores,
    pub metrics: Arc<Metrics>,
    wakes: Wakes,
    /// The primary of each shard, as its last pass has seen it, by the UID of its `Cache`.
    pub shard_primaries: Mutex<HashMap<String, Primary>>,
    /// The in-memory state of each cache. It is keyed by UID, so that a new cache inherits nothing
    /// from a deleted one of the same name.
    memories: Mutex<HashMap<String, MemoryEntry>>,
}

/// The names of a cache's objects.
pub(crate) fn names(cache: &Cache) -> Names<'_> {
    Names {
        cache: cache.metadata.name.as_deref().unwrap_or_default(),
        namespace: cache.metadata.namespace.as_deref().unwrap_or_default(),
    }
}

/// The host names of a cache's service endpoint and of its replica endpoint.
pub(crate) fn hosts(cache: &Cache) -> (String, String) {
    let names = names(cache);
    let options = cache.spec.service.clone().unwrap_or_default();
    let host = |chosen: Option<String>, service: String| {
        chosen.map_or_else(|| names.host(&service), |host| host.to_ascii_lowercase())
    };
    (
        host(options.host, names.primary()),
        host(options.replica_host, names.replica()),
    )
}

/// The wall-clock time in Unix seconds.
pub(crate) fn now_s() -> i64 {
    Timestamp::now().as_second()
}

impl Context {
    pub(crate) fn new(
        client: kube::Client,
        options: Options,
        stores: Stores,
        metrics: Arc<Metrics>,
        wakes: Wakes,
    ) -> Context {
        Context {
            client,
            options,
            stores,
            metrics,
            wakes,
            shard_primaries: Mutex::default(),
            memories: Mutex::default(),
        }
    }

    /// Triggers a reconcile pass over a cache.
    pub(crate) fn wake(&self, cache: &Cache) {
        // If the queue is full, drop the request: every cache is also reconciled periodically.
        let _ = self.wakes.try_send(ObjectRef::from_obj(cache));
    }

    /// The in-memory state that is kept for a cache between passes.
    pub(crate) fn memory(&self, cache: &Cache) -> Arc<tokio::sync::Mutex<Memory>> {
        let mut memories = self.memories.lock();
        let entry = memories.entry(cache.uid().unwrap_or_default());
        let (_, memory) = entry.or_insert_with(|| (ObjectRef::from_obj(cache), Arc::default()));
        memory.clone()
    }

    /// Periodically drops the in-memory state and the metrics of deleted caches. Never returns.
    pub(crate) async fn forget_deleted(&self) {
        loop {
            tokio::time::sleep(FORGET_INTERVAL).await;
            self.memories.lock().retain(|uid, (cache, _)| {
                let current = self.stores.caches.get(cache);
                let exists = current.is_some_and(|c| c.metadata.uid.as_ref() == Some(uid));
                if !exists {
                    let names = Names {
                        cache: &cache.name,
                        namespace: cache.namespace.as_deref().unwrap_or_default(),
                    };
                    self.metrics.report(names, None);
                    self.shard_primaries.lock().remove(uid);
                }
                exists
            });
        }
    }

    /// Returns an API client for objects of kind `K` in the cache's namespace.
    pub(crate) fn api<K>(&self, cache: &Cache) -> Api<K>
    where
        K: Resource<DynamicType = (), Scope = NamespaceResourceScope>,
    {
        Api::namespaced(self.client.clone(), names(cache).namespace)
    }

    /// Reads a Secret in the cache's namespace from the API server.
    pub(crate) async fn secret(&self, cache: &Cache, name: &str) -> anyhow::Result<Option<Secret>> {
        let secret = self.api::<Secret>(cache).get_opt(name).await;
        secret.with_context(|| format!("cannot read the Secret {name}"))
    }

    /// Records a normal event.
    pub(crate) async fn note(&self, cache: &Cache, reason: &str, text: String) {
        let Names {
            cache: name,
            namespace,
        } = names(cache);
        tracing::info!(namespace, cache = name, reason, "{text}");
        self.event(cache, "Normal", reason, RECONCILE, text).await;
    }

    /// Records a warning event.
    pub(crate) async fn warn(&self, cache: &Cache, reason: &str, text: String) {
        self.warn_with_cause(cache, reason, RECONCILE, text).await;
    }

    /// Records a warning event, with the machine-readable `cause` in its `action` field.
    pub(crate) async fn warn_with_cause(
        &self,
        cache: &Cache,
        reason: &str,
        cause: &str,
        text: String,
    ) {
        let Names {
            cache: name,
            namespace,
        } = names(cache);
        tracing::warn!(namespace, cache = name, reason, "{text}");
        self.event(cache, "Warning", reason, cause, text).await;
    }

    /// Creates a Kubernetes event about the cache. This avoids kube's `Recorder`, which merges
    /// events that have the same reason and keeps only the first text.
    async fn event(&self, cache: &Cache, kind: &str, reason: &str, action: &str, mut text: String) {
        text.truncate(text.floor_char_boundary(limits::EVENT_LEN_MAX));
        let now = Timestamp::now();
        let event = json!({
            "metadata": { "name": format!("{}.{:x}", names(cache).cache, now.as_nanosecond()) },
            "regarding": cache.object_ref(&()),
            "eventTime": MicroTime(now),
            "reportingController": OPERATOR,
            "reportingInstance": self.options.identity,
            "action": action,
            "type": kind,
            "reason": reason,
            "note": text,
        });

        let created = tokio::time::timeout(EVENT_TIMEOUT, self.create(cache, Kind::Event, event));
        if let Err(error) = created.await.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            tracing::warn!("cannot record an event: {error:#}");
        }
    }
}
