//! What the reconcilers of a service's shards do together.
//!
//! Each shard is repaired, resized and upgraded by its own reconciler. That of shard 0 creates,
//! restores and deletes all of them, while the others stand by.
//!
//! Invariant: shard 0 touches another shard only after that shard's reconciler has published a
//! status for the same request. From then on, that reconciler takes no action.

use std::time::Duration;

use pontoon_admin_client::Topology;
use pontoon_console_db::shards::is_in_joint_restore;
use pontoon_console_monitoring::availability::Expectation;
use pontoon_console_provisioning::provider::sharding_of;
use pontoon_console_provisioning::service::unobserved;
use pontoon_console_service_state::status_cache::CachedStatus;
use pontoon_control::model::{DesiredState, Health, Node, Overview, Service};
use pontoon_control::planner::{self, Action};
use pontoon_control::shards::{self, Placement, SPREAD_DELAY, service_of};

use super::Reconciler;
use crate::resharding::{delete_shards, forget_shards};

/// How long the primaries of a service stay where they are after a user's switchover.
const MANUAL_PLACEMENT_TIME: Duration = Duration::from_secs(3600);

/// Whether the reconciler of shard 0 is in charge of this other shard.
fn is_taken_over(shard: &Service) -> bool {
    let is_deleted = shard.wanted == DesiredState::Gone;
    service_of(&shard.id) != shard.id && (is_deleted || is_in_joint_restore(shard))
}

fn placement_of(overview: Overview) -> Option<Placement> {
    let is_candidate = |node: &&Node| node.role == "standby" && node.troubles.is_empty();
    let standbys = overview.nodes.iter().filter(is_candidate);
    let primary = overview.nodes.iter().find(|node| node.role == "primary")?;

    (overview.health == Health::Running).then(|| Placement {
        primary: primary.host.clone(),
        standbys: standbys.map(|node| (node.id, node.host.clone())).collect(),
    })
}

impl Reconciler {
    /// If shard 0 is in charge of this shard, publishes that and returns true.
    pub(super) fn stand_by(&mut self) -> bool {
        if !is_taken_over(&self.service) {
            return false;
        }

        let id = &self.service.id;
        self.context.services.durabilities.set(id, None);
        self.context.services.tierings.set(id, None);
        self.context.monitoring.thresholds.check(id, None);
        self.watch = None;
        self.primary = None;
        self.served = false;
        self.loading_responder = None;

        let is_restoring = self.service.wanted != DesiredState::Gone;
        let mut overview = unobserved(self.service.clone());
        if is_restoring {
            overview.doing = planner::doing(&Action::Restore);
            self.availability.expect(Expectation::Restoring);
            self.note_outages(&Topology::default(), Some(&Action::Restore));
        } else {
            overview.health = Health::Deleting;
            self.availability.expect(Expectation::Off);
        }
        self.context.publish(CachedStatus {
            overview,
            is_restoring,
        });
        true
    }

    /// Returns true if the service's directory no longer has this shard, and the database still does.
    pub(super) fn await_removal(&mut self) -> anyhow::Result<bool> {
        let (service, number) = shards::split(&self.service.id);
        let is_removed = |count| number >= count;
        if number == 0
            || !self
                .launcher
                .count_in_directory(service)?
                .is_some_and(is_removed)
        {
            return Ok(false);
        }

        self.context.services.status_cache.wake(service);
        self.watch = None;
        self.availability.expect(Expectation::Off);
        Ok(true)
    }

    /// Notices the shards that the service has got or lost without this console.
    pub(super) fn follow_directory(&mut self) {
        let id = &self.service.id;
        if service_of(id) != id {
            return;
        }

        const FAILURE: &str = "cannot record the service's shards";
        let followed = self.launcher.follow_directory(id).map_err(Into::into);
        if let Some(text) = self.failures.record(FAILURE, followed) {
            self.note("problem", text);
        }
    }

    /// Whether `action` must wait for the reconciler of another shard.
    pub(super) fn awaits_other_shards(&self, action: &Action) -> anyhow::Result<bool> {
        let services = &self.context.services;
        let id = self.service.id.as_str();
        if service_of(id) != id {
            // The first start of shard 0 creates the directories of all shards. Those of shards
            // that are added later count once they are complete.
            let (service, number) = shards::split(id);
            let is_created = || {
                let first = services.provider.place(service)?;
                let count =
                    pontoon_supervisor::shards::count(&self.context.backups.cluster_dir(service)?)?;
                anyhow::Ok(first.is_some_and(|first| !first.cluster.is_empty()) && number < count)
            };
            // The supervisor that has started this console runs all shards of its cluster.
            let is_external = services.provider.kept_elsewhere(id);
            return Ok(*action == Action::Start && (is_external || !is_created()?));
        }
        if !matches!(action, Action::Restore | Action::Delete) {
            return Ok(false);
        }

        // A requested restore has ended the change of the shards, whose last step may still run.
        let has_task = self.launcher.resharding.doing(id).is_some();
        if has_task && self.context.store.resharding(id)?.is_none() {
            return Ok(true);
        }

        let has_noticed = |shard: &Service| {
            let seen = services
                .status_cache
                .overview(&shard.id)
                .map(|seen| seen.service);
            seen.is_some_and(|seen| seen.wanted == shard.wanted && seen.restore == shard.restore)
        };
        let shards = self.context.store.shards(id)?;
        Ok(!shards
            .iter()
            .filter(|shard| is_taken_over(shard))
            .all(has_noticed))
    }

    /// Forgets the shards that a restore of the whole service has removed, or has failed to add.
    pub(super) async fn forget_removed_shards(&self) -> anyhow::Result<()> {
        let id = &self.service.id;
        let shards = self.context.store.restored_with(id)?;
        if shards.len() < 2 || self.context.services.cluster_of(id).is_none() {
            return Ok(());
        }

        let root = self.context.backups.cluster_dir(id)?;
        let count = pontoon_supervisor::shards::count(&root)?;
        // The restore may have failed before it moved their disks aside.
        pontoon_supervisor::shards::resize::retire(&root).await?;
        forget_shards(&self.context, &shards, count)?;
        delete_shards(&self.context, id, count).await
    }

    /// Prepares the directory of a new service with shards.
    pub(super) fn prepare_shards(&self) -> anyhow::Result<()> {
        let services = &self.context.services;
        let id = &self.service.id;
        match services.shard_count(id)? {
            count if count > 1 && service_of(id) == id => {
                sharding_of(&*services.provider)?.prepare(id, count)
            }
            _ => Ok(()),
        }
    }

    /// Returns the standby that should become this shard's primary, so that the service's primaries
    /// are spread over its Docker hosts.
    pub(super) fn better_primary(&self) -> Option<u64> {
        let status_cache = &self.context.services.status_cache;
        let (service, number) = shards::split(&self.service.id);
        let since_manual = status_cache.since_manual_switchover(service);
        if self.primary_since.elapsed() < SPREAD_DELAY
            || since_manual.is_some_and(|time| time < MANUAL_PLACEMENT_TIME)
        {
            return None;
        }

        let ids = self.context.store.shard_ids(service).ok()?;
        let placement = |id: &String| placement_of(status_cache.overview(id)?);
        let placements: Option<Vec<_>> = ids.iter().map(placement).collect();
        let (shard, standby) = shards::next_switchover(&placements?)?;
        (shard == usize::from(number)).then_some(standby)
    }
}
