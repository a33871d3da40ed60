//! The reconcile loop: one task per service observes it and carries out the planner's next action.
//!
//! The desired state is in the database, and every action follows from it and from the observed
//! state. Nothing else has to be remembered, so a console that was killed continues where it
//! stopped. Services keep running and fail over without the loop.

mod actions;
mod encryption;
mod liveness;
mod nodes;
pub mod observe;
mod outages;
mod primary_change;
mod reasons;
mod restore_backoff;
mod shards;
mod standby;
pub mod status;
#[cfg(test)]
mod testing;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use tokio::sync::{Notify, OwnedMutexGuard};

use pontoon_admin_client::{Topology, Watcher};
use pontoon_console_backups::{quorum_loss, schedule};
use pontoon_console_monitoring::alerts;
use pontoon_console_monitoring::availability::{self, Expectation, Scope};
use pontoon_console_monitoring::metrics_history::{self, clock_status};
use pontoon_console_provisioning::provider::{DeployedNode, Deployment, NodeTemplate};
use pontoon_console_provisioning::task_failures::TaskFailures;
use pontoon_console_provisioning::{Error, now_ms};
use pontoon_console_service_state::status_cache::CachedStatus;
use pontoon_control::model::{DesiredState, Health, Overview, RecoveryOption, Service};
use pontoon_control::planner::{self, Action, ServiceSpec, ServiceStatus};
use pontoon_control::shards::service_of;
use pontoon_gateway::loading_responder::LoadingResponder;
use pontoon_net::tls::peer::Credentials;
use pontoon_reconciler::repair::{self, Step};

use crate::control_loop::{LoopContext, wait};
use crate::launcher::Launcher;
use observe::{any_node_reports, committed, node_conditions, node_of, observe, role_of};
use status::{colocation_warnings, connection_of, limits_of};

/// The interval between passes if no node reports a change.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a step that failed.
const RETRY_DELAY: Duration = Duration::from_secs(3);

/// Spawns the reconciler and the backup task of a service. `dns_name` is the service's name in the
/// console's DNS zone, if there is one.
pub(crate) fn start(
    context: Arc<LoopContext>,
    launcher: Arc<Launcher>,
    service: Service,
    dns_name: Option<String>,
) {
    let id = service.id.clone();
    let wakeup = context.services.status_cache.register(&id);
    tokio::spawn(schedule::keep(context.backups.clone(), id));

    tokio::spawn(async move {
        let id = service.id.clone();
        let mut reconciler = Reconciler {
            context: context.clone(),
            launcher,
            service,
            dns_name,
            wakeup,
            watch: None,
            primary: None,
            primary_heard: Instant::now(),
            primary_since: Instant::now(),
            served: false,
            last_problem: String::new(),
            failures: TaskFailures::default(),
            repair: repair::Memory::default(),
            password_checked_on: None,
            sampler: metrics_history::Sampler::default(),
            loading_responder: None,
            recovery_options: Vec::new(),
            quiet_since: None,
            conditions: BTreeMap::new(),
            alerts: alerts::Record::default(),
            hangs: liveness::Record::default(),
            restore_backoff: restore_backoff::RestoreBackoff::default(),
            restarting: None,
            outages: outages::Monitor::default(),
            pair: standby::Tracker::default(),
            encryption: encryption::Tracker::default(),
            availability: context.watch_availability(&id, Scope::All),
        };

        reconciler.run().await;
        context.unpublish(&id);
    });
}

