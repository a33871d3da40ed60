//! The control loop for one service in Kubernetes. It writes the desired state to the service's
//! `Cache`, copies Kubernetes events to the event log, samples metrics, raises alerts and publishes
//! the service's status.
//!
//! Invariant: a service's `Cache` is created only once. If it is deleted outside the console, it is
//! not recreated, because the new one would have no data.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use tokio::sync::Notify;

use pontoon_admin_client::Topology;
use pontoon_backup::schedule::gist;
use pontoon_common::backoff::doubling;
use pontoon_common::time::millis;
use pontoon_console_backups::GRACE_MS;
use pontoon_console_controller::control_loop::{self, LoopContext};
use pontoon_console_controller::reconciler::observe::{
    committed, node_conditions, node_of, observe, role_of,
};
use pontoon_console_controller::reconciler::status::colocation_warnings;
use pontoon_console_db::ARCHIVED;
use pontoon_console_monitoring::alerts::{self, Kind, Subject};
use pontoon_console_monitoring::availability::{self, Expectation, Scope};
use pontoon_console_monitoring::metrics_history::{Sampler, clock_status};
use pontoon_console_provisioning::now_ms;
use pontoon_console_provisioning::provider::{DeployedNode, Deployment};
use pontoon_console_provisioning::service::unobserved;
use pontoon_console_service_state::Report;
use pontoon_console_service_state::status_cache::CachedStatus;
use pontoon_control::events::{Details, PROBLEM, RESOLVED};
use pontoon_control::model::{DesiredState, Health, Node, Overview, Service};
use pontoon_control::planner::ServiceStatus;
use pontoon_control::shards::service_of;
use pontoon_kube::names::deletion::{ACCEPT_LOSS, BLOCKED};
use pontoon_reconciler::deletion::loss_text;

use crate::cluster::Cluster;
use crate::manifest::{self, Resource};
use crate::nodes::Nodes;
use crate::remote::{Observed, Remote};
use crate::{encryption, events, health, resharding, restore, standby};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The delay after a failed request. It doubles with each further failure.
const RETRY_DELAY: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(10);
/// How often the Secrets are reread even if nothing suggests that they have changed.
const SECRETS_INTERVAL: Duration = Duration::from_secs(60);
/// How often the Secrets are read while no node responds. This detects an unreachable API server.
const SECRETS_INTERVAL_UNREACHABLE: Duration = Duration::from_secs(5);
/// How long a failure to read or update the `Cache` must persist before it raises an event.
const PROBLEM_DELAY: Duration = Duration::from_secs(5);
/// How long the operator may take to notice a change of the spec.
const OPERATOR_TIMEOUT: Duration = Duration::from_secs(60);
/// The annotation with which the chart's admission policy lets a source be deleted.
const ALLOW_DELETION: &str = "pontoon.dev/allow-deletion";

type Conditions = BTreeMap<Subject, BTreeMap<Kind, String>>;

/// A failure that prevents the console from reading or changing the `Cache`.
struct Problem {
    text: String,
    since: Instant,
    failures: u32,
    retry_at: Instant,
    /// The last reported message, normalized by `gist`, so that a repeated error raises one event.
    reported: Option<String>,
}

pub(crate) struct Monitor {
    context: Arc<LoopContext>,
    remote: Arc<Remote>,
    service: Service,
    wakeup: Arc<Notify>,
    /// The directory that has a subdirectory with the admin certificate of each service.
    dir: PathBuf,
    /// The newest copy of the `Cache`.
    cache: Option<Arc<Resource>>,
    /// Whether the `Cache` was created and has since been deleted outside the console.
    is_missing: bool,
    nodes: Nodes,
    secrets_read: Instant,
    problem: Option<Problem>,
    /// When the console first saw a spec change that the operator has not yet acted on.
    unobserved_since: Option<Instant>,
    alerts: alerts::Record,
    availability: availability::Monitor,
    sampler: Sampler,
    pair: standby::Tracker,
    /// Whether the monitor has finished checking for an import that a console restart interrupted,
    /// and has resumed it or reported it as failed.
    has_resumed_import: bool,
}

