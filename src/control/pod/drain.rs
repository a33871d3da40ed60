//! Moves clients away from a pod before its node stops.
//!
//! The node keeps forwarding commands to the primary until the Services no longer route to this
//! pod, so no client is refused.
//!
//! Invariant: a drain finishes in bounded time, even if the API server or a majority of the nodes
//! is unreachable.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use pontoon_raft::group::Group;

use crate::Shared;

const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// The time that kube-proxy gets to act on a changed EndpointSlice.
const PROPAGATION_DELAY: Duration = Duration::from_secs(2);
const SWITCHOVER_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause after a switchover attempt. It lets writes proceed between consecutive attempts.
const SWITCHOVER_PAUSE: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(crate) async fn drain(shared: &Shared, group: &Arc<Group>) {
    // Stop acknowledging asynchronous writes before they commit. The other pods may be terminating
    // too, and could then never commit those writes.
    pontoon_engine::durability::stop_early_replies(&group.engine);

    let members = group.members();
    let has_other_data_node = members.iter().any(|m| m.id != group.id && m.has_data);
    if group.is_witness() || !has_other_data_node {
        return;
    }

    let start = Instant::now();
    // The last time that a Service routed to this pod. It starts as the current time, because the
    // fallback Service (`NAME-any`) routed here until the pod began terminating just now.
    let mut listed_at = start;
    while start.elapsed() < DRAIN_TIMEOUT {
        // Leadership is checked in every round, because this node can be elected again.
        if group.is_leader() {
            let Some(to) = successor(shared, group) else {
                return;
            };
            let ready = shared.slices.replicas();
            let to = group
                .prefer_ready_successor(to, |id| ready.contains(&id))
                .await;
            match group.transfer_leadership(to, SWITCHOVER_TIMEOUT).await {
                Ok(to) => tracing::info!(to, "switched over before shutdown"),
                Err(error) => tracing::warn!(
                    to,
                    error = error.to_string(),
                    "switchover before shutdown failed"
                ),
            }
            listed_at = Instant::now();
            sleep(SWITCHOVER_PAUSE).await;
        } else if shared.slices.list_this_pod() {
            listed_at = Instant::now();
        } else if listed_at.elapsed() >= PROPAGATION_DELAY {
            return;
        }
        sleep(POLL_INTERVAL).await;
    }

    tracing::warn!("stopping although a Service may still route clients to this pod");
}

/// Chooses the node to switch over to. A ready standby is preferred to Raft's choice, because Raft
/// does not know which pods are terminating or still loading.
fn successor(shared: &Shared, group: &Group) -> Option<u64> {
    let mut ready = shared.slices.replicas();
    ready.retain(|id| *id != group.id);
    let furthest = group.successor();
    let preferred = furthest.filter(|id| ready.contains(id));
    preferred.or(ready.first().copied()).or(furthest)
}
