//! Watches the Kubernetes objects that the operator reads, and keeps copies of them in memory. A
//! change to an object *wakes* the affected caches, which means that it triggers their
//! reconciliation.
//!
//! Invariants: apart from caches, machines and network policies, only objects with the operator's
//! label are watched. A change to a cache's status does not trigger its reconciliation, so status
//! updates cannot cause a loop of API requests.

use std::collections::HashMap;
use std::convert::identity;
use std::fmt::Debug;
use std::hash::Hash;
use std::sync::Arc;

use futures_util::StreamExt;
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim, Pod, Secret};
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::api::ApiResource;
use kube::api::{Api, DynamicObject};
use kube::runtime::WatchStreamExt;
use kube::runtime::reflector::store::Writer;
use kube::runtime::reflector::{ObjectRef, Store};
use kube::runtime::watcher::{self, Event, watcher};
use kube::{Client, Resource, ResourceExt};
use serde::de::DeserializeOwned;
use serde_json::json;
use tokio::sync::mpsc;

use pontoon_kube::Cache;
use pontoon_kube::CacheSpec;
use pontoon_kube::names::{OPERATOR, label};
use pontoon_kube::pruning;

use crate::owned::Kind;
use crate::readiness::Readiness;
use crate::{Options, machines};

/// The sender of requests to reconcile a cache.
pub(crate) type Wakes = mpsc::Sender<ObjectRef<Cache>>;

/// The watched objects. They may lag behind the API server.
pub(crate) struct Stores {
    pub caches: Store<Cache>,
    pub machines: Store<Node>,
    pub pods: Store<Pod>,
    pub claims: Store<PersistentVolumeClaim>,
    pub secrets: Store<Secret>,
    /// The network policies that the operator has not created.
    pub foreign_policies: Store<NetworkPolicy>,
    /// The objects of the kinds in [`Kind::WATCHED`], stored untyped.
    pub others: HashMap<Kind, Store<DynamicObject>>,
}

/// The caches that must be reconciled after a watched object has changed.
enum Affected {
    None,
    One(ObjectRef<Cache>),
    All,
}

/// Starts the watches, and returns once each has listed its objects. Every cache is then queued for
/// reconciliation.
pub(crate) async fn start(
    client: &Client,
    options: &Options,
    wakes: &Wakes,
    readiness: &Arc<Readiness>,
) -> Stores {
    let namespace = options.watch_namespace.as_deref();
    let all = watcher::Config::default();
    let caches = Writer::<Cache>::default();
    let watch = Watch {
        caches: caches.as_reader(),
        wakes: wakes.clone(),
        readiness: readiness.clone(),
    };

    // Start the watch of the `Cache` resources last. Until then no cache is known, so the other
    // watches queue no reconcile requests. They could otherwise block on the full queue, because
    // the controller that reads it is not running yet.
    let machine_changed = |old: Option<&Node>, new: &Node| match old {
        Some(old) if machines::same(old, new) => Affected::None,
        _ => Affected::All,
    };
    let trimmed = |mut machine: Node| {
        machines::trim(&mut machine);
        machine
    };
    let nodes = Writer::<Node>::default();
    let machines = nodes.as_reader();
    let api = Api::all(client.clone());
    watch.spawn(api, &all, (nodes, ()), trimmed, machine_changed);

    let foreign = watcher::Config::default().labels(&format!("{}!={OPERATOR}", label::MANAGED_BY));
    let policies = Writer::<NetworkPolicy>::default();
    let foreign_policies = policies.as_reader();
    let api: Api<NetworkPolicy> = scoped(client, namespace);
    let policy_changed = |_: Option<&NetworkPolicy>, _: &NetworkPolicy| Affected::All;
    watch.spawn(api, &foreign, (policies, ()), identity, policy_changed);

    let mut stores = Stores {
        foreign_policies,
        caches: caches.as_reader(),
        machines,
        pods: watch.spawn_owned(scoped(client, namespace), ()),
        claims: watch.spawn_owned(scoped(client, namespace), ()),
        secrets: watch.spawn_owned(scoped(client, namespace), ()),
        others: HashMap::new(),
    };
    for kind in Kind::WATCHED {
        let resource = kind.resource();
        let api = untyped(client, namespace, &resource);
        stores.others.insert(kind, watch.spawn_owned(api, resource));
    }

    // These waits fail only if a store's writer is dropped, which happens only at shutdown.
    let _ = stores.machines.wait_until_ready().await;
    let _ = stores.pods.wait_until_ready().await;
    let _ = stores.claims.wait_until_ready().await;
    let _ = stores.secrets.wait_until_ready().await;
    let _ = stores.foreign_policies.wait_until_ready().await;
    for store in stores.others.values() {
        let _ = store.wait_until_ready().await;
    }

    let api = untyped(client, namespace, &ApiResource::erase::<Cache>(&()));
    watch.spawn(api, &all, (caches, ()), decode, edited);
    let _ = stores.caches.wait_until_ready().await;
    stores
}

fn scoped<K>(client: &Client, namespace: Option<&str>) -> Api<K>
where
    K: Resource<DynamicType = (), Scope = NamespaceResourceScope>,
{
    match namespace {
        Some(namespace) => Api::namespaced(client.clone(), namespace),
        None => Api::all(client.clone()),
    }
}

fn untyped(client: &Client, namespace: Option<&str>, kind: &ApiResource) -> Api<DynamicObject> {
    match namespace {
        Some(namespace) => Api::namespaced_with(client.clone(), namespace, kind),
        None => Api::all_with(client.clone(), kind),
    }
}