impl Monitor {
    /// Lists the service among the remote ones, and monitors it until it is deleted.
    pub(crate) fn start(context: Arc<LoopContext>, remote: Remote, service: Service, dir: PathBuf) {
        let remote = Arc::new(remote);
        let remotes = &context.services.remotes;
        remotes.insert(service.id.clone(), remote.clone());

        let monitor = Monitor {
            wakeup: context.services.status_cache.register(&service.id),
            nodes: Nodes::new(dir.join(&service.id)),
            dir,
            availability: context.watch_availability(&service.id, Scope::ClosedEpochs),
            context,
            remote,
            service,
            cache: None,
            is_missing: false,
            secrets_read: Instant::now(),
            problem: None,
            unobserved_since: None,
            alerts: alerts::Record::default(),
            sampler: Sampler::default(),
            pair: standby::Tracker::default(),
            has_resumed_import: false,
        };
        tokio::spawn(monitor.run());
    }

    async fn run(mut self) {
        loop {
            let now = Instant::now();
            if self.problem.as_ref().is_none_or(|p| p.retry_at <= now) {
                match self.synchronize().await {
                    Ok(true) => break,
                    result => self.track_problem(result.err()),
                }
            }
            self.report().await;
            control_loop::wait(&self.wakeup, self.nodes.watcher(), POLL_INTERVAL).await;
        }

        self.nodes.clear();
        self.remote.observed.send_replace(Observed::default());
        let context = &self.context;
        let id = &self.service.id;
        context.services.remotes.remove(id);
        context.unpublish(id);
    }

    fn note(&self, kind: &str, text: &str) {
        self.context.events.note(Some(&self.service.id), kind, text);
    }

    /// Runs one pass: writes the service's desired state to its `Cache`, and reads the status,
    /// events and Secrets. Returns true once the service is deleted.
    async fn synchronize(&mut self) -> anyhow::Result<bool> {
        let context = self.context.clone();
        let id = self.service.id.clone();
        let stored = context.store.service(&id)?;
        if stored.is_none() && self.is_derived() {
            // The monitor of shard 0 has deleted the service.
            return Ok(true);
        }
        let stored = stored.context("the service is no longer in the database")?;
        if stored.wanted != self.service.wanted && stored.wanted != DesiredState::On {
            let _ = context.admin.imports.stop(&id);
        }
        self.service = stored;

        self.availability.expect(match self.service.wanted {
            DesiredState::On => Expectation::running(self.nodes.watcher()),
            _ => Expectation::Off,
        });
        match self.service.wanted {
            DesiredState::Gone if self.is_derived() => return Ok(false),
            DesiredState::Gone => return self.delete().await,
            _ => {}
        }

        context.start_scheduled_upgrade(&mut self.service)?;
        let cluster = self.remote.cluster()?.clone();
        let mut has_changed = match cluster.events(&id) {
            Some(all) => events::copy(&context.store, &context.events, &id, &all)?,
            None => false,
        };

        let Some(cache) = self.read_or_create(&cluster).await? else {
            return Ok(false);
        };
        let summary = |c: &Resource| (c.status.cluster_id.clone(), c.status.phase.clone());
        has_changed |= self.cache.as_deref().map(summary) != Some(summary(&cache));
        self.note_archiving(&cache)?;
        self.remote.record_verification(&context.backups, &cache)?;
        encryption::observe(&context.services.encryptions, &id, &cache)?;
        self.cache = Some(cache.clone());
        if has_changed {
            self.remote.secrets_are_stale.store(true, Ordering::Relaxed);
        }

        // Defer a write error until the end, so that the console still shows the service's state
        // when the API server refuses a change.
        let written = self.write(&cluster, cache.clone()).await;
        self.read_secrets(&cluster, &cache).await?;
        self.nodes.follow(&cluster, &cache).await?;
        let watched = self.watch_pair(&cluster, &cache).await;
        written.and(watched)?;
        self.check_operator().map(|()| false)
    }

    async fn watch_pair(
        &mut self,
        cluster: &Arc<Cluster>,
        cache: &Arc<Resource>,
    ) -> anyhow::Result<()> {
        if self.is_derived() {
            return Ok(());
        }

        let context = &self.context;
        for id in self.pair.watch(context, cluster, cache).await? {
            let shard = context.services.service(&id)?;
            let remote = Remote::new(&context.services, id, Some(cluster.clone()));
            Monitor::start(context.clone(), remote, shard, self.dir.clone());
        }
        Ok(())
    }

