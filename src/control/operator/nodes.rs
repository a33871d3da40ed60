//! Makes a cache's pods and PersistentVolumeClaims (claims) match the nodes in its recorded state.
//!
//! Invariants: a claim is created only for a node that has never held data. A claim is deleted only
//! after its node has been removed from the state, or while it is still unbound. This module does
//! not restart a healthy pod of a current node; the planner decides when to do that.

use std::sync::Arc;

use anyhow::Context as _;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use kube::runtime::reflector::{ObjectRef, Store};
use kube::{Api, Resource, ResourceExt};
use serde_json::json;

use pontoon_kube::Cache;
use pontoon_kube::names::{label, slice};

use crate::context::names;
use crate::machines::{self, MachinePin};
use crate::observe::{Loss, NodeObjects};
use crate::owned::{DIGEST, Kind};
use crate::pods::{STRICT_SPREAD, Template};
use crate::reconcile::Pass;
use crate::state::{KEPT, NAMESPACE, NodeRecord, VOLUME};

/// The watched objects that have the cache's label.
pub(crate) fn labelled<K>(store: &Store<K>, cache: &Cache) -> Vec<Arc<K>>
where
    K: Resource<DynamicType = ()> + Clone,
{
    store.state_filter(|object| {
        object.meta().namespace == cache.metadata.namespace
            && object.labels().get(label::CACHE) == cache.metadata.name.as_ref()
    })
}

/// The ID in the name of a node's pod, claim or Secret.
fn node_id(object: &impl Resource, cache: &Cache) -> Option<u64> {
    let name = object.meta().name.as_ref()?;
    name.strip_prefix(names(cache).cache)?
        .strip_prefix('-')?
        .parse()
        .ok()
}

