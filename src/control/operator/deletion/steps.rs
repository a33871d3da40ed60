//! Carries out one attempt to delete a cache and its shards.
//!
//! Invariant: pods and claims are listed from the API server, and only while the `Cache` still has
//! its finalizer, so none is missed, and none belongs to a later cache of the same name.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use kube::ResourceExt;
use kube::api::{ListParams, ObjectMeta};
use serde_json::json;
use tokio::time::{sleep, timeout};

use pontoon_control::shards::split;
use pontoon_kube::Cache;
use pontoon_kube::names::deletion::{FINALIZER, SETTLED};
use pontoon_kube::names::{OPERATOR, label, reason};
use pontoon_reconciler::deletion::{self, Outcome, Platform};
use pontoon_reconciler::{EventKind, Reporter};

use super::{Deletion, POLL_INTERVAL, guard, has_finalizer, is_shard_of};
use crate::backups::{Backups, volumes};
use crate::context::{Context, names, now_s};
use crate::owned::Kind;
use crate::shards::{as_it_exists, is_derived};
use crate::state::{self, State};

/// How long a pod may outlast its grace period before its machine counts as unreachable.
const STOP_MARGIN_S: i64 = 30;
/// The time limit for stopping a shard, and for archiving it once the loss is accepted.
const STEP_TIMEOUT: Duration = Duration::from_secs(5 * 60);

pub(super) async fn attempt(
    ctx: Arc<Context>,
    cache: Arc<Cache>,
    accepts_loss: bool,
) -> anyhow::Result<Outcome> {
    let own = Shard { ctx, cache };
    if own.is_orphaned().await? {
        return own.release().await.map(|()| Outcome::Deleted);
    }

    let mut service = DeletedService {
        shards: own.with_other_shards(),
        leader: own.cache,
        accepts_loss,
    };
    deletion::attempt(&mut service).await
}

/// The caches that are deleted together. An annotation on each records its progress.
struct DeletedService {
    shards: BTreeMap<u16, Shard>,
    /// The cache whose deletion was requested, which counts as shard 0.
    leader: Arc<Cache>,
    accepts_loss: bool,
}

impl Reporter for DeletedService {
    async fn report(&mut self, _: EventKind, text: String) {
        let ctx = &self.shards[&0].ctx;
        ctx.warn(&self.leader, reason::PROBLEM, text).await;
    }
}

// Each step does nothing for a `Cache` that has lost its finalizer.
impl Platform for DeletedService {
    fn shards(&self) -> anyhow::Result<BTreeMap<u16, bool>> {
        let shards = self.shards.iter();
        Ok(shards
            .map(|(number, s)| (*number, s.is_settled()))
            .collect())
    }

    fn is_loss_accepted(&self) -> anyhow::Result<bool> {
        Ok(self.accepts_loss)
    }

    async fn stop(&mut self, shard: u16) -> anyhow::Result<()> {
        let stop = self.shards[&shard].stop(&self.leader);
        timeout(STEP_TIMEOUT, stop)
            .await
            .context("cannot stop the nodes")?
    }

    async fn archive(&mut self, shard: u16) -> anyhow::Result<()> {
        let archive = self.shards[&shard].archive(&self.leader);
        if self.accepts_loss {
            return timeout(STEP_TIMEOUT, archive).await?;
        }
        archive.await
    }

    async fn settle(&mut self, shard: u16) -> anyhow::Result<()> {
        let shard @ Shard { ctx, cache } = &self.shards[&shard];
        if shard.guarded().await?.is_none() {
            return Ok(());
        }

        let patch = json!({ "metadata": { "annotations": { SETTLED: cache.uid() } } });
        ctx.patch(cache, Kind::Cache, names(cache).cache, patch)
            .await
    }

    async fn destroy(&mut self, shard: u16) -> anyhow::Result<()> {
        let shard @ Shard { ctx, cache } = &self.shards[&shard];
        let Some(meta) = shard.guarded().await? else {
            return Ok(());
        };

        shard.delete_pods().await?;
        for claim in shard.claims().await? {
            ctx.delete(cache, Kind::PersistentVolumeClaim, &claim.metadata, false)
                .await?;
        }
        guard::set_finalizer(ctx, cache, &meta, false).await
    }
}

/// Reads a cache's state, if that still exists. Unlike a pass, this adopts nothing.
async fn read_state(ctx: &Context, cache: &Cache) -> anyhow::Result<Option<State>> {
    let found = ctx
        .fetch(cache, Kind::ConfigMap, &names(cache).state())
        .await?;
    Ok(found.and_then(|map| serde_json::from_str(map.data["data"][state::KEY].as_str()?).ok()))
}

#[derive(Clone)]
struct Shard {
    ctx: Arc<Context>,
    cache: Arc<Cache>,
}

impl Shard {
    /// The shards by number. One without the finalizer has never served, and Kubernetes deletes it.
    fn with_other_shards(&self) -> BTreeMap<u16, Shard> {
        let mut shards = BTreeMap::from([(0, self.clone())]);
        for cache in self.ctx.stores.caches.state() {
            if is_shard_of(&cache, &self.cache) && has_finalizer(&*cache, FINALIZER) {
                let (_, number) = split(names(&cache).cache);
                let ctx = self.ctx.clone();
                shards.insert(number, Shard { ctx, cache });
            }
        }
        shards
    }