    /// Whether this is a shard other than the first, whose `Cache` the operator derives from that of
    /// shard 0.
    fn is_derived(&self) -> bool {
        service_of(&self.service.id) != self.service.id
    }

    /// Returns `None` while the operator has yet to create the `Cache` of a shard.
    async fn read_or_create(&mut self, cluster: &Cluster) -> anyhow::Result<Option<Arc<Resource>>> {
        let store = &self.context.store;
        let id = &self.service.id;
        let generation = self.cache.as_ref().map_or(0, |cache| cache.generation);
        let found = cluster.read(id, generation).await?;
        let was_created = store.has_cache(id)?;
        self.is_missing = was_created && found.is_none();

        let cache = match found {
            Some(cache) => cache,
            None if was_created => {
                self.cache = None;
                self.nodes.clear();
                bail!(
                    "the Cache {id} no longer exists in the namespace {}; create a new service \
                     from its backups with `pontoon service fork` within seven days, or delete \
                     this one",
                    cluster.config().namespace
                );
            }
            None if self.is_derived() => return Ok(None),
            None => {
                let mut new = manifest::new_cache(
                    &self.context.services.catalog,
                    cluster.config(),
                    &self.service,
                );
                manifest::set_shards(&mut new, store.shards(id)?.len());
                let is_encrypted = self.context.services.encryptions.is_wanted(id)?;
                encryption::prepare(&mut new, cluster.config(), is_encrypted)?;
                if let Some(list) = self.context.admin.workloads.initial_allow_list(id)? {
                    let annotations = &mut new["metadata"]["annotations"];
                    annotations[pontoon_kube::names::INITIAL_ALLOW_LIST] = list.into();
                }
                standby::prepare(&self.context, cluster, id, &mut new).await?;
                let new = self.with_tiered_disk(Some(new), &Resource::default())?;
                Arc::new(cluster.api.create_cache(&new.unwrap_or_default()).await?)
            }
        };

        if !was_created {
            store.set_has_cache(id)?;
        }
        Ok(Some(cache))
    }

    /// Extends a patch for `cache` by the larger disk, if the service has been tiered.
    fn with_tiered_disk(
        &self,
        mut patch: Option<serde_json::Value>,
        cache: &Resource,
    ) -> anyhow::Result<Option<serde_json::Value>> {
        let services = &self.context.services;
        if let Some(plan) = services.catalog.plan(&self.service.plan) {
            let disk_mib = services.tierings.disk_mib(&self.service.id, plan)?;
            if disk_mib > plan.disk_mib {
                manifest::enlarge_disk(&mut patch, cache, disk_mib);
            }
        }
        Ok(patch)
    }

    async fn write(&mut self, cluster: &Cluster, mut cache: Arc<Resource>) -> anyhow::Result<()> {
        let context = &self.context;
        let service = &self.service;
        let held_days = context.backups.held_days(&service.id)?;
        let patch = manifest::patch(
            &context.services.catalog,
            cluster.config(),
            service,
            held_days,
            &cache,
        );
        let patch = self.with_tiered_disk(patch, &cache)?;
        if let Some(patch) = patch.filter(|_| !self.is_derived()) {
            cache = Arc::new(cluster.api.patch_cache(&service.id, &patch).await?);
            self.cache = Some(cache.clone());
        }

        if let Some(change) = context
            .store
            .resharding(&service.id)?
            .filter(|_| !self.is_derived())
        {
            resharding::advance(context, cluster, &service.id, change, &cache).await?;
        }
        if let Some(cache) = restore::advance(context, cluster, service, &cache).await? {
            self.cache = Some(Arc::new(cache));
        }

        // This comes last, so that a region without a key blocks no other change.
        if !self.is_derived() {
            let requested = context.services.encryptions.requested(&service.id)?;
            if let Some(patch) = encryption::patch(&cache, cluster.config(), requested)? {
                let patched = cluster.api.patch_cache(&service.id, &patch).await?;
                self.cache = Some(Arc::new(patched));
            }
        }
        Ok(())
    }

