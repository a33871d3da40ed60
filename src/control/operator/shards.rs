//! Runs a cache with shards. The user's `Cache` is shard 0, and owns one `Cache` for each other
//! shard, which is reconciled like any other.
//!
//! - `archive` has all shards archive their logs.
//! - `copy` gives all shards of a standby region their data, and `follow` gives it as many shards as
//!   its source.
//! - `coverage` checks that restored shards have all slots.
//! - `directory` gives the nodes the addresses of all shards.
//! - `reshard` changes their number.
//! - `restore` restores all shards in place.
//! - `report` combines their statuses.
//! - `spread` spreads their primaries over machines, and `uri` the clients over them.
//!
//! Invariants: all shards have the CA and the password of shard 0, which alone applies passwords
//! and settings. Once shard 0 has served, a shard that has lost its volumes is never created again.

mod archive;
mod copy;
mod coverage;
mod directory;
mod first_load;
mod follow;
mod report;
mod reshard;
mod restore;
mod spread;
mod uri;

use std::sync::Arc;

use anyhow::{Context as _, ensure};
use kube::ResourceExt;
use kube::runtime::reflector::ObjectRef;
use serde_json::{Value, json};

use pontoon_kube::Cache;
use pontoon_kube::names::{DECRYPT, INITIAL_ALLOW_LIST, Names, SPREAD_CLIENTS, label, request};

pub(crate) use self::archive::ArchiveRequest;
pub(crate) use self::copy::JointCopy;
pub(crate) use self::coverage::SlotCheck;
pub(crate) use self::first_load::FirstLoad;
pub(crate) use self::reshard::{Layout, Memory, Primary, as_it_exists};
pub(crate) use self::restore::{JointRestore, RestorePart};
use crate::context::{Context, names};
use crate::owned::{self, Data, Kind, OwnSecret, data_of};
use crate::reconcile::Pass;
use crate::state::State;
use crate::{backups, certificates, passwords};

/// The annotations that the other shards get from shard 0.
const INHERITED: [&str; 7] = [
    request::BACKUP,
    request::ARCHIVE,
    request::RESTART,
    request::RENEW_CERTIFICATES,
    INITIAL_ALLOW_LIST,
    SPREAD_CLIENTS,
    DECRYPT,
];

impl Context {
    /// The caches of all shards of `cache`'s service by number, as far as they are known. It is
    /// empty for a cache without shards.
    pub(crate) fn shards_of(&self, cache: &Cache) -> Vec<Option<Arc<Cache>>> {
        let Some(own) = cache.shard() else {
            return Vec::new();
        };
        let find = |name: &String| {
            let found = self
                .stores
                .caches
                .get(&ObjectRef::new(name).within(names(cache).namespace))?;
            let service = found.spec.shard_of.as_ref().unwrap_or(name);
            let is_sibling = service == own.service;
            is_sibling.then_some(found)
        };
        own.caches().iter().map(find).collect()
    }
}

/// Whether `cache` is a shard other than the first.
pub(crate) fn is_derived(cache: &Cache) -> bool {
    cache.spec.shard_of.is_some()
}

/// A label selector for the objects of all shards of `cache`'s service.
pub(crate) fn selector(cache: &Cache) -> Value {
    match cache.shard() {
        Some(shard) => json!({
            "matchExpressions": [{ "key": label::CACHE, "operator": "In", "values": shard.caches() }],
        }),
        None => json!({ "matchLabels": { label::CACHE: names(cache).cache } }),
    }
}

