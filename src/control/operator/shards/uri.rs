//! Spreads the service URI over the shards. The Service of shard 0 has one more EndpointSlice for
//! each other shard, which that shard's primary writes while it takes guests.
//!
//! Invariants:
//! - Neither a failover nor the end of an outage needs the operator. It only marks the address of a
//!   failed shard as not ready, which that shard's next primary overwrites.
//! - All slices of the Service settle on one port, because OVN-Kubernetes supports no more. Some of
//!   its releases also count the port of an empty slice.

use kube::ResourceExt;
use kube::api::DynamicObject;
use serde_json::{Value, json};

use pontoon_admin_client::topology::has_majority;
use pontoon_common::release;
use pontoon_kube::Cache;
use pontoon_kube::names::{
    CLIENT_PORT, CLIENT_PORT_NAME, GUEST_PORT, SPREAD_CLIENTS, reason, slice,
};

use super::is_derived;
use crate::context::names;
use crate::observe::NodeObjects;
use crate::owned::Kind;
use crate::reconcile::Pass;
use crate::services::{SliceSpec, endpoints_of, port, term_of};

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

fn port_of(slice: &DynamicObject) -> Option<u16> {
    slice.data["ports"][0]["port"].as_u64()?.try_into().ok()
}

fn spreads_clients(cache: &Cache) -> bool {
    let choice = cache.annotations().get(SPREAD_CLIENTS);
    cache.shard().is_some() && choice.is_none_or(|choice| choice != "false")
}

/// Returns the patch that lets the primary of shard 0 choose the port of its slice, or that takes
/// the choice back, if one is needed.
fn sharing_patch(current: &DynamicObject, may_share: bool) -> Option<Value> {
    let is_sharing = current.annotations().contains_key(slice::SHARED_PORT);
    let mut patch = json!({ "metadata": {
        "resourceVersion": current.metadata.resource_version,
        "annotations": { slice::SHARED_PORT: may_share.then_some("true") },
    } });

    if may_share {
        return (!is_sharing).then_some(patch);
    }
    patch["ports"] = json!([port(CLIENT_PORT_NAME, CLIENT_PORT)]);
    (is_sharing || port_of(current) != Some(CLIENT_PORT)).then_some(patch)
}

impl Pass<'_> {
    /// At shard 0, lets the primary move its slice to the port of the other shards' slices.
    pub(crate) async fn share_port(&self) -> anyhow::Result<()> {
        let name = names(self.cache).primary();
        let current = self.ctx.watched(self.cache, Kind::EndpointSlice, &name);
        let Some(current) = current.filter(|_| !is_derived(self.cache)) else {
            return Ok(());
        };

        // After a downgrade of a stopped cache, only the operator can correct the port.
        let ids = self.state.nodes.iter().map(|node| node.id);
        let mut statuses = ids.filter_map(|id| self.observed.node_status(id));
        let is_upgraded = statuses.all(|status| !release::is_too_old(&status.version));
        let may_share = is_upgraded && spreads_clients(self.cache);

        let Some(patch) = sharing_patch(&current, may_share) else {
            return Ok(());
        };
        self.ctx
            .patch(self.cache, Kind::EndpointSlice, &name, patch)
            .await
    }

    /// Whether this shard's slice must stay empty, because shard 0 is at another port. That matters
    /// only to OVN-Kubernetes, which is the network of OpenShift.
    fn awaits_shard_0(&self, service: &str) -> bool {
        let first = self.ctx.watched(self.cache, Kind::EndpointSlice, service);
        self.ctx.options.openshift && first.as_deref().and_then(port_of) != Some(GUEST_PORT)
    }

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
        if !spreads_clients(self.cache) || self.awaits_shard_0(&spec.service) {
            spec.cluster = "none".into();
            spec.port = CLIENT_PORT;
        }

        // Release 0.5.0 gave an unused slice the guests' port too.
        let wanted = spec.port;
        let current = self.ensure_slice(spec).await?;
        if port_of(&current) == Some(wanted) {
            return Ok(());
        }
        let patch = json!({ "ports": [port(CLIENT_PORT_NAME, wanted)] });
        self.ctx
            .patch(self.cache, Kind::EndpointSlice, &current.name_any(), patch)
            .await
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_operator_only_ever_moves_the_slice_back_to_the_client_port() {
        let patch = |number: u16, annotations: Value, may_share| {
            let metadata = json!({ "annotations": annotations });
            let current = json!({ "metadata": metadata, "ports": [{ "port": number }] });
            sharing_patch(&serde_json::from_value(current).unwrap(), may_share)
        };
        let sharing = || json!({ slice::SHARED_PORT: "true" });

        let allowed = patch(CLIENT_PORT, json!({}), true).unwrap();
        assert_eq!(allowed["metadata"]["annotations"], sharing());
        assert!(allowed["ports"].is_null());
        assert_eq!(patch(GUEST_PORT, sharing(), true), None);

        let revoked = patch(GUEST_PORT, sharing(), false).unwrap();
        assert_eq!(revoked["ports"][0]["port"], CLIENT_PORT);
        assert_eq!(patch(CLIENT_PORT, json!({}), false), None);
    }
}
