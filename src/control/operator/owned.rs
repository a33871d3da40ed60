//! Reads and writes the objects that belong to a cache.
//!
//! Invariants: an object is written only if it differs from the desired content, and never if it
//! does not belong to the cache. If the watch lacks an object, the API server is asked before the
//! object counts as missing, because the watch may lag.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context as _, bail};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1 as core;
use k8s_openapi::api::{discovery, events, networking, policy, rbac};
use kube::api::{Api, ApiResource, DynamicObject, ObjectMeta, Patch, PatchParams, PostParams};
use kube::runtime::reflector::ObjectRef;
use kube::{Resource, ResourceExt};
use serde_json::{Value, json};

use pontoon_kube::Cache;
use pontoon_kube::names::{OPERATOR, label};

use crate::context::{Context, names};

/// The annotation with a digest of an object's desired content.
pub(crate) const DIGEST: &str = "pontoon.dev/digest";

/// The kinds of objects that the operator writes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Kind {
    Cache,
    ConfigMap,
    EndpointSlice,
    Event,
    NetworkPolicy,
    PersistentVolumeClaim,
    Pod,
    PodDisruptionBudget,
    Role,
    RoleBinding,
    Secret,
    Service,
    ServiceAccount,
}

impl Kind {
    /// The kinds that are watched as untyped `DynamicObject`s.
    pub(crate) const WATCHED: [Kind; 8] = [
        Kind::ConfigMap,
        Kind::EndpointSlice,
        Kind::NetworkPolicy,
        Kind::PodDisruptionBudget,
        Kind::Role,
        Kind::RoleBinding,
        Kind::Service,
        Kind::ServiceAccount,
    ];

    pub(crate) fn resource(self) -> ApiResource {
        let erase = match self {
            Kind::Cache => ApiResource::erase::<Cache>,
            Kind::ConfigMap => ApiResource::erase::<core::ConfigMap>,
            Kind::EndpointSlice => ApiResource::erase::<discovery::v1::EndpointSlice>,
            Kind::Event => ApiResource::erase::<events::v1::Event>,
            Kind::NetworkPolicy => ApiResource::erase::<networking::v1::NetworkPolicy>,
            Kind::PersistentVolumeClaim => ApiResource::erase::<core::PersistentVolumeClaim>,
            Kind::Pod => ApiResource::erase::<core::Pod>,
            Kind::PodDisruptionBudget => ApiResource::erase::<policy::v1::PodDisruptionBudget>,
            Kind::Role => ApiResource::erase::<rbac::v1::Role>,
            Kind::RoleBinding => ApiResource::erase::<rbac::v1::RoleBinding>,
            Kind::Secret => ApiResource::erase::<core::Secret>,
            Kind::Service => ApiResource::erase::<core::Service>,
            Kind::ServiceAccount => ApiResource::erase::<core::ServiceAccount>,
        };
        erase(&())
    }
}

/// The content of a Secret.
pub(crate) type Data = BTreeMap<String, String>;

/// Builds the metadata (name, labels and owner reference) for an object that the cache owns.
pub(crate) fn metadata(cache: &Cache, name: &str) -> Value {
    json!({
        "name": name,
        "labels": {
            label::CACHE: names(cache).cache,
            label::MANAGED_BY: OPERATOR,
            "app.kubernetes.io/name": "pontoon",
            "app.kubernetes.io/instance": names(cache).cache,
        },
        "ownerReferences": [cache.controller_owner_ref(&())],
    })
}

/// A short digest, to detect that a value has changed.
pub(crate) fn digest(value: &Value) -> String {
    let hash = xxhash_rust::xxh3::xxh3_64(value.to_string().as_bytes());
    format!("{hash:016x}")
}

/// The text values of a Secret. Certificates, revocation lists and keys in DER become PEM.
pub(crate) fn data_of(secret: &core::Secret) -> Data {
    let text = |value: &ByteString| match pontoon_common::input::decode(&value.0) {
        // Only UTF-16 is converted, so that the operator reads back exactly what it wrote.
        Ok(decoded) if value.0.contains(&0) => decoded,
        Ok(_) => String::from_utf8_lossy(&value.0).into_owned(),
        Err(_) => pontoon_pem::from_der(&value.0)
            .unwrap_or_else(|| String::from_utf8_lossy(&value.0).into_owned()),
    };
    let entries = secret.data.iter().flatten();
    entries.map(|(key, v)| (key.clone(), text(v))).collect()
}

