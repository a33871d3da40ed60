//! Derives a service's displayed health, recovery options and notes from the status of its `Cache`
//! and from what the nodes report. These functions send no requests.
//!
//! The `Cache` status is out of date while the operator is down. Invariant: a service is shown as
//! running only if both the operator and the nodes report it as running.

use pontoon_common::time::millis;
use pontoon_control::model::{DesiredState, Health, RecoveryOption, Service};
use pontoon_control::planner::ServiceStatus;
use pontoon_kube::CacheStatus;
use pontoon_kube::status::condition;

use crate::manifest::Resource;

/// How long a majority must be unreachable before recovery options are offered.
const OUTAGE_MIN_MS: i64 = 30_000;

/// The health of a service whose `Cache` exists.
pub(crate) fn health(service: &Service, cache: &Resource, live: &ServiceStatus) -> Health {
    let phase = cache.status.phase.as_str();
    let is_changing = !cache.is_observed() || !service.restore.is_empty();
    let answering = live.nodes.iter().filter(|node| node.answers).count();
    let voters = || live.nodes.iter().filter(|node| node.voter);
    let has_majority = voters().filter(|node| node.answers).count() * 2 > voters().count();

    match (service.wanted, phase, live.primary) {
        (DesiredState::Gone, ..) => Health::Deleting,
        (DesiredState::Off, ..) => Health::Off,
        (_, "" | "Starting" | "Restoring" | "Stopped", _) => Health::Starting,
        (_, "Down", None) => Health::Down,
        // A primary that has lost its majority still reports itself as the primary.
        (_, "Down", _) if !has_majority => Health::Down,
        (_, _, None) if answering > 0 => Health::Down,
        // The operator sees a primary, so the fault may be between the console and the nodes.
        (_, _, None) => Health::Degraded,
        (_, "Changing", _) => Health::Changing,
        (_, "Running", _) if answering < live.nodes.len() => Health::Degraded,
        (_, "Running", _) if is_changing => Health::Changing,
        (_, "Running", _) => Health::Running,
        _ => Health::Degraded,
    }
}

/// Returns the disks and the archive from which a cache can be recovered, if a majority of its
/// voters is lost or has been unreachable for `OUTAGE_MIN_MS`.
pub(crate) fn recovery_options(status: &CacheStatus, now_ms: i64) -> Vec<RecoveryOption> {
    let ready = status
        .conditions
        .iter()
        .find(|c| c.type_ == condition::READY);
    let since_ms = ready.map_or(now_ms, |c| c.last_transition_time.0.as_millisecond());
    let is_long = now_ms - since_ms >= OUTAGE_MIN_MS;

    // If no node responds, the operator may not know which nodes are voters. Then count them all.
    let is_known = status.nodes.iter().any(|node| node.voter);
    let voters = status.nodes.iter().filter(|node| node.voter || !is_known);
    let (gone, left): (Vec<_>, Vec<_>) =
        voters.partition(|node| node.lost || is_long && node.last_index.is_none());
    if status.phase != "Down" || gone.is_empty() || gone.len() < left.len() {
        return Vec::new();
    }

    let disks = status.nodes.iter().filter(|n| !n.lost && !n.witness);
    let disks = disks.filter_map(|node| {
        let last = node.last_index.filter(|last| *last > 0)?;
        Some(RecoveryOption::disk(node.id, last))
    });

    let window = status
        .backup
        .as_ref()
        .and_then(|b| b.recovery_window.as_ref());
    let archive = window.map(|w| RecoveryOption::archive(w.to_index, millis(&w.to).unwrap_or(0)));
    disks.chain(archive).collect()
}

/// Returns notes for the user on where the service runs and which limitations apply there.
pub(crate) fn notes(cache: &Resource, namespace: &str) -> Vec<String> {
    let mut notes = vec![format!(
        "Runs on Kubernetes as the Cache {} in the namespace {namespace}. The plan's memory and \
         CPU limits are enforced, and its disk is the size of each volume.",
        cache.name
    )];
    if cache.spec["service"]["host"].is_null() {
        notes.push("The URI resolves only inside that cluster.".into());
    }
    if let Some(address) = &cache.status.external_address {
        notes.push(format!("The address of its load balancer is {address}."));
    }
    if !cache.has_backups() {
        notes.push("Warning: the region has no backup store, so no backups are taken.".into());
    }
    notes
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use pontoon_control::planner::NodeStatus;

    use super::*;
    use crate::testing::service;

    #[test]
    fn a_stale_status_does_not_hide_a_failure() {
        let health_of = |phase: &str, observed: i64, primary: Option<u64>, answering: usize| {
            let mut cache = Resource {
                generation: 2,
                ..Resource::default()
            };
            (cache.status.phase, cache.status.observed_generation) = (phase.into(), Some(observed));
            let node = |index| NodeStatus {
                answers: index < answering,
                voter: true,
                ..NodeStatus::default()
            };
            let live = ServiceStatus {
                primary,
                nodes: (0..3).map(node).collect(),
                ..ServiceStatus::default()
            };
            health(&service(), &cache, &live)
        };

        assert_eq!(health_of("Running", 2, Some(1), 3), Health::Running);
        assert_eq!(health_of("Running", 1, Some(1), 3), Health::Changing);
        assert_eq!(health_of("Running", 2, Some(1), 2), Health::Degraded);
        assert_eq!(health_of("Running", 2, None, 1), Health::Down);
        assert_eq!(health_of("Running", 2, None, 0), Health::Degraded);
        assert_eq!(health_of("Down", 2, Some(1), 1), Health::Down);
        assert_eq!(health_of("Down", 2, Some(1), 2), Health::Degraded);
        assert_eq!(health_of("Changing", 2, Some(1), 2), Health::Changing);
        assert_eq!(health_of("Starting", 2, Some(1), 3), Health::Starting);
    }

    #[test]
    fn recovery_is_offered_for_a_lost_majority_at_once_and_for_an_unreachable_one_later() {
        let options = |lost: bool, now_ms: i64| {
            let status = json!({
                "phase": "Down",
                "conditions": [{ "type": "Ready", "lastTransitionTime": "1970-01-01T00:00:00Z" }],
                "nodes": [
                    { "id": 1, "voter": true, "lost": lost },
                    { "id": 2, "voter": true, "lost": lost },
                    { "id": 3, "voter": true, "lastIndex": 90 },
                ],
                "backup": { "recoveryWindow": { "toIndex": 70 } },
            });
            let options = recovery_options(&serde_json::from_value(status).unwrap(), now_ms);
            options.into_iter().map(|o| o.confirm).collect::<Vec<_>>()
        };

        assert_eq!(options(true, 0), ["node-3@90", "archive@70"]);
        assert!(options(false, OUTAGE_MIN_MS - 1).is_empty());
        assert_eq!(options(false, OUTAGE_MIN_MS), options(true, 0));
    }
}