struct Reconciler {
    context: Arc<LoopContext>,
    launcher: Arc<Launcher>,
    service: Service,
    dns_name: Option<String>,
    wakeup: Arc<Notify>,
    watch: Option<(String, Watcher)>,
    /// The last primary that was seen.
    primary: Option<u64>,
    /// When the node in `primary` last reported itself as the primary.
    primary_heard: Instant,
    /// When that node became the primary, or was last asked to switch over to spread the load.
    primary_since: Instant,
    /// Whether the service has had a primary since it was last started.
    served: bool,
    /// The last reported failure or alarm, which is not reported again.
    last_problem: String,
    /// Failures that are retried on every pass, and logged only when they start or change.
    failures: TaskFailures,
    repair: repair::Memory,
    /// The ID of the last primary that was verified to accept the password in the service's URI.
    password_checked_on: Option<u64>,
    sampler: metrics_history::Sampler,
    /// Replies LOADING to clients during a restore.
    loading_responder: Option<LoadingResponder>,
    /// The disks and the archive that the service can be recovered from. Empty unless a majority of
    /// the disks is lost or unreachable.
    recovery_options: Vec<RecoveryOption>,
    /// After the loss of a majority, when all nodes with lost disks were first seen to be stopped.
    /// No write can be committed after that time.
    quiet_since: Option<Instant>,
    /// The current alert conditions.
    conditions: BTreeMap<alerts::Subject, BTreeMap<alerts::Kind, String>>,
    alerts: alerts::Record,
    /// The history of restarts of hung nodes.
    hangs: liveness::Record,
    /// Delays the next automatic restore after a failed one.
    restore_backoff: restore_backoff::RestoreBackoff,
    /// The service's restart lock, held from a node's restart until the status cache shows it.
    restarting: Option<OwnedMutexGuard<()>>,
    outages: outages::Monitor,
    pair: standby::Tracker,
    encryption: encryption::Tracker,
    availability: availability::Monitor,
}

impl Reconciler {
    /// Runs until the service is deleted.
    async fn run(&mut self) {
        loop {
            match self.reconcile().await {
                Ok(true) => return,
                Ok(false) => {}
                Err(error) => {
                    self.report_problem(format!("{error:#}"));
                    self.wait(RETRY_DELAY).await;
                }
            }
            self.wait(POLL_INTERVAL).await;
        }
    }

    async fn wait(&mut self, time: Duration) {
        wait(&self.wakeup, self.watch.as_ref().map(|(_, w)| w), time).await;
    }

    /// Observes the service and takes at most one step. Returns true once the service is deleted.
    async fn reconcile(&mut self) -> anyhow::Result<bool> {
        let id = self.service.id.clone();
        let stored = self.context.store.service(&id)?;
        if stored.is_none() && service_of(&id) != id {
            // The reconciler of shard 0 has deleted the service.
            return Ok(true);
        }
        self.service = stored.context("the service is no longer in the database")?;
        if self.stand_by() || self.await_removal()? {
            return Ok(false);
        }
        self.context.start_scheduled_upgrade(&mut self.service)?;
        if self.service.wanted != DesiredState::On {
            self.loading_responder = None;
        }

        let deployment = self.context.services.provider.place(&id)?;
        if deployment.is_some() {
            // This can fail on a full disk, for example. The next pass tries again.
            let saved = self
                .context
                .services
                .provider
                .keep_name(&id, &self.service.name);
            self.debug_once("cannot save the service name", saved.map_err(Error::from));
        }

        if self.follow_copy(deployment.as_ref())?
            || self.follow_encryption(deployment.as_ref()).await
        {
            return Ok(false);
        }

        self.follow_directory();

        self.update_watcher(deployment.as_ref())?;
        let view = self.watch.as_ref().map(|(_, w)| w.view().borrow().clone());
        let view = view.unwrap_or_default();
        let program = self.program(deployment.as_ref());
        let mut observed = observe(&self.service, &program, deployment.as_ref(), &view);
        observed.planned &= !self.is_disk_pending()?;
        observed.archived = !self.context.store.timelines(&id)?.is_empty();

        self.recovery_options = match &deployment {
            Some(deployment) if observed.has_lost_majority() => {
                observed.quiet = quorum_loss::is_quiet(&mut self.quiet_since, deployment);
                self.context
                    .backups
                    .recovery_options(&id, &deployment.cluster, &mut observed, &mut self.failures)
                    .await
            }
            Some(deployment) if observed.is_cut_off() => {
                self.quiet_since = None;
                self.context
                    .backups
                    .recovery_options(&id, &deployment.cluster, &mut observed, &mut self.failures)
                    .await
            }
            _ => {
                self.quiet_since = None;
                Vec::new()
            }
        };

        if observed.primary != self.primary {
            self.primary_since = Instant::now();
        }
        self.note_primary(deployment.as_ref(), &observed, &view)
            .await;
        self.raise_alerts(deployment.as_ref(), &view, &observed)?;

        let mut outdated = self.context.services.provider.outdated_nodes(&id);
        outdated.extend(&self.encryption.outdated);
        for node in &mut observed.nodes {
            node.outdated |= outdated.contains(&node.id);
            node.silent = self.alerts.lasts(node.id, alerts::Kind::Silent);
            // An unreachable Docker daemon does not prove that the node is down. Keep `away`
            // (failed with its host) set only if the node has been unresponsive long enough to
            // raise an alert, or is not watched at all.
            node.away &= node.silent || !view.nodes.contains_key(&node.id);
        }
        self.mark_hung_nodes(deployment.as_ref(), &view, &mut observed)
            .await;

        let (data, witnesses) = planner::shape_of(&self.service.plan);
        let spec = ServiceSpec {
            wanted: self.service.wanted,
            data,
            witnesses,
            restore: !self.service.restore.is_empty(),
        };
        let action = self.next_action(&spec, &observed)?;

        self.availability.expect(match action {
            _ if spec.wanted != DesiredState::On => Expectation::Off,
            Some(Action::Restore) if spec.restore => Expectation::Restoring,
            _ => Expectation::running(self.watch.as_ref().map(|(_, watcher)| watcher)),
        });
        self.note_outages(&view, action.as_ref());
        self.publish_status(deployment.as_ref(), &view, &observed, action.as_ref());
        // Release the restart lock, now that the published status reflects any node restart from
        // the previous pass.
        self.restarting = None;

        let watched = self.watch_pair(observed.primary.is_some()).await;
        self.debug_once("cannot read the status of the pair of regions", watched);

        if observed.primary.is_some() && self.password_checked_on != observed.primary {
            let ready = match self.context.admin.users.ensure_password_accepted(&id).await {
                Ok(()) => self.context.admin.imports.resume(&self.service).await,
                refused => refused,
            };
            if ready.is_ok() {
                self.password_checked_on = observed.primary;
            }
            self.debug_once("cannot apply the password or resume the import yet", ready);
        }

        self.context
            .monitoring
            .sample(&id, &mut self.sampler, deployment.as_ref(), &observed)
            .await;
        if let Some(primary) = observed.primary {
            self.note_loss(primary, &view);
            let applied = self
                .context
                .admin
                .workloads
                .apply(&id)
                .await
                .map_err(Error::from);
            self.debug_once("cannot record the initial settings", applied);
        }

        let Some(action) = action else {
            self.last_problem.clear();
            return self.spread_primaries(&view).await.map(|()| false);
        };
        if self.awaits_other_shards(&action)? {
            return Ok(false);
        }

        let is_deleted = action == Action::Delete;
        let context = &self.context;
        if is_deleted && !context.deletions.attempt(&context.backups, &id).await? {
            return Ok(false);
        }
        self.execute(action, &observed, &view, deployment.as_ref())
            .await
            .map(|()| is_deleted)
    }