impl Pass<'_> {
    /// At shard 0, creates or updates the caches of the other shards. A failure is reported, and
    /// does not block repairs.
    pub(crate) async fn ensure_shards(&mut self) -> anyhow::Result<()> {
        let cache = self.cache;
        let Some(own) = cache.shard().filter(|_| !is_derived(cache)) else {
            return Ok(());
        };

        if let Err(error) = self.memory.backups.ensure_key(self.ctx, cache).await {
            self.problems.push(error.to_string());
        }
        for (number, name) in (0..).zip(own.caches()).skip(1) {
            match self.ensure_shard(number, &name).await {
                Err(error) if owned::is_conflict(&error) => self.is_busy = true,
                Err(error) => self.problems.push(format!("shard {number}: {error:#}")),
                Ok(()) => {}
            }
        }

        if !self.state.shard_restores.is_empty() {
            let text = "release 0.4.0 began a restore of all shards, which this release cannot \
                        finish; run the operator of release 0.6.0 until the restore has ended";
            self.problems.push(text.into());
        }
        Ok(())
    }

    async fn ensure_shard(&mut self, number: u16, name: &str) -> anyhow::Result<()> {
        let ctx = self.ctx;
        let cache = self.cache;
        let service = names(cache).cache;
        let before = ctx.get(cache, Kind::Cache, name).await?;

        let has_replaced = self.state.previous.is_some() || !self.state.kept.is_empty();
        let is_new = !self.state.has_served && !has_replaced;
        let is_added = self.state.layout.is_added(number);
        let is_copied = self.state.joint_copy().is_some();
        let has_volumes = || {
            ctx.stores.claims.state().iter().any(|claim| {
                claim.namespace() == cache.namespace()
                    && claim
                        .labels()
                        .get(label::CACHE)
                        .is_some_and(|owner| owner == name)
                    && claim.owner_references().is_empty()
            })
        };
        ensure!(
            before.is_some() || is_new || is_added || is_copied || has_volumes(),
            "the Cache {name} was deleted, and a new one would have no data; create another Cache \
             with spec.restore.cache: {service}, within seven days"
        );

        let mut metadata = owned::metadata(cache, name);
        metadata["labels"][label::CONSOLE] = json!(cache.labels().get(label::CONSOLE));
        for key in INHERITED {
            metadata["annotations"][key] = json!(cache.annotations().get(key));
        }
        let mut spec = cache.spec.for_shard(service, number);
        let existing = ctx.shards_of(cache).swap_remove(number.into());
        if let Some(backup) = &mut spec.backup
            && backup.master_key_secret.is_none()
        {
            backup.master_key_secret =
                backups::key_for_shard(ctx, cache, name, existing.as_deref());
        }
        // Only the shards that the cache was created with come from backups.
        if existing.map_or(is_added, |shard| shard.spec.restore.is_none()) {
            spec.restore = None;
        }
        let wanted = json!({ "metadata": metadata, "spec": spec });

        let after = ctx.apply(cache, Kind::Cache, wanted).await?;
        // The watched copy of that shard does not show this change yet.
        self.has_changed_shards |=
            before.and_then(|c| c.metadata.generation) != after.metadata.generation;
        Ok(())
    }

    /// Starts the first cluster of a shard other than 0. That of a standby region has no nodes until
    /// it has a request to copy. Returns false while the state of shard 0 does not list the shard.
    pub(crate) async fn create_shard(&mut self) -> anyhow::Result<bool> {
        let first = self.first_state();
        let Some(first) = first.filter(|first| self.own_number() < first.layout.count()) else {
            self.doing = Some("waiting for shard 0".into());
            self.is_busy = true;
            return Ok(false);
        };

        if first.region.is_standby() {
            self.state.start_cluster();
        } else {
            self.state.bootstrap(self.plan, &self.volume());
        }
        self.save().await.map(|()| true)
    }

    pub(crate) fn own_number(&self) -> u16 {
        self.cache.shard().map_or(0, |own| own.number)
    }

    /// The state of shard 0. At another shard, it may be outdated or unknown.
    pub(crate) fn first_state(&self) -> Option<State> {
        if !is_derived(self.cache) {
            return Some(self.state.clone());
        }
        State::watched(self.ctx, self.ctx.shards_of(self.cache).first()?.as_ref()?)
    }

    /// The watched state of each shard from 1 on, with its number.
    pub(crate) fn other_states(&self) -> Vec<(u16, Option<State>)> {
        let shards = (0..).zip(self.ctx.shards_of(self.cache)).skip(1);
        let state_of = |shard: Option<Arc<Cache>>| State::watched(self.ctx, &*shard?);
        shards
            .map(|(number, shard)| (number, state_of(shard)))
            .collect()
    }

    /// Triggers a pass over each shard.
    pub(crate) fn wake_shards(&self) {
        for shard in self.ctx.shards_of(self.cache).iter().flatten() {
            self.ctx.wake(shard);
        }
    }

    /// At a shard other than 0, the content of the Secret `NAME-keys` of shard 0.
    pub(crate) fn first_keys(&self) -> Option<Data> {
        let first = self.ctx.shards_of(self.cache).into_iter().next()??;
        let mut owners = self.cache.owner_references().iter();
        owners.find(|owner| Some(&owner.uid) == first.metadata.uid.as_ref())?;

        let key = ObjectRef::new(&names(&first).keys()).within(names(&first).namespace);
        Some(data_of(&*self.ctx.stores.secrets.get(&key)?))
    }

    /// Copies the CA and the passwords of shard 0 into the `keys` of another shard.
    pub(crate) async fn inherit_keys(&self, keys: &mut OwnSecret) -> anyhow::Result<()> {
        let secret = self.first_keys();

        // Without shard 0, a shard that has run continues with what it has.
        if secret.is_none() && !keys.get(passwords::KEY).is_empty() {
            return Ok(());
        }
        let first = Names {
            cache: self.cache.spec.shard_of.as_deref().unwrap_or_default(),
            ..names(self.cache)
        };
        let missing = || format!("waiting for the Secret {} of shard 0", first.keys());
        let data = secret.with_context(missing)?;
        for key in certificates::AUTHORITY.into_iter().chain([passwords::KEY]) {
            keys.set(key, data.get(key).with_context(missing)?);
        }
        Ok(())
    }

    /// Whether every other shard has reported a primary.
    pub(crate) fn are_shards_available(&self) -> bool {
        let mut others = self.ctx.shards_of(self.cache).into_iter().skip(1);
        let has_primary = |shard: &Cache| shard.status.iter().any(|s| s.primary.is_some());
        self.state.shard_restores.is_empty()
            && others.all(|shard| shard.is_some_and(|s| has_primary(&s)))
    }
}