/// Whether `error` is a 409 Conflict. That only means that the cached copy of an object was stale,
/// so the next reconcile pass simply retries.
pub(crate) fn is_conflict(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(kube::Error::Api(status)) if status.code == 409)
}

/// Whether `actual` has every field of `wanted`, with the same value. Extra fields are ignored,
/// because the API server and other controllers add their own.
fn contains(actual: &Value, wanted: &Value) -> bool {
    match (actual, wanted) {
        (_, Value::Null) => true,
        (_, Value::Object(wanted)) => wanted.iter().all(|(key, v)| contains(&actual[key], v)),
        (Value::Array(actual), Value::Array(wanted)) => {
            actual.len() == wanted.len() && actual.iter().zip(wanted).all(|(a, w)| contains(a, w))
        }
        (Value::Null, Value::Array(wanted)) => wanted.is_empty(),
        _ => actual == wanted,
    }
}

/// Removes the fields that are null, which stand for options that are not set.
fn drop_nulls(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, field| !field.is_null());
            fields.values_mut().for_each(drop_nulls);
        }
        Value::Array(items) => items.iter_mut().for_each(drop_nulls),
        _ => {}
    }
}

/// Adds `context` to an API error, and keeps only the server's message instead of the whole
/// response. A conflict keeps its type, so that [`is_conflict`] can recognize it.
pub(crate) fn api_error(error: kube::Error, context: String) -> anyhow::Error {
    match &error {
        kube::Error::Api(status) if status.code != 409 => {
            anyhow::anyhow!("{context}: {}", status.message)
        }
        _ => anyhow::Error::new(error).context(context),
    }
}

impl Context {
    pub(crate) fn dynamic(&self, cache: &Cache, kind: Kind) -> Api<DynamicObject> {
        let namespace = names(cache).namespace;
        Api::namespaced_with(self.client.clone(), namespace, &kind.resource())
    }

    /// Checks that an object belongs to the cache. One that has the cache's labels and no owner,
    /// as after `kubectl delete --cascade=orphan` or a restore of the namespace, is adopted.
    pub(crate) async fn own(
        &self,
        cache: &Cache,
        kind: Kind,
        meta: &ObjectMeta,
    ) -> anyhow::Result<()> {
        let name = meta.name.as_deref().unwrap_or_default();
        let has_label = |key: &str, value: &str| {
            let label = meta.labels.as_ref().and_then(|labels| labels.get(key));
            label.is_some_and(|label| label == value)
        };
        if !has_label(label::MANAGED_BY, OPERATOR) || !has_label(label::CACHE, names(cache).cache) {
            bail!(
                "the {kind:?} {name} exists and does not belong to this cache; delete it, or give \
                 the cache another name"
            );
        }

        match meta.owner_references.iter().flatten().next() {
            Some(owner) if Some(&owner.uid) == cache.metadata.uid.as_ref() => Ok(()),
            Some(_) => bail!("waiting for the {kind:?} {name} of a deleted cache to be removed"),
            None => {
                let owners = &metadata(cache, name)["ownerReferences"];
                let patch = json!({ "metadata": { "ownerReferences": owners } });
                self.patch(cache, kind, name, patch).await
            }
        }
    }

    /// Reads an object from the API server, whoever it belongs to.
    pub(crate) async fn fetch(
        &self,
        cache: &Cache,
        kind: Kind,
        name: &str,
    ) -> anyhow::Result<Option<DynamicObject>> {
        let object = self.dynamic(cache, kind).get_opt(name).await;
        object.map_err(|e| api_error(e, format!("cannot read the {kind:?} {name}")))
    }

    /// Returns an object from the watch's in-memory copy. `kind` must be [`Kind::Cache`] or in
    /// [`Kind::WATCHED`].
    pub(crate) fn watched(
        &self,
        cache: &Cache,
        kind: Kind,
        name: &str,
    ) -> Option<Arc<DynamicObject>> {
        if kind == Kind::Cache {
            let key = ObjectRef::new(name).within(names(cache).namespace);
            let found = self.stores.caches.get(&key)?;
            return serde_json::from_value(json!(*found)).ok().map(Arc::new);
        }

        let key = ObjectRef::new_with(name, kind.resource()).within(names(cache).namespace);
        self.stores.others[&kind].get(&key)
    }

