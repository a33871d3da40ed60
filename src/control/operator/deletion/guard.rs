//! Keeps Kubernetes from deleting a cache's volumes before the operator has archived them.
//!
//! A finalizer keeps the `Cache`. A foreground deletion removes the objects of a `Cache` regardless
//! of that, unless they have another owner, so the backup Secret owns the claims too.
//!
//! Invariant: each change is conditional on the object's `resourceVersion`, because it replaces a
//! list that others also change.

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::ResourceExt;
use kube::api::ObjectMeta;
use serde_json::json;

use pontoon_kube::Cache;
use pontoon_kube::names::deletion::FINALIZER;

use crate::backups::volumes;
use crate::context::{Context, names};
use crate::nodes;
use crate::owned::Kind;
use crate::reconcile::Pass;

impl Pass<'_> {
    /// Guards the volumes from the first time that the cache serves, for as long as it has backups.
    pub(crate) async fn guard_volumes(&self) -> anyhow::Result<()> {
        let ctx = self.ctx;
        let cache = self.cache;
        let has_backups = cache.spec.backup.is_some();
        if has_backups && !self.state.has_served && self.state.previous.is_none() {
            return Ok(());
        }
        set_finalizer(ctx, cache, &cache.metadata, has_backups).await?;

        let keeper = volumes::keeper(ctx, cache).filter(|_| has_backups);
        for claim in nodes::labelled(&ctx.stores.claims, cache) {
            let owner = claim.owner_references().first();
            if owner.map(|owner| &owner.uid) == cache.metadata.uid.as_ref() {
                set_keeper(ctx, cache, &claim, keeper.clone()).await?;
            }
        }
        Ok(())
    }
}

/// Adds or removes the finalizer of `cache`, whose newest known metadata is `meta`.
pub(super) async fn set_finalizer(
    ctx: &Context,
    cache: &Cache,
    meta: &ObjectMeta,
    is_wanted: bool,
) -> anyhow::Result<()> {
    let mut finalizers = meta.finalizers.clone().unwrap_or_default();
    if finalizers.iter().any(|name| name == FINALIZER) == is_wanted {
        return Ok(());
    }
    finalizers.retain(|name| name != FINALIZER);
    finalizers.extend(is_wanted.then(|| FINALIZER.to_string()));

    let metadata = json!({ "resourceVersion": meta.resource_version, "finalizers": finalizers });
    let patch = json!({ "metadata": metadata });
    ctx.patch(cache, Kind::Cache, names(cache).cache, patch)
        .await
}

/// Sets or removes the second owner of a claim.
pub(super) async fn set_keeper(
    ctx: &Context,
    cache: &Cache,
    claim: &PersistentVolumeClaim,
    keeper: Option<OwnerReference>,
) -> anyhow::Result<()> {
    let mut owners = claim.owner_references().to_vec();
    owners.retain(|owner| owner.kind != "Secret");
    owners.extend(keeper);
    if owners == claim.owner_references() {
        return Ok(());
    }

    let version = claim.resource_version();
    let patch = json!({ "metadata": { "resourceVersion": version, "ownerReferences": owners } });
    ctx.patch(cache, Kind::PersistentVolumeClaim, &claim.name_any(), patch)
        .await
}
