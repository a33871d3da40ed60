//! The Secret from which a shard's nodes learn where all shards are.
//!
//! Invariants: a new shard has no pod before this Secret lists all shards. The addresses are
//! derived from the cache's own namespace in every pass, so a copy never lists the original's
//! shards.

use kube::ResourceExt;
use kube::runtime::reflector::ObjectRef;
use serde_json::json;

use pontoon_control::shards::SHARDS_MAX;
use pontoon_kube::Cache;
use pontoon_kube::launch::path;
use pontoon_kube::names::{CLIENT_PORT, Names, PEER_PORT};
use pontoon_kube::shards::Shard;
use pontoon_net::shard_directory::{Directory, Entry};

use crate::context::{hosts, names};
use crate::nodes::labelled;
use crate::owned::{Kind, OwnSecret, data_of, digest};
use crate::reconcile::Pass;

/// The pod annotation with a digest of the Secret. A change makes the kubelet update the pod's files
/// at once, and not after a minute or more.
const DIGEST: &str = "pontoon.dev/shard-directory";

fn key_of(number: usize, suffix: &str) -> String {
    format!("shard-{number}.{suffix}")
}

impl Pass<'_> {
    /// Creates or updates the Secret. Returns false while a shard is still missing from it.
    pub(crate) async fn ensure_shard_directory(&mut self) -> anyhow::Result<bool> {
        let ctx = self.ctx;
        let cache = self.cache;
        let alone = Shard {
            service: names(cache).cache,
            number: 0,
            count: 1,
        };
        let Some(own) = cache
            .shard()
            .or(self.state.layout.has_had_shards().then_some(alone))
        else {
            return Ok(true);
        };

        let mut secret = ctx.own_secret(cache, &names(cache).shards()).await?;
        let before = secret.get(path::SHARD_DIRECTORY).to_string();
        let shards = ctx.shards_of(cache);
        let mut entries = Vec::new();
        for (number, name) in own.caches().iter().enumerate() {
            let names = Names {
                cache: name,
                ..names(cache)
            };
            let shard = shards.get(number).map_or(Some(&**cache), Option::as_deref);
            if shard.is_some() {
                self.copy_cluster_id(names, number, &mut secret);
            }
            entries.push(self.entry(names, number, shard, &secret));
        }

        for number in 0..usize::from(SHARDS_MAX) {
            // Earlier releases gave admin certificates to the nodes.
            secret.remove(&key_of(number, "crt"));
            secret.remove(&key_of(number, "key"));
            if number >= entries.len() {
                secret.remove(&key_of(number, "id"));
            }
        }

        // A forced promotion needs every listed shard, so a standby lists none before its copy.
        let first = self
            .first_state()
            .filter(|first| first.joint_restore.is_none());
        if let Some(first) = first.filter(|first| first.region.follows_shards)
            && own.number < first.layout.established()
        {
            entries.truncate(first.layout.established().into());
        }

        // A shard that is being added must not delay the repairs of one that runs.
        let known = entries
            .iter()
            .take_while(|entry| !entry.cluster_id.is_empty())
            .count();
        let may_run = known > own.number.into() && (self.state.has_served || !before.is_empty());
        let is_complete = known == entries.len() || may_run;
        entries.truncate(known);
        if !is_complete || entries[usize::from(own.number)].cluster_id != self.state.cluster {
            self.doing = Some("waiting for the certificates of all shards".into());
            self.is_busy = true;
            return Ok(false);
        }

        let text = serde_json::to_string_pretty(&Directory {
            shards: entries,
            is_converted: self.state.layout.is_converted(),
        })?;
        secret.set(path::SHARD_DIRECTORY, &text);
        secret.save(ctx, cache).await?;
        if text != before {
            self.wake_shards();
            return Ok(true);
        }

        // A pass has gone by since the change, so the kubelets have seen the new Secret.
        let current = digest(&json!(text));
        for pod in labelled(&ctx.stores.pods, cache) {
            if pod.annotations().get(DIGEST) != Some(&current) {
                let patch = json!({ "metadata": { "annotations": { DIGEST: current } } });
                ctx.patch(cache, Kind::Pod, &pod.name_any(), patch).await?;
            }
        }
        Ok(true)
    }

    /// Copies a shard's cluster ID from its admin Secret. If it has none, the last ID stays.
    fn copy_cluster_id(&self, shard: Names<'_>, number: usize, secret: &mut OwnSecret) {
        let key = ObjectRef::new(&shard.admin()).within(shard.namespace);
        let admin = self.ctx.stores.secrets.get(&key);
        let data = admin.as_deref().map(data_of).unwrap_or_default();

        if let Some(id) = data.get("cluster-id") {
            secret.set(&key_of(number, "id"), id);
        }
    }

    fn entry(
        &self,
        names: Names<'_>,
        number: usize,
        cache: Option<&Cache>,
        secret: &OwnSecret,
    ) -> Entry {
        let internal = || (names.host(&names.primary()), names.host(&names.replica()));
        let (host, replica_host) = cache.map_or_else(internal, hosts);
        let has_standbys = self.plan.shape().0 > 1;

        // The headless Service names all nodes, but DNS caches its addresses for a while. The other
        // leads to a random ready node, and needs no cache to expire.
        let peer = |service: String| format!("{}:{PEER_PORT}", names.host(&service));
        Entry {
            cluster_id: secret.get(&key_of(number, "id")).into(),
            endpoint: format!("{host}:{CLIENT_PORT}"),
            replica_endpoint: has_standbys.then(|| format!("{replica_host}:{CLIENT_PORT}")),
            peers: vec![peer(names.nodes()), peer(names.fallback())],
            ..Entry::default()
        }
    }
}
