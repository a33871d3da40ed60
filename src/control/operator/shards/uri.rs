//! Spreads the service URI over the shards. The Service of shard 0 has one more EndpointSlice for
//! each other shard, which that shard's primary writes while it takes guests.
//!
//! Invariant: neither a failover nor the end of an outage needs the operator. It only marks the
//! address of a failed shard as not ready, which that shard's next primary overwrites.

use kube::ResourceExt;
use kube::api::DynamicObject;
use serde_json::{Value, json};

use pontoon_admin_client::topology::has_majority;
use pontoon_kube::Cache;
use pontoon_kube::names::{GUEST_PORT, SPREAD_CLIENTS, reason};

use super::is_derived;
use crate::context::names;
use crate::observe::NodeObjects;
use crate::owned::Kind;
use crate::reconcile::Pass;
use crate::services::{SliceSpec, endpoints_of, term_of};

/// The name of the slice through which the service URI leads to `shard`.
fn slice_name(shard: &Cache) -> String {
    if is_derived(shard) {
        names(shard).guests()
    } else {
        names(shard).primary()
    }
}

fn has_ready_endpoint(slice: &DynamicObject) -> bool {
    let is_ready = |endpoint: &Value| endpoint["conditions"]["ready"] == true;
    endpoints_of(slice).iter().any(is_ready)
}

impl Pass<'_> {
    /// At a shard other than 0, creates its slice of the service URI. `own` is its own Service.
    pub(crate) async fn ensure_guest_slice(&self, own: &DynamicObject) -> anyhow::Result<()> {
        let Some(service) = self.cache.spec.shard_of.clone() else {
            return Ok(());
        };

        let mut spec = SliceSpec {
            name: slice_name(self.cache),
            service,
            port: GUEST_PORT,
            ..self.slice_spec(own)
        };
        let choice = self.cache.annotations().get(SPREAD_CLIENTS);
        if choice.is_some_and(|choice| choice == "false") {
            spec.cluster = "none".into();
        }
        self.ensure_slice(spec).await.map(drop)
    }

    /// Keeps new clients of the service URI away from this shard while it is down.
    pub(crate) async fn withdraw_failed_shard(&self) -> anyhow::Result<()> {
        // Pods stay ready during an election, and if only the operator cannot reach them.
        let is_ready = |node: &NodeObjects| node.is_ready() && !node.machine_is_down;
        let may_serve = self.observed.primary().is_some_and(has_majority)
            || self.observed.objects.values().any(is_ready);
        if may_serve || !self.state.has_served || !self.should_run() {
            return Ok(());
        }

        // The last address stays, because an error from a node says more than a refused connection.
        let ready_slice = |shard: &Cache| {
            let slice = self
                .ctx
                .watched(shard, Kind::EndpointSlice, &slice_name(shard));
            slice.filter(|slice| has_ready_endpoint(slice))
        };
        let shards = self.ctx.shards_of(self.cache);
        let listed = shards
            .iter()
            .flatten()
            .filter(|shard| ready_slice(shard).is_some())
            .count();
        let Some(current) = ready_slice(self.cache).filter(|_| listed > 1) else {
            return Ok(());
        };
        // A later term means that a primary was elected after the nodes were polled.
        if term_of(&current) > self.endpoints.term {
            return Ok(());
        }

        let mut endpoints = endpoints_of(&current).to_vec();
        for endpoint in &mut endpoints {
            endpoint["conditions"] = json!({ "ready": false, "serving": false });
        }
        let patch = json!({
            "metadata": { "resourceVersion": current.metadata.resource_version },
            "endpoints": endpoints,
        });
        self.ctx
            .patch(self.cache, Kind::EndpointSlice, &current.name_any(), patch)
            .await?;

        let text = "this shard has no primary; the service URI leads only to the other shards";
        self.ctx
            .warn(self.cache, reason::WITHDRAWN, text.into())
            .await;
        Ok(())
    }
}
