//! Indexes the routed connections by node, so that all connections to a failed node can be closed
//! at once.
//!
//! Invariant: a connection is in the table from the choice of its node until it closes.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use futures_util::future::AbortHandle;

use pontoon_admin_client::topology::{GRACE, SILENCE};

use super::State;
use crate::routing::{CutOff, Endpoint};

/// The abort handles of the routed connections, by node and endpoint.
#[derive(Default)]
pub(super) struct Table {
    next: u64,
    by_node: HashMap<(u64, Endpoint), HashMap<u64, AbortHandle>>,
}

impl Table {
    pub(super) fn close_all(&mut self) {
        for (_, handles) in self.by_node.drain() {
            handles.values().for_each(AbortHandle::abort);
        }
    }

    /// Closes the connections of one endpoint, during a long outage.
    pub(super) fn close_endpoint(&mut self, endpoint: Endpoint) {
        for ((node, _), handles) in self.by_node.extract_if(|key, _| key.1 == endpoint) {
            let connections = handles.len();
            tracing::warn!(node, connections, "no primary; closing connections");
            handles.values().for_each(AbortHandle::abort);
        }
    }
}

/// Keeps a connection in the [`Table`] until dropped.
pub(super) struct TableEntry<'a> {
    state: &'a State,
    key: (u64, Endpoint),
    number: u64,
}

impl<'a> TableEntry<'a> {
    pub(super) fn new(
        state: &'a State,
        key: (u64, Endpoint),
        handle: AbortHandle,
    ) -> TableEntry<'a> {
        let mut table = state.table.lock();
        table.next += 1;
        let number = table.next;
        table.by_node.entry(key).or_default().insert(number, handle);
        TableEntry { state, key, number }
    }
}

impl Drop for TableEntry<'_> {
    fn drop(&mut self) {
        let mut table = self.state.table.lock();
        if let Some(handles) = table.by_node.get_mut(&self.key) {
            handles.remove(&self.number);
            if handles.is_empty() {
                table.by_node.remove(&self.key);
            }
        }
    }
}

/// Closes all connections to lost nodes: those that are unreachable, are no longer members, or
/// still act as the primary of an older term. Also closes the replica endpoint's connections to
/// nodes that are cut off from the primary.
///
/// The check runs whenever the topology changes, and also periodically, to notice timeouts.
pub(super) async fn close_lost_connections(state: Arc<State>) {
    let mut topology = state.topology.clone();
    let mut cut_off = CutOff::default();
    loop {
        let now = Instant::now();
        let recheck_soon = {
            let topology = topology.borrow_and_update();
            let mut table = state.table.lock();
            let lost = topology.lost(table.by_node.keys().map(|(id, _)| *id), now);
            let replicas = table
                .by_node
                .keys()
                .filter(|(_, endpoint)| *endpoint == Endpoint::Replica);
            let stale = cut_off.update(&topology, replicas.map(|(id, _)| *id), now);

            table.by_node.retain(|&(node, endpoint), handles| {
                let connections = handles.len();
                if lost.contains(&node) {
                    tracing::warn!(node, connections, "closing connections to a lost node");
                } else if endpoint == Endpoint::Replica && stale.contains(&node) {
                    tracing::warn!(
                        node,
                        connections,
                        "closing connections to a cut-off standby"
                    );
                } else {
                    return true;
                }
                handles.values().for_each(AbortHandle::abort);
                false
            });

            // A node other than the primary can time out without any change of the topology, so
            // check again soon if such a node has connections.
            let primary = topology.primary.map(|(id, _)| id);
            table.by_node.keys().any(|(id, _)| Some(*id) != primary)
        };

        let pause = if recheck_soon { GRACE / 4 } else { SILENCE };
        if let Ok(Err(_)) = tokio::time::timeout(pause, topology.changed()).await {
            return;
        }
    }
}