    async fn read_secrets(&mut self, cluster: &Cluster, cache: &Resource) -> anyhow::Result<()> {
        let view = self.nodes.view();
        let is_reached = view.nodes.values().any(|node| node.answers(Instant::now()));
        let interval = if is_reached || cache.is_stopped() {
            SECRETS_INTERVAL
        } else {
            SECRETS_INTERVAL_UNREACHABLE
        };

        let stale = &self.remote.secrets_are_stale;
        if stale.swap(false, Ordering::Relaxed) || self.secrets_read.elapsed() >= interval {
            let read = self.nodes.read_secrets(cluster, cache).await;
            read.inspect_err(|_| stale.store(true, Ordering::Relaxed))?;
            self.secrets_read = Instant::now();
        }
        Ok(())
    }

    fn check_operator(&mut self) -> anyhow::Result<()> {
        if self.cache.as_ref().is_none_or(|cache| cache.is_observed()) {
            self.unobserved_since = None;
        } else if self
            .unobserved_since
            .get_or_insert_with(Instant::now)
            .elapsed()
            > OPERATOR_TIMEOUT
        {
            bail!(
                "the operator has not acted on the Cache {}; check that it is running and watches \
                 this namespace",
                self.service.id
            );
        }
        Ok(())
    }

    /// Records when the log was archived, for the alert, the metric and the event log.
    fn note_archiving(&self, cache: &Resource) -> anyhow::Result<()> {
        let id = &self.service.id;
        let backup = cache.status.backup.as_ref();
        let at_ms = backup.and_then(|b| millis(b.last_archived.as_ref()?).ok());
        if let Some(at_ms) = at_ms.map(u64::cast_signed)
            && self.context.services.archived_ms(id)? != Some(at_ms)
        {
            let store = &self.context.store;
            store.set(&format!("archived/{id}"), &at_ms.to_string())?;
        }

        let end = |cache: &Resource| {
            let files = &cache.status.backup.as_ref()?.files;
            let mut own = files
                .iter()
                .filter(|f| f.timeline == cache.status.cluster_id);
            own.rfind(|file| file.kind == "log").map(|file| file.last)
        };
        if let (Some(before), Some(last)) = (&self.cache, end(cache))
            && end(before) != Some(last)
        {
            self.note(ARCHIVED, &format!("archived the log up to index {last}"));
        }
        Ok(())
    }

    /// Has the operator delete the `Cache`, and relays what blocks that. Returns whether it is gone.
    async fn delete_cache(&mut self, cluster: &Cluster) -> anyhow::Result<bool> {
        let id = &self.service.id;
        let context = &self.context;
        let deletions = &context.deletions;
        if !deletions.is_due(id)? {
            return Ok(false);
        }

        let started = Instant::now();
        let accepts_loss = deletions.is_loss_accepted(id)?;
        let cache = cluster.api.cache(id).await?;
        if cache.as_ref().is_none_or(|cache| !cache.is_deleted) {
            standby::delete_secrets(cluster, id).await?;
        }
        if let Some(all) = cluster.events(id) {
            events::copy(&context.store, &context.events, id, &all)?;
        }
        let Some(cache) = cache else {
            if !accepts_loss && self.cache.as_ref().is_some_and(|last| last.has_finalizer) {
                context
                    .store
                    .set(&format!("archived/{id}"), &now_ms().to_string())?;
            }
            return Ok(true);
        };

        if accepts_loss && cache.annotation(ACCEPT_LOSS) != "true" {
            let patch =
                serde_json::json!({ "metadata": { "annotations": { ACCEPT_LOSS: "true" } } });
            cluster.api.patch_cache(id, &patch).await?;
        }
        if cache.is_deleted {
            let blocked = cache.status.conditions.iter().find(|c| c.reason == BLOCKED);
            if let Some(blocked) = blocked.filter(|_| !accepts_loss) {
                deletions.set_blocked(id, blocked.message.clone(), started)?;
            }
            ensure!(
                cache.is_observed(),
                "the operator has not started to delete the Cache {id}; check that it is running"
            );
            return Ok(false);
        }

        if let Err(cause) = deletions
            .bounded(id, self.remote.archive_before_deletion())
            .await
        {
            if !deletions.is_loss_accepted(id)? {
                return deletions
                    .set_blocked(id, cause.to_string(), started)
                    .map(|()| false);
            }
            self.note("problem", &loss_text(&cause.to_string()));
        }

        // The console has checked for a standby. A cache that is stopped still reports its old role.
        if cache
            .status
            .region
            .is_some_and(|pair| pair.role == "source")
        {
            let patch =
                serde_json::json!({ "metadata": { "annotations": { ALLOW_DELETION: "true" } } });
            cluster.api.patch_cache(id, &patch).await?;
        }
        cluster.api.delete_cache(id).await?;
        Ok(!cache.has_finalizer)
    }

