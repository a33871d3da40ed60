//! Points the Service of shard 0 at the primaries of the other shards, while shard 0 has none.
//!
//! Invariant: the end of a diversion needs no operator. The next primary of shard 0 replaces the
//! addresses and the port in the same write with which it publishes itself.

use serde_json::{Value, json};

use pontoon_kube::names::{CLIENT_PORT_NAME, DIVERTED_PORT, reason};

use crate::context::names;
use crate::observe::NodeObjects;
use crate::owned::Kind;
use crate::reconcile::Pass;
use crate::services::{endpoints_of, term_of};

impl Pass<'_> {
    /// At shard 0, starts a diversion or updates its addresses.
    pub(crate) async fn divert_clients(&self) -> anyhow::Result<()> {
        let is_first = self.cache.shard().is_some_and(|own| own.number == 0);
        let should_serve = self.state.has_served && self.should_run();
        if !is_first || !should_serve || self.observed.primary().is_some() {
            return Ok(());
        }

        // A later term means that a primary was elected after the nodes were polled.
        let name = names(self.cache).primary();
        let current = self.ctx.watched(self.cache, Kind::EndpointSlice, &name);
        let Some(current) = current.filter(|slice| term_of(slice) == self.endpoints.term) else {
            return Ok(());
        };

        // Pods stay ready during an election, and if only the operator cannot reach them.
        let is_ready = |node: &NodeObjects| node.is_ready() && !node.machine_is_down;
        let may_start = !self.observed.objects.values().any(is_ready);
        let is_diverted = current.data["ports"][0]["port"] == DIVERTED_PORT;
        let primaries = self.other_primaries();
        let starts = !is_diverted && may_start && !primaries.is_empty();
        let changes = is_diverted && endpoints_of(&current) != primaries;
        if !starts && !changes {
            return Ok(());
        }

        let patch = json!({
            "metadata": { "resourceVersion": current.metadata.resource_version },
            "ports": [{ "name": CLIENT_PORT_NAME, "port": DIVERTED_PORT }],
            "endpoints": primaries,
        });
        self.ctx
            .patch(self.cache, Kind::EndpointSlice, &name, patch)
            .await?;
        if starts {
            let text = "shard 0 has no primary; its clients are diverted to the other shards";
            self.ctx
                .warn(self.cache, reason::DIVERTED, text.into())
                .await;
        }
        Ok(())
    }

    /// The endpoints of the primaries of all other shards.
    fn other_primaries(&self) -> Vec<Value> {
        let mut endpoints = Vec::new();
        for shard in self.ctx.shards_of(self.cache).iter().skip(1).flatten() {
            let name = names(shard).primary();
            if shard.status.iter().any(|status| status.primary.is_some())
                && let Some(slice) = self.ctx.watched(shard, Kind::EndpointSlice, &name)
            {
                endpoints.extend_from_slice(endpoints_of(&slice));
            }
        }
        endpoints
    }
}