/// Converts an untyped object into a `Cache`. An invalid spec is recorded in `spec.unreadable`
/// instead of causing an error, which would stop the watch for all caches. Fields that an
/// older definition has pruned are put back, so that no part of the operator sees them as removed.
pub(crate) fn decode(mut object: DynamicObject) -> Cache {
    let mut spec = object.data["spec"].take();
    let pruning = pruning::restore(&json!(object.metadata), &mut spec, &object.data["status"]);

    let spec = serde_path_to_error::deserialize(spec);
    let spec = spec.unwrap_or_else(|error| CacheSpec {
        unreadable: Some(format!("spec.{error}")),
        ..CacheSpec::default()
    });
    Cache {
        metadata: object.metadata,
        spec: CacheSpec { pruning, ..spec },
        status: serde_json::from_value(object.data["status"].take()).ok(),
    }
}

/// The cache that an object belongs to.
fn owner<K: Resource>(_: Option<&K>, object: &K) -> Affected {
    let labels = object.labels();
    let name = labels.get(label::CACHE).or(labels.get(label::VERIFIES));
    match (name, object.namespace()) {
        (Some(name), Some(namespace)) => Affected::One(ObjectRef::new(name).within(&namespace)),
        _ => Affected::None,
    }
}

/// Returns the cache as affected if it is new or its spec, seal or annotations changed. Any other
/// change affects no cache, except that a change to a shard affects shard 0 of its service.
fn edited(old: Option<&Cache>, new: &Cache) -> Affected {
    let is_same = old.is_some_and(|old| {
        (old.uid(), old.metadata.generation) == (new.uid(), new.metadata.generation)
            && old.annotations() == new.annotations()
            && old.spec.pruning == new.spec.pruning
    });
    match (is_same, &new.spec.shard_of, new.namespace()) {
        (false, ..) => Affected::One(ObjectRef::from_obj(new)),
        (true, Some(first), Some(namespace)) => {
            Affected::One(ObjectRef::new(first).within(&namespace))
        }
        _ => Affected::None,
    }
}

#[derive(Clone)]
struct Watch {
    caches: Store<Cache>,
    wakes: Wakes,
    readiness: Arc<Readiness>,
}

impl Watch {
    /// Watches the objects of one kind that have the operator's label, and returns their store.
    fn spawn_owned<K>(&self, api: Api<K>, kind: K::DynamicType) -> Store<K>
    where
        K: Resource + Clone + Debug + DeserializeOwned + Send + Sync + 'static,
        K::DynamicType: Eq + Hash + Clone + Send + Sync,
    {
        let ours = watcher::Config::default().labels(&format!("{}={OPERATOR}", label::MANAGED_BY));
        let writer = Writer::new(kind.clone());
        let store = writer.as_reader();
        self.spawn(api, &ours, (writer, kind), identity, owner);
        store
    }

    /// Spawns a task that keeps a store current. `affected_by` gets the previous version of an
    /// object, which is `None` if the object was created or deleted.
    fn spawn<Raw, K>(
        &self,
        api: Api<Raw>,
        config: &watcher::Config,
        (mut writer, kind): (Writer<K>, K::DynamicType),
        convert: fn(Raw) -> K,
        affected_by: fn(Option<&K>, &K) -> Affected,
    ) where
        Raw: Resource + Clone + Debug + DeserializeOwned + Send + 'static,
        K: Resource + Clone + Send + Sync + 'static,
        K::DynamicType: Eq + Hash + Clone + Send + Sync,
    {
        let events = watcher(api, config.clone()).default_backoff();
        let events = events.modify(|object| object.meta_mut().managed_fields = None);
        let mut events = events.boxed();
        let watch = self.clone();
        tokio::spawn(async move {
            let store = writer.as_reader();
            let name = K::kind(&kind);
            while let Some(event) = events.next().await {
                let event = match event {
                    Ok(Event::Apply(object)) => Event::Apply(convert(object)),
                    Ok(Event::Delete(object)) => Event::Delete(convert(object)),
                    Ok(Event::InitApply(object)) => Event::InitApply(convert(object)),
                    Ok(Event::Init) => Event::Init,
                    Ok(Event::InitDone) => Event::InitDone,
                    Err(error) => {
                        tracing::warn!(kind = %name, %error, "watch failed; retrying");
                        watch.readiness.note_failure(&name);
                        continue;
                    }
                };
                match event {
                    Event::Init | Event::InitApply(_) => watch.readiness.note_listing(&name),
                    _ => watch.readiness.note_current(&name),
                }

                let affected = match &event {
                    Event::Apply(new) => {
                        let old = store.get(&ObjectRef::from_obj_with(new, kind.clone()));
                        affected_by(old.as_deref(), new)
                    }
                    Event::Delete(object) => affected_by(None, object),
                    Event::InitDone => Affected::All,
                    Event::Init | Event::InitApply(_) => Affected::None,
                };
                writer.apply_watcher_event(&event);
                watch.wake(affected).await;
            }
        });
    }

    async fn wake(&self, affected: Affected) {
        let caches = match affected {
            Affected::None => Vec::new(),
            Affected::One(cache) => Vec::from_iter(self.caches.get(&cache)),
            Affected::All => self.caches.state(),
        };
        for cache in caches {
            // This fails only when the controller has stopped.
            let _ = self.wakes.send(ObjectRef::from_obj(&*cache)).await;
        }
    }
}