    /// Updates the alert conditions and records the events that are due.
    fn raise_alerts(
        &mut self,
        deployment: Option<&Deployment>,
        view: &Topology,
        observed: &ServiceStatus,
    ) -> anyhow::Result<()> {
        let id = &self.service.id;
        self.conditions = node_conditions(view);
        if self.service.wanted == DesiredState::On {
            let last = self.context.services.archived_ms(id)?;
            let mut conditions = alerts::archive(last, self.service.created_ms, now_ms());
            conditions.extend(alerts::standby(observed));
            conditions.extend(alerts::cluster_time(id, clock_status(&self.sampler)));
            let shared = deployment.map(|p| colocation_warnings(&p.nodes, observed));
            conditions.extend(alerts::hosts(&shared.unwrap_or_default()));
            self.conditions.insert(alerts::Subject::Service, conditions);

            let verified = self.context.backups.verified_ms(id)?;
            let overdue = alerts::full_backup(verified, self.service.created_ms, now_ms());
            self.conditions.insert(alerts::Subject::FullBackup, overdue);

            if service_of(id) == id {
                let of_pair = self.pairing().conditions(id)?;
                self.conditions.extend(of_pair);
            }
        }

        let monitoring = &self.context.monitoring;
        monitoring.report_conditions(id, &mut self.alerts, &self.conditions);
        Ok(())
    }

