//! Recognizes a cache whose objects and volumes were copied from another namespace.
//!
//! Such a copy could interfere with the original cache: its Raft logs contain the addresses of the
//! original's nodes, and those nodes accept its certificates.
//!
//! Invariant: a copy runs no pod until a restore or a recovery gives it a cluster ID of its own.

use kube::ResourceExt;

use crate::context::names;
use crate::nodes;
use crate::reconcile::Pass;
use crate::state::NAMESPACE;

/// The namespace in a connection Secret's `fallback-uri`, whose host is `NAME-any.NAMESPACE.svc`.
fn namespace_in(uri: &str) -> Option<String> {
    let uri = url::Url::parse(uri).ok()?;
    uri.host_str()?.split('.').nth(1).map(String::from)
}

impl Pass<'_> {
    pub(crate) fn is_copy(&self) -> bool {
        !["", names(self.cache).namespace].contains(&self.state.namespace.as_str())
    }

    /// Fills in `state.namespace`, the namespace in which the cluster was created. It is unset if
    /// the state is new, was rebuilt, or was written by an earlier release.
    pub(crate) async fn locate_cluster(&mut self) -> anyhow::Result<()> {
        let names = names(self.cache);
        if self.state.cluster.is_empty() {
            self.state.namespace = names.namespace.into();
        }
        if !self.state.namespace.is_empty() {
            return Ok(());
        }

        let claims = nodes::labelled(&self.ctx.stores.claims, self.cache);
        let of_claims = claims
            .iter()
            .find_map(|claim| claim.annotations().get(NAMESPACE).cloned());
        let connection = self.ctx.own_secret(self.cache, &names.connection()).await?;
        let found = of_claims.or_else(|| namespace_in(connection.get("fallback-uri")));

        self.state.namespace = found.unwrap_or_else(|| names.namespace.into());
        Ok(())
    }

    /// Detects a copied cache that an earlier release has already started: its nodes list peers in
    /// another namespace. Recording that namespace marks the cache as a copy.
    pub(crate) fn note_foreign_peers(&mut self) {
        if self.observed.primary().is_some() {
            return;
        }

        // An address is POD.NAME-nodes.NAMESPACE.svc:PORT.
        let answers = self
            .state
            .nodes
            .iter()
            .filter_map(|node| self.observed.node_status(node.id));
        let peers = answers.flat_map(|status| status.members.iter().filter(|m| m.id != status.id));
        let mut namespaces = peers.filter_map(|peer| peer.peer_addr.split('.').nth(2));
        if let Some(foreign) = namespaces.find(|found| *found != names(self.cache).namespace) {
            self.state.namespace = foreign.into();
        }
    }

    /// Returns the message that explains why a copied cache is stopped and how to start it.
    pub(crate) fn copy_advice(&self) -> String {
        let state = &self.state;
        let data_nodes = self
            .observed
            .service
            .nodes
            .iter()
            .filter(|node| !node.witness && !node.lost);
        let best = data_nodes
            .map(|node| node.id)
            .min_by_key(|id| Some(*id) != state.primary);

        format!(
            "this is a copy of a cache in the namespace {}, and is stopped so that it cannot reach \
             that cache's nodes or backups. To make it a fork, set spec.restoreInPlace to \
             {{clusterId: {}{}}}",
            state.namespace,
            state.cluster,
            best.map_or(String::new(), |id| format!(", node: {id}"))
        )
    }
}
