//! One Kubernetes region. Keeps an in-memory copy (the mirror) of the region's `Cache` resources
//! and their events, updated by two watches, and adds caches to the database if they are missing
//! from it.
//!
//! Invariant: the mirror is emptied when its watch fails. Reads of a `Cache` then go to the API
//! server, so callers get the actual error instead of stale data.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::Notify;

use pontoon_common::backoff::doubling;
use pontoon_console_provisioning::catalog::kubernetes::RegionConfig;
use pontoon_console_provisioning::limits::{CACHE_EVENTS_MAX, CACHES_MIRRORED_MAX};
use pontoon_console_service_state::status_cache::StatusCache;

use crate::api::{Api, ApiError, Change, Watched};
use crate::events::{self, CacheEvent};
use crate::manifest::Resource;

/// The delay before a watch is restarted. It doubles while the watch keeps failing.
const RETRY_DELAY: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(15);

pub(crate) struct Cluster {
    pub cloud: String,
    pub region: String,
    pub api: Api,
    caches: Mutex<Mirror<Arc<Resource>>>,
    /// The Kubernetes events of each `Cache`, keyed by event UID.
    events: Mutex<Mirror<BTreeMap<String, CacheEvent>>>,
    /// Notified each time the watch has completed its initial list of `Cache` resources.
    listed: Notify,
}

/// An in-memory copy of watched Kubernetes objects, keyed by the name of their `Cache`.
struct Mirror<T> {
    is_complete: bool,
    items: HashMap<String, T>,
}

impl<T> Default for Mirror<T> {
    fn default() -> Self {
        Mirror {
            is_complete: false,
            items: HashMap::new(),
        }
    }
}

impl<T> Mirror<T> {
    fn has_room_for(&self, name: &str) -> bool {
        self.items.len() < CACHES_MIRRORED_MAX || self.items.contains_key(name)
    }
}

impl Cluster {
    pub(crate) fn new(cloud: String, region: String, config: RegionConfig) -> Cluster {
        Cluster {
            cloud,
            region,
            api: Api::new(config),
            caches: Mutex::default(),
            events: Mutex::default(),
            listed: Notify::new(),
        }
    }

    pub(crate) fn config(&self) -> &RegionConfig {
        &self.api.config
    }

    /// Returns the in-memory copy of a `Cache`, which may be slightly out of date.
    pub(crate) fn cache(&self, name: &str) -> Option<Arc<Resource>> {
        self.caches.lock().items.get(name).cloned()
    }

    /// Reads a `Cache` from the in-memory mirror if that copy has at least this `generation`, and
    /// otherwise from the API server.
    pub(crate) async fn read(
        &self,
        name: &str,
        generation: i64,
    ) -> Result<Option<Arc<Resource>>, ApiError> {
        match self.cache(name) {
            Some(cache) if cache.generation >= generation => Ok(Some(cache)),
            _ => Ok(self.api.cache(name).await?.map(Arc::new)),
        }
    }

    /// Returns all events about a `Cache`, oldest first, or `None` until the watch has listed them.
    pub(crate) fn events(&self, name: &str) -> Option<Vec<CacheEvent>> {
        let mirror = self.events.lock();
        let cache_events = mirror.items.get(name).into_iter().flat_map(|e| e.values());
        let mut events: Vec<CacheEvent> = cache_events.cloned().collect();
        events.sort_by_key(CacheEvent::order);
        mirror.is_complete.then_some(events)
    }

    pub(crate) async fn keep_watching(&self, status_cache: &StatusCache, kind: Watched) {
        let mut failures = 0;
        loop {
            let started = Instant::now();
            let mut report = |change| {
                let changed = match kind {
                    Watched::Caches => self.cache_changed(change),
                    Watched::Events => self.event_changed(change),
                };
                if let Some(name) = changed {
                    status_cache.wake(&name);
                }
            };

            let error = self.api.watch(kind, &mut report).await;
            match kind {
                Watched::Caches => *self.caches.lock() = Mirror::default(),
                Watched::Events => *self.events.lock() = Mirror::default(),
            }

            // A healthy watch also fails occasionally, when its resource version expires.
            let has_worked = started.elapsed() > RETRY_DELAY_MAX * 2;
            failures = if has_worked { 0 } else { failures + 1 };
            if failures == 1 {
                let cloud = &self.cloud;
                let region = &self.region;
                tracing::warn!(cloud, region, what = ?kind, %error, "cannot watch the region");
            }
            tokio::time::sleep(doubling(RETRY_DELAY, RETRY_DELAY_MAX, failures)).await;
        }
    }

    /// Applies a watch notification to the mirrored caches. Returns the name of the changed cache.
    fn cache_changed(&self, change: Change) -> Option<String> {
        let name_of = |object: &Value| object["metadata"]["name"].as_str().map(String::from);
        let mut mirror = self.caches.lock();
        match change {
            Change::Listed => {
                mirror.is_complete = true;
                self.listed.notify_one();
                None
            }
            Change::Deleted(object) => {
                let name = name_of(&object)?;
                mirror.items.remove(&name);
                Some(name)
            }
            Change::Applied(object) => {
                let name = name_of(&object).filter(|name| mirror.has_room_for(name))?;
                match Resource::parse(object) {
                    Some(cache) => mirror.items.insert(name.clone(), Arc::new(cache)),
                    None => mirror.items.remove(&name),
                };
                Some(name)
            }
        }
    }

    /// Applies a watch notification to the mirrored events. If an event was added or updated,
    /// returns the name of its cache.
    fn event_changed(&self, change: Change) -> Option<String> {
        let mut mirror = self.events.lock();
        match change {
            Change::Listed => {
                mirror.is_complete = true;
                None
            }
            Change::Deleted(object) => {
                let (name, event) = events::parse(&object)?;
                let cache_events = mirror.items.get_mut(&name)?;
                cache_events.remove(&event.uid);
                if cache_events.is_empty() {
                    mirror.items.remove(&name);
                }
                None
            }
            Change::Applied(object) => {
                let (name, event) = events::parse(&object)?;
                if !mirror.has_room_for(&name) {
                    return None;
                }

                let cache_events = mirror.items.entry(name.clone()).or_default();
                cache_events.insert(event.uid.clone(), event);
                if cache_events.len() > CACHE_EVENTS_MAX {
                    let oldest = cache_events
                        .values()
                        .min_by_key(|event| event.order())?
                        .uid
                        .clone();
                    cache_events.remove(&oldest);
                }
                Some(name)
            }
        }
    }

    /// Waits until the caches have been listed completely again, and returns them.
    pub(crate) async fn next_listing(&self) -> Vec<Arc<Resource>> {
        self.listed.notified().await;
        self.caches.lock().items.values().cloned().collect()
    }
}