impl Pass<'_> {
    fn template<'a>(&'a self, node: &'a NodeRecord) -> Template<'a> {
        Template {
            options: &self.ctx.options,
            cache: self.cache,
            state: &self.state,
            node,
        }
    }

    /// Looks up a machine (a Kubernetes node) by name.
    pub(crate) fn machine(&self, name: &str) -> Option<Arc<Node>> {
        self.ctx.stores.machines.get(&ObjectRef::new(name))
    }

    fn is_on_down_machine(&self, pod: &Pod) -> bool {
        let name = pod.spec.as_ref().and_then(|spec| spec.node_name.as_ref());
        name.is_some_and(|name| !self.machine(name).is_some_and(|m| machines::is_ready(&m)))
    }

    /// Looks up each node's pod and PersistentVolumeClaim, and stores them in `self.observed`.
    pub(crate) async fn find_nodes(&mut self) -> anyhow::Result<()> {
        let ctx = self.ctx;
        let cache = self.cache;
        let names = names(self.cache);

        for node in &self.state.nodes {
            let name = names.node(node.id);
            let pod = ctx
                .stores
                .pods
                .get(&ObjectRef::new(&name).within(names.namespace));
            let claim = match ctx
                .stores
                .claims
                .get(&ObjectRef::new(&name).within(names.namespace))
            {
                None => {
                    let live = ctx.api::<PersistentVolumeClaim>(cache).get_opt(&name).await;
                    live.with_context(|| format!("cannot read the claim {name}"))?
                        .map(Arc::new)
                }
                watched => watched,
            };

            if let Some(pod) = &pod {
                ctx.own(cache, Kind::Pod, &pod.metadata).await?;
            }
            if let Some(claim) = &claim {
                ctx.own(cache, Kind::PersistentVolumeClaim, &claim.metadata)
                    .await?;
            }

            let objects = NodeObjects {
                machine_is_down: pod.as_ref().is_some_and(|pod| self.is_on_down_machine(pod)),
                pod,
                claim,
                ..NodeObjects::default()
            };
            self.observed.objects.insert(node.id, objects);
        }
        Ok(())
    }

    /// Works out which nodes have lost their data, and which differ from the spec.
    pub(crate) async fn diagnose_nodes(&mut self) -> anyhow::Result<()> {
        let volume = self.volume();
        // A volume needs twice the size of the data, to leave room for the store's compactions.
        // A tiered service has up to six times as much data as the memory that it reports.
        let is_tiered = self.cache.spec.is_tiered();
        let factor = if is_tiered { 2 * 6 } else { 2 };
        let needed_mib = self
            .observed
            .primary()
            .map_or(0, |s| (s.used_memory >> 20) * factor);
        let is_too_small =
            |node: &NodeRecord| volume.disk_mib < node.volume.disk_mib.min(needed_mib);
        if self.state.nodes.iter().any(is_too_small) {
            self.problems.push(format!(
                "a volume of {} MiB is less than twice the data, so the nodes keep their volumes \
                 until you delete data or raise spec.disk",
                volume.disk_mib
            ));
        }

        for node in self.state.nodes.clone() {
            let mut objects = self.observed.objects[&node.id].clone();
            if self.observed.node_status(node.id).is_none() {
                objects.loss = objects.evident_loss(node.has_data());
            }

            // An unschedulable pod with a bound volume may mean that the volume's machine was
            // deleted: Kubernetes then removes the pod, and the recreated pod cannot mount the
            // volume on any other machine.
            if objects.loss.is_none() && objects.is_bound() && objects.unschedulable().is_some() {
                let pin = self.pin(&node, &objects).await?;
                let deleted =
                    pin.filter(|pin| pin.is_machine_deleted(&self.ctx.stores.machines.state()));
                objects.loss = deleted.map(|pin| Loss::MachineDeleted(pin.value));
            }

            let digest = self.template(&node).digest();
            objects.needs_restart = objects.annotation(DIGEST).is_some_and(|d| *d != digest);
            // The planner handles a change of encryption separately.
            let differs = node.volume.disk_mib != volume.disk_mib
                || node.volume.storage_class != volume.storage_class;
            objects.needs_move = differs && !is_too_small(&node) || objects.claim_is_terminating();
            self.observed.objects.insert(node.id, objects);
        }
        Ok(())
    }

    /// Returns the machine that a node's local volume is tied to, if any. The result is cached,
    /// because it never changes.
    async fn pin(
        &mut self,
        node: &NodeRecord,
        objects: &NodeObjects,
    ) -> anyhow::Result<Option<MachinePin>> {
        self.memory
            .pins
            .retain(|id, _| self.state.node(*id).is_some());
        if let Some(pin) = self.memory.pins.get(&node.id) {
            return Ok(pin.clone());
        }

        let claim = objects.claim.as_ref();
        let Some(name) = claim.and_then(|claim| claim.spec.as_ref()?.volume_name.as_ref()) else {
            return Ok(None);
        };
        let volumes = Api::<PersistentVolume>::all(self.ctx.client.clone());
        let volume = volumes.get_opt(name).await;
        let volume = volume.with_context(|| format!("cannot read the volume {name}"))?;
        let pin = volume.and_then(|volume| MachinePin::of(&volume, &node.machine));
        self.memory.pins.insert(node.id, pin.clone());
        Ok(pin)
    }

    /// Deletes the pods, claims and Secrets of nodes that are no longer in the recorded state.
    pub(crate) async fn remove_leftovers(&self) -> anyhow::Result<()> {
        let ctx = self.ctx;
        let cache = self.cache;
        let state = &self.state;

        for pod in labelled(&ctx.stores.pods, cache) {
            if node_id(&*pod, cache).is_some_and(|id| state.node(id).is_none()) {
                // Force the deletion if the machine is down. The process may still run there, but
                // that is harmless because the node is no longer a member.
                let force = self.is_on_down_machine(&pod);
                ctx.delete(cache, Kind::Pod, &pod.metadata, force).await?;
            }
        }

        for claim in labelled(&ctx.stores.claims, cache) {
            let kind = Kind::PersistentVolumeClaim;
            match node_id(&*claim, cache) {
                Some(id) if state.keeps_volume(id) => self.keep_claim(&claim, id).await?,
                Some(_) => ctx.delete(cache, kind, &claim.metadata, false).await?,
                None => {}
            }
        }

        for secret in labelled(&ctx.stores.secrets, cache) {
            if node_id(&*secret, cache).is_some_and(|id| state.node(id).is_none()) {
                ctx.delete(cache, Kind::Secret, &secret.metadata, false)
                    .await?;
            }
        }
        Ok(())
    }

    /// Makes the cache the owner of a PersistentVolumeClaim that is still needed. Sets the claim's
    /// `KEPT` annotation if it is only a retained volume of a cluster that a restore replaced, and
    /// removes the annotation otherwise.
    async fn keep_claim(&self, claim: &PersistentVolumeClaim, id: u64) -> anyhow::Result<()> {
        let kind = Kind::PersistentVolumeClaim;
        self.ctx.own(self.cache, kind, &claim.metadata).await?;

        let kept = self
            .state
            .kept_volume(id)
            .filter(|_| self.state.node(id).is_none());
        let mark = kept.map(|kept| json!(kept).to_string());
        if claim.annotations().get(KEPT) == mark.as_ref() {
            return Ok(());
        }
        let patch = json!({ "metadata": { "annotations": { KEPT: mark } } });
        self.ctx
            .patch(self.cache, kind, &claim.name_any(), patch)
            .await
    }

    /// Creates each node's missing claim and pod, and deletes pods that are stuck or unwanted.
    pub(crate) async fn ensure_nodes(&self) -> anyhow::Result<()> {
        let mut result = Ok(());
        for node in &self.state.nodes {
            result = result.and(
                self.ensure_node(node, &self.observed.objects[&node.id])
                    .await,
            );
        }
        result
    }

    async fn ensure_node(&self, node: &NodeRecord, objects: &NodeObjects) -> anyhow::Result<()> {
        const CLAIM: Kind = Kind::PersistentVolumeClaim;
        let ctx = self.ctx;
        let cache = self.cache;
        let state = &self.state;
        let template = self.template(node);
        let is_bound = objects.is_bound();

        let mut claim_is_usable =
            !objects.claim_is_terminating() && objects.claim_phase() != "Lost";
        match &objects.claim {
            None if node.has_data() || !self.should_run() => claim_is_usable = false,
            None => drop(ctx.create(cache, CLAIM, template.claim()).await?),
            Some(claim) => {
                let annotations = claim.annotations();
                let asks_for = annotations
                    .get(VOLUME)
                    .and_then(|v| serde_json::from_str(v).ok());
                if !node.has_data() && !is_bound && asks_for.as_ref() != Some(&node.volume) {
                    ctx.delete(cache, CLAIM, &claim.metadata, false).await?;
                    claim_is_usable = false;
                } else if annotations.get(slice::CLUSTER) != Some(&state.cluster)
                    || annotations.get(NAMESPACE) != Some(&state.namespace)
                {
                    let annotations =
                        json!({ slice::CLUSTER: state.cluster, NAMESPACE: state.namespace });
                    let patch = json!({ "metadata": { "annotations": annotations } });
                    ctx.patch(cache, CLAIM, &claim.name_any(), patch).await?;
                }
            }
        }

        let Some(pod) = &objects.pod else {
            if claim_is_usable && self.should_run() {
                self.create_pod(&template, !is_bound).await?;
            }
            return Ok(());
        };

        let is_stuck = !objects.is_running()
            && (objects.has_ended()
                || !claim_is_usable
                // Keep the pod of a node that lost its data: its exit code proves the loss.
                || objects.needs_restart && objects.loss.is_none()
                || is_bound
                    && objects.unschedulable().is_some()
                    && objects.annotation(STRICT_SPREAD).is_some());
        let is_foreign = objects.annotation(slice::CLUSTER) != Some(&state.cluster);
        // An outdated pod that has long been unready is deleted here, as the new spec may fix it.
        // The planner restarts nothing without a primary, and the disruption budget may block an
        // eviction.
        let is_useless =
            self.observed.primary().is_none() || self.observed.node_status(node.id).is_none();
        let awaits_fix = objects.needs_restart
            && objects.loss.is_none()
            && objects.is_long_unready()
            && is_useless
            && !self.lacks_disk_key(node.id);
        // The copy of shard 0 may have shown that its node needs the list of shards.
        let is_held_in_vain = objects.needs_restart
            && state.is_copying()
            && state.is_held()
            && self.endpoints.is_loaded;
        if is_stuck || is_foreign || awaits_fix || is_held_in_vain || !self.should_run() {
            return ctx.delete(cache, Kind::Pod, &pod.metadata, false).await;
        }

        let role = self.role(node.id);
        if pod.labels().get(label::ROLE).is_none_or(|r| r != role) {
            let patch = json!({ "metadata": { "labels": { label::ROLE: role } } });
            ctx.patch(cache, Kind::Pod, &pod.name_any(), patch).await?;
        }
        self.refresh_disk_keys(node, pod).await?;
        self.refresh_link(pod).await
    }

    async fn create_pod(&self, template: &Template<'_>, strict: bool) -> anyhow::Result<()> {
        let ctx = self.ctx;
        let cache = self.cache;
        // Ask the API server, because the watch misses a pod that was just created or is not the
        // operator's.
        match ctx
            .fetch(cache, Kind::Pod, &names(cache).node(template.node.id))
            .await?
        {
            Some(pod) => ctx.own(cache, Kind::Pod, &pod.metadata).await,
            None => ctx
                .create(cache, Kind::Pod, template.pod(strict))
                .await
                .map(drop),
        }
    }

    /// A node's role. A primary that has been deposed and does not know it yet is `unknown`.
    pub(crate) fn role(&self, id: u64) -> &str {
        let is_primary = self
            .observed
            .primary()
            .is_some_and(|primary| primary.id == id);
        match self
            .observed
            .node_status(id)
            .map(|status| status.role.as_str())
        {
            Some(role @ ("standby" | "learner" | "witness")) => role,
            _ if is_primary => "primary",
            _ => "unknown",
        }
    }
}
