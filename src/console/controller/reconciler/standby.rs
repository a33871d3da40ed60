//! What a reconciler does for a service that is paired with another region.
//!
//! Invariants:
//! - A standby never starts without its link, because it would be an empty, writable service.
//! - No shard's reconciler acts while the supervisor of shard 0 switches them to a new copy.

use std::time::{Duration, Instant};

use anyhow::anyhow;

use pontoon_admin_client::Topology;
use pontoon_console_backups::{GRACE_DAYS, GRACE_MS};
use pontoon_console_monitoring::availability::Expectation;
use pontoon_console_provisioning::provider::{Deployment, NodeTemplate};
use pontoon_console_provisioning::{Error, now_ms};
use pontoon_console_service_state::pairs::{PairRole, STANDBY, Unreplicated};
use pontoon_control::events::PROBLEM;
use pontoon_control::model::DesiredState;
use pontoon_control::planner::Action;
use pontoon_control::shards::service_of;
use pontoon_supervisor::{Cluster, read_spec, region};

use super::observe::observe;
use super::{POLL_INTERVAL, Reconciler};
use crate::advice::WORDING;
use crate::standby::Pairing;

/// The shortest time between two requests for the status of a pair.
const STATUS_INTERVAL: Duration = Duration::from_millis(500);
/// How often a standby is checked for a password that its source has revoked.
const PASSWORD_INTERVAL: Duration = Duration::from_secs(5);

/// What a reconciler remembers about its service's pair.
#[derive(Default)]
pub(super) struct Tracker {
    status_read: Option<Instant>,
    password_checked: Option<Instant>,
    role: Option<PairRole>,
}

/// Whether `interval` has passed since `last`. If so, `last` becomes the current time.
fn is_due(last: &mut Option<Instant>, interval: Duration) -> bool {
    let is_due = last.is_none_or(|at| at.elapsed() >= interval);
    if is_due {
        *last = Some(Instant::now());
    }
    is_due
}