    /// Deletes the service, unless its last writes block that. Returns whether it is deleted.
    async fn delete(&mut self) -> anyhow::Result<bool> {
        if let Some(cluster) = self.remote.cluster.clone()
            && !self.delete_cache(&cluster).await?
        {
            return Ok(false);
        }

        let id = &self.service.id;
        let name = &self.service.name;
        let text = match &self.remote.cluster {
            Some(_) => {
                let kept = match self.cache.as_ref().filter(|cache| cache.has_backups()) {
                    Some(_) => format!("; its backups are kept for seven days under the name {id}"),
                    None => String::new(),
                };
                format!("deleted {name} and its data{kept}")
            }
            None => format!(
                "removed {name} from the console; the catalog no longer names its cluster, so \
                 delete the Cache {id} there with kubectl"
            ),
        };

        self.context.monitoring.thresholds.check(id, None);
        self.note("delete", &text);
        self.context.store.forget(id, now_ms() + GRACE_MS)?;
        Ok(true)
    }

    /// Schedules the retry after an `error`. Raises one event when the problem has lasted for
    /// `PROBLEM_DELAY`, and another when it is resolved.
    fn track_problem(&mut self, error: Option<anyhow::Error>) {
        let before = self.problem.take();
        let now = Instant::now();
        let Some(error) = error else {
            if let Some(problem) = before.filter(|problem| problem.reported.is_some()) {
                let text = format!("resolved: {}", problem.text);
                let report = Report::new(text, Details::of(RESOLVED));
                self.context
                    .events
                    .note_report(&self.service.id, PROBLEM, report);
            }
            return;
        };

        let (since, failures, mut reported) = before.map_or((now, 0, None), |p| {
            (p.since, p.failures.saturating_add(1), p.reported)
        });
        let text = format!("{error:#}");
        if now - since >= PROBLEM_DELAY && reported != Some(gist(&text)) {
            self.note("problem", &text);
            reported = Some(gist(&text));
        }

        self.problem = Some(Problem {
            text,
            since,
            failures,
            retry_at: now + doubling(RETRY_DELAY, RETRY_DELAY_MAX, failures),
            reported,
        });
    }

    /// Publishes the service's status, raises alerts and samples its metrics.
    async fn report(&mut self) {
        let cache = self.cache.clone();
        let both = self.remote.cluster.as_ref().zip(cache.as_ref());
        let deployment = both.map(|(cluster, cache)| self.nodes.deployment(cluster, cache));
        self.remote.observed.send_replace(Observed {
            cache: cache.clone(),
            deployment: deployment.clone(),
        });

        let view = self.nodes.view();
        let live = observe(&self.service, "", deployment.as_ref(), &view);
        let sharing = deployment
            .as_ref()
            .map_or_else(Vec::new, |d| colocation_warnings(&d.nodes, &live));
        let troubles = self.troubles(&view, &live, &sharing);
        // Skip alerts if the API server and all nodes are failing together: the nodes are reached
        // through the API server, so they may still be healthy.
        if self.problem.is_none() || live.nodes.iter().any(|node| node.answers) {
            let monitoring = &self.context.monitoring;
            monitoring.report_conditions(&self.service.id, &mut self.alerts, &troubles);
        }

        let mut overview = self.overview_without_cache();
        if let Some((cache, deployment)) = cache.as_ref().zip(deployment.as_ref()) {
            overview.nodes = nodes_of(cache, deployment, &view, &live, &troubles);
            self.describe(&mut overview, cache, deployment, &live);
            let warnings = sharing.iter().map(|text| format!("Warning: {text}."));
            overview.limits.extend(warnings);
        }
        let status = CachedStatus {
            overview,
            is_restoring: false,
        };
        self.context.publish(status);

        let context = &self.context;
        let id = &self.service.id;
        context
            .monitoring
            .sample(id, &mut self.sampler, deployment.as_ref(), &live)
            .await;

        if live.primary.is_some()
            && let Err(error) = context.admin.workloads.apply(id).await
        {
            tracing::debug!(service = id, %error, "cannot record the initial settings");
        }
        if !self.has_resumed_import && live.primary.is_some() {
            self.has_resumed_import = context.admin.imports.resume(&self.service).await.is_ok();
        }
    }