    /// Returns the next action. The loss of a majority becomes an alarm if the console cannot, or
    /// must not, replace the data by itself.
    fn next_action(
        &self,
        spec: &ServiceSpec,
        service: &ServiceStatus,
    ) -> anyhow::Result<Option<Action>> {
        let id = &self.service.id;
        let observed = repair::Observed {
            service,
            disks: &self.encryption.disks,
        };
        let is_standby = self.context.services.pairs.is_standby(id)?;

        let survivor = match repair::next(spec, observed, is_standby) {
            Some(Step::Act(Action::Restore)) => None,
            Some(Step::Recover { node, last }) => Some(RecoveryOption::disk(node, last)),
            Some(Step::Copy) => {
                let why = "the disks of this standby region are lost; resync it. If its source is \
                           lost too, recover it from its archive, and then promote it by force";
                return Ok(Some(Action::Alarm(why.into())));
            }
            Some(Step::Act(action)) => return Ok(Some(action)),
            None => return Ok(None),
        };

        // Stopping the service would stop its supervisor, and this console with it.
        if self.context.services.provider.kept_elsewhere(id) {
            let why = "the disks are lost, and the service is not supervised by this console; \
                       stop it and restore it with `pontoon backup restore --in-place`";
            return Ok(Some(Action::Alarm(why.into())));
        }

        let pending_error = self.restore_backoff.pending_error(Instant::now());
        if let Some(why) = pending_error.filter(|_| !spec.restore) {
            return Ok(Some(Action::Alarm(why)));
        }

        // A recovery runs as if a user had requested it, so that a restarted console continues it.
        if let Some(disk) = survivor {
            self.context.store.set_restore(id, &disk.confirm)?;
            self.wakeup.notify_one();
            return Ok(None);
        }
        Ok(Some(Action::Restore))
    }

    /// The binary or image of the service's release.
    fn program(&self, deployment: Option<&Deployment>) -> String {
        let release = self.context.services.catalog.release(&self.service.release);
        // If the release was removed from the catalog, keep the current binary and restart nothing.
        let kept = || deployment.map_or(String::new(), |p| p.program.clone());
        let containers = self
            .context
            .services
            .catalog
            .has_containers(&self.service, deployment);
        release.map_or_else(kept, |r| r.begins(containers).to_string())
    }

    /// The parameters with which the service's nodes start.
    fn node_template(&self, deployment: Option<&Deployment>) -> anyhow::Result<NodeTemplate> {
        let services = &self.context.services;
        let service = &self.service;
        let plan = services.catalog.plan(&service.plan);
        let disk_mib = plan.map(|plan| services.tierings.disk_mib(&service.id, plan));
        Ok(NodeTemplate {
            program: self.program(deployment),
            name: self.dns_name.clone().unwrap_or_default(),
            engines: services.catalog.engines(service).map(Into::into),
            // If the plan was removed from the catalog, the current limits stay in force.
            cpu_percent: plan.map(|p| p.cpu_percent),
            disk_mib: disk_mib.transpose()?,
        })
    }

    /// Whether the service has become tiered, and its nodes still lack the larger disk.
    fn is_disk_pending(&self) -> anyhow::Result<bool> {
        let services = &self.context.services;
        let plan = services.catalog.plan(&self.service.plan);
        services.tierings.is_disk_pending(&self.service.id, plan)
    }

    /// Watches the nodes' statuses while the service runs, with a new watcher for each cluster ID.
    fn update_watcher(&mut self, deployment: Option<&Deployment>) -> anyhow::Result<()> {
        let deployment =
            deployment.filter(|p| p.supervised && !p.nodes.is_empty() && !p.cluster.is_empty());
        let Some(deployment) = deployment else {
            self.watch = None;
            self.served = false;
            return Ok(());
        };

        if self
            .watch
            .as_ref()
            .is_none_or(|(c, _)| *c != deployment.cluster)
        {
            let credentials = Credentials::open(&deployment.cluster, deployment.operator.clone())?;
            let nodes = deployment.nodes.iter().map(|n| (n.id, n.address.clone()));
            let watch = Watcher::start(credentials, nodes.collect(), false);
            self.watch = Some((deployment.cluster.clone(), watch));
        }
        Ok(())
    }

    fn note(&self, kind: &str, text: String) {
        self.context
            .events
            .note(Some(&self.service.id), kind, &text);
    }

    /// Logs the failure of a step that every pass retries, unless it failed the same way last time.
    fn debug_once(&mut self, what: &'static str, result: Result<(), Error>) {
        if let Some(text) = self.failures.record(what, result) {
            tracing::debug!(service = self.service.id, "{text}");
        }
    }

    /// Records a problem event, unless it repeats the previous one.
    fn report_problem(&mut self, why: String) {
        if self.last_problem != why {
            self.note("problem", why.clone());
            self.last_problem = why;
        }
    }

