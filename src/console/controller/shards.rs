//! Presents the shards of a service as one service.
//!
//! Invariant: a service is reported as running only if all of its shards are.

use serde::Serialize;
use utoipa::ToSchema;

use pontoon_console_monitoring::alerts::rule::AlertMetric;
use pontoon_console_monitoring::alerts::thresholds::AlertStatus;
use pontoon_control::model::{DesiredState, Health, Node, Overview, Service};
use pontoon_control::shards::{self, service_of};
use pontoon_control::tiering::TieringStatus;
pub use pontoon_reconciler::resharding::STALLED;
use pontoon_resp::slot;

use crate::console::Console;
use crate::resharding;
use crate::resharding::progress::Distribution;
pub use crate::resharding::progress::ReshardProgress;

/// The states in which one shard can put its service, from the least to the most important.
const PRECEDENCE: [Health; 7] = [
    Health::Off,
    Health::Running,
    Health::Changing,
    Health::Degraded,
    Health::Starting,
    Health::Down,
    Health::Deleting,
];

/// The status of one shard.
#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct ShardStatus {
    /// The shard's number, from 0.
    pub number: u16,
    /// The ID under which the routes for nodes, logs, metrics and recovery reach this shard.
    pub id: String,
    /// The number of hash slots that the shard serves.
    pub slots: usize,
    /// The number that it will serve once the number of shards has changed; null without a change.
    pub planned_slots: Option<usize>,
    pub health: Health,
    /// The operation in progress, or the problem that blocks it; empty if there is none.
    pub doing: String,
    /// Commands per second at the last sample; null without a primary.
    pub operations: Option<f64>,
    /// The metrics whose threshold alerts are firing.
    pub firing_alerts: Vec<AlertMetric>,
    /// The size of the data and the memory; null unless the shard is tiered and has a primary.
    pub tiering: Option<TieringStatus>,
    pub nodes: Vec<Node>,
}

impl ShardStatus {
    pub fn primary(&self) -> Option<&Node> {
        self.nodes.iter().find(|node| node.role == "primary")
    }
}

impl Console {
    /// A service with its last observed status. That of shard 0 covers all shards, apart from its
    /// nodes and recovery options.
    pub(crate) fn overview_of(&self, service: Service) -> Overview {
        let mut overview = self.shard_overview(service);
        let id = &overview.service.id;
        if service_of(id) != id {
            // Clients use the service's URI.
            overview.connection = None;
            return overview;
        }

        let all = self.shard_overviews(id).unwrap_or_default();
        if !all.is_empty() && overview.service.wanted != DesiredState::Gone {
            overview.health = combined_health(overview.service.wanted, &all);
            overview.doing = combined_activity(&all);
        }

        let change = resharding::in_progress(&self.services, id).ok().flatten();
        if let Some(change) = change.filter(|_| overview.service.wanted == DesiredState::On) {
            // A shard that is being added does not keep the service from serving.
            let serves = overview.nodes.iter().any(|node| node.role == "primary");
            if serves && matches!(overview.health, Health::Running | Health::Starting) {
                overview.health = Health::Changing;
            }
            if let Some(doing) = self.launcher.resharding.doing(id) {
                let own = format!("changing the number of shards to {}: {doing}", change.goal);
                let parts = [own, std::mem::take(&mut overview.doing)];
                overview.doing = parts.join("; ").trim_end_matches("; ").into();
            }
        }
        overview
    }

    /// The overview of each shard alone; none if the service has no shards.
    pub(crate) fn shard_overviews(&self, id: &str) -> anyhow::Result<Vec<Overview>> {
        let shards = Some(self.store.shards(id)?).filter(|shards| shards.len() > 1);
        let shards = shards.into_iter().flatten();
        Ok(shards.map(|shard| self.shard_overview(shard)).collect())
    }

    /// The shards of the service to which `id` belongs; none if it has no shards.
    pub fn shards(&self, id: &str) -> Vec<ShardStatus> {
        let all = self.shard_overviews(id).unwrap_or_default();
        if all.is_empty() {
            return Vec::new();
        }
        let moving = self.distribution(id);
        let planned = moving.as_ref().map(|moving| slot::layout(moving.goal));
        let settled = slot::layout(all.len() as u16);
        let owners = moving.as_ref().map_or(settled, |moving| &moving.owners);

        let describe = |(number, mut overview): (u16, Overview)| {
            let id = overview.service.id;
            let count = |owners: &[u8]| {
                slot::ranges_of(owners, number)
                    .into_iter()
                    .flatten()
                    .count()
            };

            // The nodes of different shards report at different times, between which keys move.
            let keys = moving
                .as_ref()
                .and_then(|moving| *moving.keys.get(usize::from(number))?);
            let primary = overview
                .nodes
                .iter_mut()
                .find(|node| node.role == "primary");
            let has_primary = primary.is_some();
            if let Some((primary, keys)) = primary.zip(keys) {
                primary.keys = keys;
            }

            let sample = self.monitoring.samples(&id).pop().filter(|_| has_primary);
            let firing = self.monitoring.thresholds.firing(&id);
            ShardStatus {
                number,
                tiering: self.services.tierings.get(&id),
                id,
                slots: count(owners),
                planned_slots: planned.map(count),
                health: overview.health,
                doing: overview.doing,
                operations: sample.map(|sample| sample.operations),
                firing_alerts: firing.into_iter().map(|alert| alert.metric).collect(),
                nodes: overview.nodes,
            }
        };
        (0..).zip(all).map(describe).collect()
    }

    /// The progress of the service to which `id` belongs, if its number of shards is changing.
    pub fn reshard_progress(&self, id: &str) -> Option<ReshardProgress> {
        Some(self.distribution(id)?.progress())
    }

    fn distribution(&self, id: &str) -> Option<Distribution> {
        let change = resharding::in_progress(&self.services, id).ok()??;
        Some(self.launcher.observers.distribution(service_of(id), change))
    }

    /// The firing alerts of a service or of one shard. If the service has shards, each comes with
    /// its shard's number.
    pub fn firing_alerts(&self, id: &str) -> Vec<(Option<u16>, AlertStatus)> {
        let mut ids = self.store.shard_ids(id).unwrap_or_default();
        let has_shards = ids.len() > 1;
        ids.retain(|shard| shard == id || service_of(id) == id);

        let mut all = Vec::new();
        for id in ids {
            let number = has_shards.then(|| shards::split(&id).1);
            let firing = self.monitoring.thresholds.firing(&id);
            all.extend(firing.into_iter().map(|alert| (number, alert)));
        }
        all
    }
}

fn combined_health(wanted: DesiredState, shards: &[Overview]) -> Health {
    let health = |shard: &Overview| match (wanted, shard.health) {
        // Its control loop has not seen the request to power on yet.
        (DesiredState::On, Health::Off) => Health::Starting,
        (_, health) => health,
    };
    let mut ranked = PRECEDENCE.into_iter().rev();
    let found = ranked.find(|state| shards.iter().any(|shard| health(shard) == *state));
    found.unwrap_or(Health::Starting)
}

fn combined_activity(shards: &[Overview]) -> String {
    let first = &shards[0].doing;
    if shards.iter().all(|shard| shard.doing == *first) {
        return first.clone();
    }

    let busy = shards
        .iter()
        .enumerate()
        .filter(|(_, shard)| !shard.doing.is_empty());
    let texts: Vec<_> = busy
        .map(|(number, shard)| format!("shard {number}: {}", shard.doing))
        .collect();
    texts.join("; ")
}