    fn troubles(&self, view: &Topology, live: &ServiceStatus, sharing: &[String]) -> Conditions {
        let mut troubles = node_conditions(view);
        if self.service.wanted == DesiredState::On {
            let mut own = BTreeMap::from_iter(alerts::standby(live));
            own.extend(alerts::hosts(sharing));
            own.extend(alerts::cluster_time(
                &self.service.id,
                clock_status(&self.sampler),
            ));
            if self.cache.as_ref().is_some_and(|cache| cache.has_backups())
                && let Ok(last) = self.context.services.archived_ms(&self.service.id)
                && let Ok(verified) = self.context.backups.verified_ms(&self.service.id)
            {
                own.extend(alerts::archive(last, self.service.created_ms, now_ms()));
                let overdue = alerts::full_backup(verified, self.service.created_ms, now_ms());
                troubles.insert(Subject::FullBackup, overdue);
            }
            troubles.insert(Subject::Service, own);
            if !self.is_derived() {
                troubles.extend(self.context.pair_conditions(&self.service.id));
            }
        }
        troubles
    }

    fn overview_without_cache(&self) -> Overview {
        let was_created = || self.context.store.has_cache(&self.service.id);
        let problem = self.problem.as_ref();
        let health = match self.service.wanted {
            DesiredState::Gone => Health::Deleting,
            _ if self.is_missing => Health::Down,
            DesiredState::Off => Health::Off,
            _ if problem.is_some() && was_created().unwrap_or(true) => Health::Degraded,
            DesiredState::On => Health::Starting,
        };
        Overview {
            health,
            doing: problem.map_or_else(String::new, |problem| problem.text.clone()),
            ..unobserved(self.service.clone())
        }
    }

    /// Fills in `overview` from the status of the `Cache` and of its nodes.
    fn describe(
        &self,
        overview: &mut Overview,
        cache: &Resource,
        deployment: &Deployment,
        live: &ServiceStatus,
    ) {
        overview.health = match health::health(&self.service, cache, live) {
            Health::Running if self.problem.is_some() => Health::Degraded,
            Health::Running if deployment.connection.is_none() => Health::Starting,
            health => health,
        };

        if overview.doing.is_empty() {
            let failure = self.nodes.failure();
            overview.doing = match failure.filter(|_| overview.health == Health::Degraded) {
                _ if !cache.is_observed() => "waiting for the operator".into(),
                Some(why) if cache.status.message.is_empty() => why,
                _ => cache.status.message.clone(),
            };
        }

        overview.connection.clone_from(&deployment.connection);
        let namespace = self.remote.cluster.as_ref().map(|c| &*c.config().namespace);
        overview.limits = health::notes(cache, namespace.unwrap_or_default());
        if overview.health == Health::Down && self.service.restore.is_empty() {
            overview.left = health::recovery_options(&cache.status, now_ms());
        }
        // Replace the operator's message, which would advise editing the Cache.
        if !overview.left.is_empty() && self.problem.is_none() {
            overview.doing = "no primary is available: a majority of the nodes is lost or \
                              unreachable. If the loss is permanent, choose what to recover from \
                              on the service page or with `pontoon service recover`"
                .into();
        }
    }
}

fn nodes_of(
    cache: &Resource,
    deployment: &Deployment,
    view: &Topology,
    live: &ServiceStatus,
    troubles: &Conditions,
) -> Vec<Node> {
    let node = |(deployed, why_not_ready): (&DeployedNode, &String)| {
        let id = deployed.id;
        let observed = live.nodes.iter().find(|node| node.id == id);
        let reported = view.nodes.get(&id).and_then(|node| node.status.clone());
        let reported = reported.unwrap_or_default();
        let role = role_of(view, id);
        let mut node = node_of(
            deployed,
            observed,
            &reported,
            role,
            committed(view),
            troubles.get(&Subject::Node(id)),
        );

        node.running |= node.answers;
        if !node.answers && !cache.is_stopped() && !why_not_ready.is_empty() {
            node.troubles.push(why_not_ready.clone());
        }
        node
    };

    let messages = cache.status.nodes.iter().map(|report| &report.message);
    deployment.nodes.iter().zip(messages).map(node).collect()
}
