//! Deletes the backups of deleted caches after a grace period.
//!
//! Invariants:
//!
//! - Nothing is deleted until a direct read from the API server confirms that the cache is gone,
//!   because the watch may be stale.
//! - The backup Secret is deleted after the archives that it lists, so an interrupted deletion is
//!   resumed.
//! - An archive is kept if another cache's backup record lists it, and the Secret is kept while
//!   another cache needs its master key.
//! - A removed shard's archives are kept for as long as a restore of its cache can need them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Secret};
use kube::api::{DeleteParams, PostParams, Preconditions};
use kube::{Api, ResourceExt};

use pontoon_backup::now_ms;
use pontoon_control::deletion::Retention;
use pontoon_control::shards::split;
use pontoon_kube::Cache;
use pontoon_kube::names::slice;

use super::access::Access;
use super::error::Error;
use super::forks;
use super::key_copy;
use super::ledger::{BACKUPS_OF, Stored};
use super::record::{GRACE_MS, Record};
use crate::context::Context;

/// How often the cached Secrets are scanned for expired backups. A scan sends no API request.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_secs(5 * 60);
/// Time limit for deleting one cache's backups, so that other deletions are not blocked. The next
/// attempt continues where this one stopped.
const DELETE_TIMEOUT: Duration = Duration::from_secs(10 * 60);

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    StartGrace,
    Delete,
}

/// Returns the next cleanup step for a deleted cache's backups, or `None` during the grace period.
pub(super) fn step(record: &Record, now: u64) -> Option<Step> {
    match record.gone_ms {
        _ if !record.has_backups() => Some(Step::Delete),
        None => Some(Step::StartGrace),
        Some(gone) => (now.saturating_sub(gone) >= GRACE_MS).then_some(Step::Delete),
    }
}

/// Whether `shard` was a shard of `service`, and `service` can still be restored to a time before
/// that shard was removed.
pub(super) fn needs_shard(service: &Record, shard: &Record, now: u64) -> bool {
    let (name, number) = split(&shard.cache);
    let Some(removed_ms) = shard
        .gone_ms
        .filter(|_| number > 0 && name == service.cache)
    else {
        return false;
    };

    let retention = match service.gone_ms {
        None => Retention::Days(service.retention_days),
        Some(_) if step(service, now).is_none() => Retention::Frozen,
        Some(_) => Retention::Ended,
    };
    // A later cache of the same name has no backups from that time.
    let mut windows = service.restorable();
    retention.needs_removed_shard(removed_ms, now)
        && windows.any(|(_, window)| window.from_ms <= removed_ms)
}

/// Watches for the backups of deleted caches, and deletes them when they expire. Never returns.
pub(crate) async fn collect(ctx: Arc<Context>) {
    // When the cleanup last failed for each backup Secret, keyed by the Secret's UID.
    let mut failed: BTreeMap<Option<String>, Instant> = BTreeMap::new();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        failed.retain(|_, at| at.elapsed() < RETRY_DELAY);

        let caches = ctx.stores.caches.state();
        let live: BTreeSet<String> = caches.iter().filter_map(|cache| cache.uid()).collect();
        let is_record = |secret: &Secret| secret.labels().contains_key(BACKUPS_OF);
        let secrets = ctx.stores.secrets.state_filter(is_record);
        let decode = |secret: &Arc<Secret>| Stored::decode((**secret).clone()).ok();
        let records: Vec<Stored> = secrets.iter().filter_map(decode).collect();

        for stored @ Stored { secret, record } in &records {
            let now = now_ms();
            let namespace = secret.metadata.namespace.as_deref();
            if live.contains(&record.uid)
                || step(record, now).is_none()
                || is_needed(&ctx, stored, &records)
                || failed.contains_key(&secret.metadata.uid)
                || record.gone_ms.is_some()
                    && forks::are_reading(&ctx, namespace, &record.cache, now)
            {
                continue;
            }

            let result =
                tokio::time::timeout(DELETE_TIMEOUT, run_step(&ctx, secret, &records)).await;
            if let Err(error) = result.unwrap_or_else(|_| Err(Error::Other("timed out".into()))) {
                let cache = &record.cache;
                tracing::warn!(namespace, cache, %error, "cannot delete a deleted cache's backups");
                failed.insert(secret.uid(), Instant::now());
            }
        }
    }
}