    fn is_settled(&self) -> bool {
        self.cache.annotations().get(SETTLED) == self.cache.metadata.uid.as_ref()
    }

    /// Whether the `Cache` was deleted with `--cascade=orphan`, so that its nodes keep serving.
    async fn is_orphaned(&self) -> anyhow::Result<bool> {
        let names = names(&self.cache);
        for (kind, name) in [
            (Kind::ConfigMap, names.state()),
            (Kind::Service, names.nodes()),
        ] {
            if let Some(object) = self.ctx.fetch(&self.cache, kind, &name).await? {
                return Ok(object.owner_references().is_empty());
            }
        }
        Ok(false)
    }

    /// The current metadata of the `Cache`; `None` if it no longer has the finalizer.
    async fn guarded(&self) -> anyhow::Result<Option<ObjectMeta>> {
        let Shard { ctx, cache } = self;
        let live = ctx.fetch(cache, Kind::Cache, names(cache).cache).await?;
        let live = live.filter(|live| live.uid() == cache.uid() && has_finalizer(live, FINALIZER));
        Ok(live.map(|live| live.metadata))
    }

    /// Lets the `Cache` go, and leaves its volumes as they are.
    async fn release(&self) -> anyhow::Result<()> {
        let Some(meta) = self.guarded().await? else {
            return Ok(());
        };
        for claim in self.claims().await? {
            guard::set_keeper(&self.ctx, &self.cache, &claim, None).await?;
        }
        guard::set_finalizer(&self.ctx, &self.cache, &meta, false).await
    }

    /// A pod on an unreachable machine may be left. Its volume then counts as unreadable, and the
    /// others can still be archived.
    async fn stop(&self, leader: &Cache) -> anyhow::Result<()> {
        let Shard { ctx, cache } = self;
        let Some(meta) = self.guarded().await? else {
            return Ok(());
        };

        // First end the passes and tasks that could create pods or write to the archive.
        ctx.delete(cache, Kind::Cache, &meta, false).await?;
        while self.is_reconciled() {
            sleep(POLL_INTERVAL).await;
        }
        let shared = ctx.memory(cache);
        let mut memory = shared.lock().await;
        memory.backups = Backups::default();
        if is_derived(cache) && !is_derived(leader) {
            memory.deletion = Deletion::default();
        }
        drop(memory);

        self.delete_pods().await?;
        while !self.pods().await?.iter().all(is_overdue) {
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Whether the watch has yet to show that the `Cache` is being deleted.
    fn is_reconciled(&self) -> bool {
        let uid = &self.cache.metadata.uid;
        let watched = self
            .ctx
            .stores
            .caches
            .find(|cache| cache.metadata.uid == *uid);
        watched.is_some_and(|cache| cache.metadata.deletion_timestamp.is_none())
    }

    async fn archive(&self, leader: &Cache) -> anyhow::Result<()> {
        let Shard { ctx, cache } = self;
        if self.guarded().await?.is_none() {
            return Ok(());
        }

        let claims = self.claims().await?;
        if let Some(why) = &cache.spec.unreadable {
            ensure!(claims.is_empty(), "{why}");
        }
        if cache.spec.backup.is_none() {
            return Ok(());
        }

        let state = read_state(ctx, cache).await?;
        let cache = as_it_exists(cache.clone(), state.as_ref());
        let state = state.unwrap_or_else(|| State::from_claims(claims.iter()));

        // The latest state must not mix restored shards with others.
        let restore = read_state(ctx, leader)
            .await?
            .and_then(|first| first.joint_restore);
        let current = match state.previous {
            Some(previous) if restore.is_some_and(|joint| !joint.is_accepted()) => previous.cluster,
            _ => state.cluster,
        };
        volumes::archive(ctx, cache, &current, &claims, &self.pods().await?).await
    }

    fn selector(&self, key: &str) -> ListParams {
        let name = names(&self.cache).cache;
        ListParams::default().labels(&format!("{key}={name},{}={OPERATOR}", label::MANAGED_BY))
    }

    async fn claims(&self) -> anyhow::Result<Vec<PersistentVolumeClaim>> {
        let api = self.ctx.api::<PersistentVolumeClaim>(&self.cache);
        let listed = api.list(&self.selector(label::CACHE)).await;
        Ok(listed.context("cannot list the claims")?.items)
    }

    /// The pods of the nodes, and those that work on the backups.
    async fn pods(&self) -> anyhow::Result<Vec<Pod>> {
        let api = self.ctx.api::<Pod>(&self.cache);
        let mut pods = Vec::new();
        for selector in [self.selector(label::CACHE), self.selector(label::VERIFIES)] {
            pods.extend(api.list(&selector).await.context("cannot list the pods")?);
        }
        Ok(pods)
    }

    async fn delete_pods(&self) -> anyhow::Result<()> {
        for pod in self.pods().await? {
            self.ctx
                .delete(&self.cache, Kind::Pod, &pod.metadata, false)
                .await?;
        }
        Ok(())
    }
}

pub(crate) fn is_overdue(pod: &Pod) -> bool {
    let deadline = pod.metadata.deletion_timestamp.as_ref();
    deadline.is_some_and(|at| at.0.as_second() + STOP_MARGIN_S < now_s())
}