impl Reconciler {
    pub(super) fn pairing(&self) -> Pairing<'_> {
        Pairing {
            services: &self.context.services,
            events: &self.context.events,
        }
    }

    /// Whether the service is a standby that has no data yet, or none that all shards share.
    pub(super) fn needs_first_copy(&self) -> anyhow::Result<bool> {
        let id = &self.service.id;
        if service_of(id) != id || !self.context.services.pairs.is_standby(id)? {
            return Ok(false);
        }
        let dir = self.pairing().dir(id)?;
        let is_new = read_spec(&dir)?.is_none_or(|spec| !spec.formed);
        Ok(is_new || region::interrupted_switch(&dir)?.is_some())
    }

    /// Starts a new standby, which takes its first copy. Returns false if the service was powered
    /// off or deleted meanwhile.
    pub(super) async fn start_standby(&self, template: &NodeTemplate) -> anyhow::Result<bool> {
        let services = &self.context.services;
        let id = &self.service.id;
        let starting = async {
            self.accept_invitation().await?;
            services.provider.start(&self.service, template).await
        };
        let cancelled = async {
            let is_wanted = || services.service(id).map(|s| s.wanted == DesiredState::On);
            while is_wanted().unwrap_or(true) {
                let _ = tokio::time::timeout(POLL_INTERVAL, self.wakeup.notified()).await;
            }
        };

        let started = tokio::select! {
            started = starting => started,
            () = cancelled => return Ok(false),
        };
        let error = started.err().map(|e| WORDING.explain(&format!("{e:#}")));
        let shown = error.clone();
        services.pairs.observe(id, |o| o.start_error = shown);
        error.map_or(Ok(true), |text| Err(anyhow!(text)))
    }

    /// Gives the directory of a new standby its link and its passwords, unless it has them.
    async fn accept_invitation(&self) -> anyhow::Result<()> {
        let pairing = self.pairing();
        let pairs = &self.context.services.pairs;
        let id = &self.service.id;

        if !pairing.has_link(id) {
            let invitation = pairing.invitation_for(id).await?;
            invitation.accept_in(&pairing.dir(id)?)?;
        }
        pairs.forget_invitation(id)
    }

    /// Notices that the supervisor replaces the data with a new copy. Returns true while it does.
    pub(super) fn follow_copy(&mut self, deployment: Option<&Deployment>) -> anyhow::Result<bool> {
        let context = self.context.clone();
        let pairs = &context.services.pairs;
        let id = self.service.id.clone();
        let (Some(deployment), Some(_)) = (deployment, pairs.get(&id)?) else {
            return Ok(false);
        };

        // The supervisor releases the directories for a moment, and no shard must be started then.
        // The cluster ID is read afterwards, so that one of the two shows the switch.
        let root = self.pairing().dir(service_of(&id))?;
        let shard = Cluster::at(self.pairing().dir(&id)?);
        let is_between = !deployment.supervised && (region::is_locked(&root) || shard.is_locked())
            || region::resync::is_running(&root);
        let spec = shard.spec().ok();
        let Some(cluster) = spec.filter(|spec| spec.formed).map(|spec| spec.cluster_id) else {
            return Ok(false);
        };

        let is_mixed = region::interrupted_switch(&root)?.is_some();
        let known = pairs.cluster(&id)?;
        let is_replaced = !is_mixed && known.as_ref().is_some_and(|known| *known != cluster);
        if is_replaced {
            self.record_copy()?;
        } else if known.is_none() {
            pairs.set_cluster(&id, &cluster)?;
        }

        // Only a start of shard 0 completes a switch that was interrupted.
        let awaits_copy = is_mixed && (deployment.supervised || service_of(&id) != id);
        let is_starting = deployment.supervised && deployment.cluster != cluster;
        let is_switching = is_between || awaits_copy || is_starting || is_replaced;
        if is_switching {
            self.watch = None;
            self.primary = None;
            self.served = false;
            self.password_checked_on = None;
            self.availability.expect(Expectation::Restoring);
            pairs.observe(&id, |observed| observed.is_current = false);

            let view = Topology::default();
            let deployment = Some(deployment);
            let status = observe(&self.service, &self.program(deployment), deployment, &view);
            self.note_outages(&view, Some(&Action::Restore));
            self.publish_status(deployment, &view, &status, Some(&Action::Start));
        }
        Ok(is_switching && self.service.wanted == DesiredState::On)
    }

    /// Records the end of the timelines that a copy has replaced, at one time for all shards.
    fn record_copy(&self) -> anyhow::Result<()> {
        let services = &self.context.services;
        let _guard = services.pairs.lock();
        let at_ms = now_ms();

        for id in services.store.shard_ids(&self.service.id)? {
            let clusters = services.pairs.cluster(&id)?.zip(services.cluster_of(&id));
            let Some((replaced, current)) = clusters.filter(|(old, new)| old != new) else {
                continue;
            };

            self.context.backups.record_copy(&id, &replaced, at_ms)?;
            if service_of(&id) == id {
                self.note_copy(&id, &replaced)?;
            }
            services.pairs.set_cluster(&id, &current)?;
        }
        Ok(())
    }

    fn note_copy(&self, id: &str, replaced: &str) -> anyhow::Result<()> {
        let context = &self.context;
        let pairs = &context.services.pairs;
        let text = format!(
            "the data was replaced with a new copy from the source; the replaced timeline \
             {replaced} can be forked for {GRACE_DAYS} days"
        );
        context.events.note(Some(id), STANDBY, &text);

        let reported = pairs.unreplicated(id)?.map(|data| data.timeline);
        let superseded = context.backups.superseded_timeline(id);
        if let Some(timeline) = superseded.filter(|name| Some(name) != reported.as_ref()) {
            let text = format!(
                "this service may have had writes that the new source lacks; to recover them, fork \
                 its timeline {timeline} within {GRACE_DAYS} days"
            );
            let data = Unreplicated {
                timeline,
                kept_until_ms: now_ms() + GRACE_MS,
            };
            pairs.set_unreplicated(id, &data)?;
            context.events.note(Some(id), PROBLEM, &text);
        }
        Ok(())
    }

    /// Reads the status of the service's pair, if that is due, and keeps its password valid.
    pub(super) async fn watch_pair(&mut self, has_primary: bool) -> Result<(), Error> {
        let context = self.context.clone();
        let pairs = &context.services.pairs;
        let id = self.service.id.clone();
        let is_involved =
            pairs.get(&id)?.is_some() || pairs.is_detaching(&id)? || self.pairing().has_link(&id);
        if service_of(&id) != id || !is_involved {
            return Ok(());
        }

        self.pairing().detach_if_abandoned(&id)?;
        if !has_primary {
            pairs.observe(&id, |observed| observed.is_current = false);
            return Ok(());
        }
        if !is_due(&mut self.pair.status_read, STATUS_INTERVAL) {
            return Ok(());
        }
        self.pairing().refresh(&id).await?;

        let role = pairs.get(&id)?.map(|pair| pair.role);
        if std::mem::replace(&mut self.pair.role, role) != role {
            self.password_checked_on = None;
        }
        let users = &context.admin.users;
        let is_rotated = users.differing_peer_password(&id).is_some();
        let is_standby = role == Some(PairRole::Standby);
        if is_rotated || is_standby && is_due(&mut self.pair.password_checked, PASSWORD_INTERVAL) {
            users.follow_password(&id, false).await?;
        }
        Ok(())
    }
}