/// Whether a deleted cache's backup Secret must be kept even after the grace period: other backups
/// need its archives or its master key, or a new `Cache` may adopt the orphaned volumes.
fn is_needed(ctx: &Context, stored: &Stored, records: &[Stored]) -> bool {
    let name = stored.secret.name_any();
    let namespace = &stored.secret.metadata.namespace;

    let mut neighbors = records.iter().filter(|other| {
        other.secret.metadata.namespace == *namespace && other.record.uid != stored.record.uid
    });
    let mut timelines = neighbors.clone().flat_map(|other| &other.record.timelines);
    let names_key = |cache: &Cache| {
        let key = cache
            .spec
            .backup
            .as_ref()
            .and_then(|backup| backup.master_key_secret.as_ref());
        cache.metadata.namespace == *namespace && key == Some(&name)
    };
    let is_orphan = |claim: &PersistentVolumeClaim| {
        claim.metadata.namespace == *namespace
            && claim.owner_references().is_empty()
            && claim.annotations().get(slice::CLUSTER) == Some(&stored.record.cluster)
    };

    let is_key_needed = timelines.any(|timeline| timeline.source.master_key_secret == name)
        || ctx.stores.caches.find(names_key).is_some();

    // The key delays only the deletion. The other shards, which use the key of shard 0, expire with
    // its grace period, so that must start.
    is_key_needed && step(&stored.record, now_ms()) == Some(Step::Delete)
        || neighbors.any(|other| needs_shard(&other.record, &stored.record, now_ms()))
        || ctx.stores.claims.find(is_orphan).is_some()
}

async fn run_step(ctx: &Context, watched: &Secret, records: &[Stored]) -> Result<(), Error> {
    let name = watched.name_any();
    let namespace = watched.namespace().unwrap_or_default();
    let secrets: Api<Secret> = Api::namespaced(ctx.client.clone(), &namespace);
    let failed = |error| Error::api(&format!("access the Secret {name}"), &error);
    let Some(secret) = secrets.get_opt(&name).await.map_err(failed)? else {
        return Ok(());
    };
    let mut stored = Stored::decode(secret)?;

    let cache = stored.record.cache.clone();
    let caches: Api<Cache> = Api::namespaced(ctx.client.clone(), &namespace);
    let found = caches.get_metadata_opt(&cache).await;
    let found = found.map_err(|error| Error::api("read the cache", &error))?;
    if found.is_some_and(|found| found.metadata.uid.as_ref() == Some(&stored.record.uid)) {
        return Ok(());
    }

    let now = now_ms();
    match step(&stored.record, now) {
        None => {}
        Some(Step::StartGrace) => {
            stored.record.gone_ms = Some(now);
            let secret = stored.encode()?;
            let params = PostParams::default();
            match secrets.replace(&name, &params, &secret).await {
                Err(error) if is_conflict(&error) => return Ok(()),
                written => written.map_err(failed)?,
            };
            tracing::info!(
                namespace,
                cache,
                "keeping a deleted cache's backups for at least seven days"
            );
        }
        Some(Step::Delete) => {
            let access = Access {
                secrets: secrets.clone(),
                own: None,
                account: stored.record.service_account.as_deref(),
            };
            for timeline in &stored.record.timelines {
                let is_shared = records.iter().any(|other| {
                    other.secret.metadata.uid != stored.secret.metadata.uid
                        && other.record.find(&timeline.source).is_some()
                });
                if !is_shared
                    && !stored.is_copy()
                    && let Some(warning) = access.delete(timeline).await?
                {
                    tracing::warn!(namespace, cache, "{warning}");
                }
            }

            // The archives that a copied Secret lists have not been deleted.
            if !stored.is_copy() {
                key_copy::delete(ctx, &stored).await?;
            }

            let params = DeleteParams::default().preconditions(Preconditions {
                resource_version: stored.secret.resource_version(),
                uid: stored.secret.uid(),
            });
            match secrets.delete(&name, &params).await {
                Err(error) if is_conflict(&error) => return Ok(()),
                deleted => deleted.map_err(failed)?,
            };
            tracing::info!(namespace, cache, "deleted a deleted cache's backups");
        }
    }
    Ok(())
}

/// Whether the Secret has changed since it was read. That is not a failure: the next scan decides
/// from the new content, without the delay that follows an error.
fn is_conflict(error: &kube::Error) -> bool {
    matches!(error, kube::Error::Api(status) if status.code == 409)
}