    /// Returns an object from the watch, or else from the API server, and checks that it belongs to
    /// the cache. `kind` must be one that [`Context::watched`] accepts.
    pub(crate) async fn get(
        &self,
        cache: &Cache,
        kind: Kind,
        name: &str,
    ) -> anyhow::Result<Option<Arc<DynamicObject>>> {
        let object = match self.watched(cache, kind, name) {
            None => self.fetch(cache, kind, name).await?.map(Arc::new),
            watched => watched,
        };
        if let Some(object) = &object {
            self.own(cache, kind, &object.metadata).await?;
        }
        Ok(object)
    }

    /// Creates or updates an object to match `wanted`. Fields that others have set are kept.
    pub(crate) async fn apply(
        &self,
        cache: &Cache,
        kind: Kind,
        mut wanted: Value,
    ) -> anyhow::Result<Arc<DynamicObject>> {
        // The digest changes when a field is no longer wanted, which `contains` cannot see.
        wanted["metadata"]["annotations"][DIGEST] = json!(digest(&wanted));
        let name = wanted["metadata"]["name"].as_str().unwrap_or_default();
        let name = name.to_string();

        match self.get(cache, kind, &name).await? {
            Some(actual) if contains(&json!(*actual), &wanted) => Ok(actual),
            _ => {
                let patch = Patch::Apply(to_dynamic(kind, wanted)?);
                let params = PatchParams::apply(OPERATOR).force();
                let api = self.dynamic(cache, kind);
                let applied = api.patch(&name, &params, &patch).await;
                let context = format!("cannot write the {kind:?} {name}");
                applied.map(Arc::new).map_err(|e| api_error(e, context))
            }
        }
    }

    /// Creates an object, or replaces it if `object` has a resource version.
    pub(crate) async fn create(
        &self,
        cache: &Cache,
        kind: Kind,
        object: Value,
    ) -> anyhow::Result<DynamicObject> {
        let object = to_dynamic(kind, object)?;
        let api = self.dynamic(cache, kind);
        let name = object.name_any();
        let params = PostParams {
            field_manager: Some(OPERATOR.into()),
            ..PostParams::default()
        };

        let written = match object.metadata.resource_version {
            Some(_) => api.replace(&name, &params, &object).await,
            None => api.create(&params, &object).await,
        };
        written.map_err(|e| api_error(e, format!("cannot write the {kind:?} {name}")))
    }

    /// Changes some fields of an object, if it still exists.
    pub(crate) async fn patch(
        &self,
        cache: &Cache,
        kind: Kind,
        name: &str,
        patch: Value,
    ) -> anyhow::Result<()> {
        let api = self.dynamic(cache, kind);
        let params = PatchParams::default();
        match api.patch(name, &params, &Patch::Merge(patch)).await {
            Err(kube::Error::Api(status)) if status.is_not_found() => Ok(()),
            Err(e) => Err(api_error(e, format!("cannot change the {kind:?} {name}"))),
            Ok(_) => Ok(()),
        }
    }