    /// Publishes the observed state to the status cache.
    fn publish_status(
        &self,
        deployment: Option<&Deployment>,
        view: &Topology,
        observed: &ServiceStatus,
        action: Option<&Action>,
    ) {
        let (data, witnesses) = planner::shape_of(&self.service.plan);
        let is_healthy =
            observed.nodes.iter().all(|n| n.answers && !n.lost) && !self.outages.is_endpoint_down();
        let matches_plan = observed.planned
            && observed.nodes.iter().filter(|n| !n.witness).count() == data
            && observed.nodes.iter().filter(|n| n.witness).count() == witnesses
            && observed.nodes.iter().all(|n| n.voter && !n.outdated);

        let awaits_recovery =
            observed.has_lost_majority() && matches!(action, Some(Action::Alarm(_)));

        let health = match (self.service.wanted, observed.primary) {
            (DesiredState::Gone, _) => Health::Deleting,
            (DesiredState::Off, _) => Health::Off,
            (DesiredState::On, _) if self.availability.lacks_majority() => Health::Down,
            (DesiredState::On, Some(_)) if is_healthy && matches_plan => Health::Running,
            // A node that is being added does not answer yet.
            (DesiredState::On, Some(_))
                if is_healthy
                    || is_planned_change(action)
                    || self.is_encryption_step(action, observed) =>
            {
                Health::Changing
            }
            (DesiredState::On, Some(_)) => Health::Degraded,
            // A service that waits for a recovery decision is not starting, even after a restart.
            (DesiredState::On, None) if self.served || awaits_recovery => Health::Down,
            (DesiredState::On, None) => Health::Starting,
        };

        let committed = committed(view);
        let nodes = deployment.map_or_else(Vec::new, |p| {
            let node = |n: &DeployedNode| {
                let status = observed.nodes.iter().find(|s| s.id == n.id);
                let reply = view.nodes.get(&n.id).and_then(|o| o.status.clone());
                node_of(
                    n,
                    status,
                    &reply.unwrap_or_default(),
                    role_of(view, n.id),
                    committed,
                    self.conditions.get(&alerts::Subject::Node(n.id)),
                )
            };
            p.nodes.iter().map(node).collect()
        });

        let overview = Overview {
            service: self.service.clone(),
            health,
            doing: self.describe(action),
            connection: deployment
                .and_then(|p| p.connection.clone())
                .map(|c| connection_of(c, &nodes, deployment.map_or("", |p| &p.name))),
            nodes,
            limits: limits_of(&self.context.services, deployment, observed),
            // Offer the recovery options to the user only if the planner does not restore
            // automatically.
            left: match action {
                Some(Action::Alarm(_)) => self.recovery_options.clone(),
                _ => Vec::new(),
            },
            // Pending forks are added when the status is read.
            forks: Vec::new(),
            archive_due: any_node_reports(view, |s| s.archive_due),
            segment_due: any_node_reports(view, |s| s.segment_due),
        };

        self.context.publish(CachedStatus {
            overview,
            is_restoring: action == Some(&Action::Restore),
        });
    }

    /// Whether the action replaces a healthy node because of its encryption.
    fn is_encryption_step(&self, action: Option<&Action>, observed: &ServiceStatus) -> bool {
        let mut voters = observed.nodes.iter().filter(|n| n.voter);
        action.is_some()
            && !self.encryption.disks.mismatched.is_empty()
            && voters.all(|n| n.answers && !n.lost)
    }

    fn describe(&self, action: Option<&Action>) -> String {
        let doing = action.map_or(String::new(), planner::doing);
        match (action, &self.repair.snapshot_progress) {
            (Some(Action::Delete), _) => "archiving the last writes, then deleting the data".into(),
            (Some(Action::Join(_) | Action::Replace { .. }), Some(progress)) => {
                format!("{doing}: {progress}")
            }
            (None, _) => self.encryption.problem.clone().unwrap_or_default(),
            _ => doing,
        }
    }
}

/// Whether the action is part of a plan or release change rather than a repair.
fn is_planned_change(action: Option<&Action>) -> bool {
    matches!(
        action,
        Some(
            Action::SetPlan
                | Action::AddNode { lost: None, .. }
                | Action::Join(_)
                | Action::Restart(_)
                | Action::Leave(_)
        )
    )
}