    /// Deletes the object with the UID in `meta`, and never a newer object of the same name. With
    /// `force`, a pod is removed without waiting for its kubelet to confirm that it has stopped.
    pub(crate) async fn delete(
        &self,
        cache: &Cache,
        kind: Kind,
        meta: &ObjectMeta,
        force: bool,
    ) -> anyhow::Result<()> {
        let is_forced = meta.deletion_grace_period_seconds == Some(0);
        if meta.deletion_timestamp.is_some() && (is_forced || !force) {
            return Ok(());
        }

        let name = meta.name.as_deref().unwrap_or_default();
        let params = kube::api::DeleteParams {
            grace_period_seconds: force.then_some(0),
            preconditions: Some(kube::api::Preconditions {
                uid: meta.uid.clone(),
                resource_version: None,
            }),
            ..Default::default()
        };
        match self.dynamic(cache, kind).delete(name, &params).await {
            Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409) => Ok(()),
            Err(e) => Err(api_error(e, format!("cannot delete the {kind:?} {name}"))),
            Ok(_) => Ok(()),
        }
    }

    /// Evicts a pod. False if its disruption budget does not allow that now.
    pub(crate) async fn evict(&self, cache: &Cache, pod: &core::Pod) -> anyhow::Result<bool> {
        let name = pod.name_any();
        // kube's own `evict` misspells `deleteOptions`, so its preconditions have no effect.
        let eviction = json!({
            "apiVersion": "policy/v1",
            "kind": "Eviction",
            "metadata": { "name": name },
            "deleteOptions": { "preconditions": { "uid": pod.uid() } },
        });

        let api = self.dynamic(cache, Kind::Pod);
        let params = PostParams::default();
        let evicted = api.create_subresource::<_, Value>("eviction", &name, &params, &eviction);
        match evicted.await {
            Ok(_) => Ok(true),
            Err(kube::Error::Api(status)) if matches!(status.code, 404 | 409 | 429) => Ok(false),
            Err(e) => Err(api_error(e, format!("cannot evict the pod {name}"))),
        }
    }

    /// Reads one of the cache's own Secrets. Returns an empty one if it does not exist yet.
    pub(crate) async fn own_secret(&self, cache: &Cache, name: &str) -> anyhow::Result<OwnSecret> {
        let key = ObjectRef::new(name).within(names(cache).namespace);
        let secret = match self.stores.secrets.get(&key) {
            None => self.secret(cache, name).await?.map(Arc::new),
            watched => watched,
        };
        if let Some(secret) = &secret {
            self.own(cache, Kind::Secret, &secret.metadata).await?;
        }

        let data = secret.as_deref().map(data_of).unwrap_or_default();
        Ok(OwnSecret {
            metadata: secret.map_or_else(|| metadata(cache, name), |s| json!(s.metadata)),
            stored: data.clone(),
            data,
        })
    }
}

/// Adds `apiVersion` and `kind` to an object, and removes its null fields.
fn to_dynamic(kind: Kind, mut object: Value) -> anyhow::Result<DynamicObject> {
    let resource = kind.resource();
    object["apiVersion"] = json!(resource.api_version);
    object["kind"] = json!(resource.kind);
    drop_nulls(&mut object);
    serde_json::from_value(object).with_context(|| format!("invalid {kind:?}"))
}

/// An editable copy of a Secret that the cache owns. It is read, changed and saved within one
/// reconcile pass.
#[derive(Default)]
pub(crate) struct OwnSecret {
    metadata: Value,
    stored: Data,
    data: Data,
}

impl OwnSecret {
    /// The value of a key; empty if there is none.
    pub(crate) fn get(&self, key: &str) -> &str {
        self.data.get(key).map_or("", String::as_str)
    }

    pub(crate) fn set(&mut self, key: &str, value: impl ToString) {
        self.data.insert(key.into(), value.to_string());
    }

    pub(crate) fn remove(&mut self, key: &str) {
        self.data.remove(key);
    }

    /// Writes the Secret if its data has changed. Fails with a conflict if another client has
    /// modified the Secret since it was read.
    pub(crate) async fn save(&mut self, ctx: &Context, cache: &Cache) -> anyhow::Result<()> {
        if self.data != self.stored {
            let secret = json!({ "metadata": self.metadata, "stringData": self.data });
            let written = ctx.create(cache, Kind::Secret, secret).await?;
            self.metadata = json!(written.metadata);
            self.stored = self.data.clone();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_and_foreign_fields_are_not_differences() {
        let wanted = json!({ "ports": [{ "port": 6379 }], "selector": null, "ranges": [] });
        let actual = |ports: Value| json!({ "ports": ports, "clusterIP": "10.0.0.1" });
        let defaulted = json!([{ "port": 6379, "protocol": "TCP" }]);
        assert!(contains(&actual(defaulted), &wanted));
        assert!(!contains(&actual(json!([{ "port": 80 }])), &wanted));
        let extra_port = json!([{ "port": 6379 }, { "port": 7379 }]);
        assert!(!contains(&actual(extra_port), &wanted));
        assert!(!contains(&actual(Value::Null), &wanted));
    }
}
