//! The reconcile loop: one task per service observes it and carries out the planner's next action.
//!
//! The desired state is in the database, and every action follows from it and from the observed
//! state. Nothing else has to be remembered, so a console that was killed continues where it
//! stopped. Services keep running and fail over without the loop.

mod liveness;
pub mod observe;
mod outages;
mod primary_change;
mod reasons;
mod restore_backoff;
pub mod status;

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, OwnedMutexGuard, watch};

use pontoon_admin_client::{Topology, Watcher, grpc};
use pontoon_control::events::PROBLEM;
use pontoon_control::model::{DesiredState, Health, Overview, RecoveryOption, Service};
use pontoon_control::planner::{self, Action, ServiceSpec, ServiceStatus};
use pontoon_gateway::loading_responder::LoadingResponder;
use pontoon_net::tls::peer::Credentials;
use pontoon_proto::{AddRequest, Empty, NodeRequest, PromoteRequest, ReplaceRequest};

use super::backups::{self, GRACE_MS, Troubles};
use super::metrics_history::{self, Sample};
use super::provider::{Deployment, NodeTemplate};
use super::{Console, Error, alerts, dns, now_ms, quorum_loss};
use crate::availability::{self, Expectation, Scope};
use crate::limits;
use observe::{committed, node_of, observe, role_of, says, sick};
use reasons::why_replaced;
use status::{connection_of, limits_of, shared};

/// How often a service is looked at, besides each change that its nodes report.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long a step waits for a node that catches up. Where that is too short the next look goes on with it, and what else is wanted
/// meanwhile is not held up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause after a step that failed.
const RETRY_DELAY: Duration = Duration::from_secs(3);
/// After a replacement, the next one waits this long: a host that loses disk after disk is looked at by a person.
const REPLACEMENT_COOLDOWN: Duration = Duration::from_secs(20);
/// How long a node may take to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// After so long a host is asked again to end what it did not end.
const STOP_RETRY_DELAY: Duration = Duration::from_secs(30);
/// How long a primary may take to do what it is asked.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The last observed status of a service.
#[derive(Clone, PartialEq, Eq)]
pub struct CachedStatus {
    pub overview: Overview,
    /// The operation in progress is a restore.
    pub is_restoring: bool,
}

/// What is known of each service now.
#[derive(Default)]
pub struct StatusCache {
    overviews: RwLock<BTreeMap<String, CachedStatus>>,
    /// The newest figures of each, the oldest first.
    samples: RwLock<HashMap<String, VecDeque<Sample>>>,
    /// Rung when something is wanted anew.
    bells: RwLock<HashMap<String, Arc<Notify>>>,
    /// Held while a node of a service is begun anew.
    restarts: Mutex<HashMap<String, Arc<tokio::sync::Mutex<()>>>>,
    /// When the restart of a node was last requested, in Unix milliseconds.
    restart_times: Mutex<HashMap<String, i64>>,
    /// When a switchover was requested whose new primary has not been observed yet.
    switchovers: Mutex<HashMap<String, Instant>>,
}

impl StatusCache {
    /// A service as it was last seen.
    pub fn overview(&self, id: &str) -> Option<Overview> {
        self.status(id).map(|status| status.overview)
    }

    /// The same, with the details that the API does not show.
    pub fn status(&self, id: &str) -> Option<CachedStatus> {
        self.overviews.read().get(id).cloned()
    }

    /// Figures of a service, the oldest first.
    pub fn samples(&self, id: &str) -> Vec<Sample> {
        let all = self.samples.read();
        all.get(id)
            .map_or_else(Vec::new, |s| s.iter().cloned().collect())
    }

    fn sample(&self, id: &str, sample: Sample) {
        let mut all = self.samples.write();
        let of = all.entry(id.to_string()).or_default();
        of.push_back(sample);
        while of.len() > limits::SAMPLES_MAX {
            of.pop_front();
        }
    }

    /// To have a node of a service begun anew, which counts on the others; none where one of them is.
    pub fn restarting(&self, id: &str) -> Option<OwnedMutexGuard<()>> {
        let one = self.restarts.lock().entry(id.into()).or_default().clone();
        let guard = one.try_lock_owned().ok()?;
        self.restart_times.lock().insert(id.into(), now_ms());
        Some(guard)
    }

    /// When the restart of one of a service's nodes was last requested.
    pub fn last_restart_ms(&self, id: &str) -> Option<i64> {
        self.restart_times.lock().get(id).copied()
    }

    /// The bell that [`StatusCache::ring`] rings for a service.
    pub fn register(&self, id: &str) -> Arc<Notify> {
        self.bells.write().entry(id.into()).or_default().clone()
    }

    /// Has a service looked at now.
    pub fn ring(&self, id: &str) {
        if let Some(bell) = self.bells.read().get(id) {
            bell.notify_one();
        }
    }
}

/// Begins to keep a service.
pub fn keep(console: Arc<Console>, service: Service) {
    let id = service.id.clone();
    let bell = console.board.register(&id);
    tokio::spawn(backups::keep(console.clone(), id));
    tokio::spawn(async move {
        let id = service.id.clone();
        let mut keeper = Reconciler {
            console: console.clone(),
            service,
            bell,
            watch: None,
            primary: None,
            primary_heard: Instant::now(),
            served: false,
            said: String::new(),
            failures: Troubles::default(),
            replaced: None,
            admitted: None,
            sampler: metrics_history::Sampler::default(),
            stand_in: None,
            left: Vec::new(),
            quiet_since: None,
            sick: BTreeMap::new(),
            diagnoses: alerts::Record::default(),
            hangs: liveness::Record::default(),
            rest: restore_backoff::RestoreBackoff::default(),
            restarting: None,
            outages: outages::Monitor::default(),
            availability: availability::Monitor::start(console.clone(), id.clone(), Scope::All),
        };
        keeper.run().await;
        console.withdraw(&id);
    });
}

/// Waits until `time` has passed, the bell rings, or a node reports a change.
pub async fn wait(bell: &Notify, watcher: Option<&Watcher>, time: Duration) {
    let changed = async {
        match watcher.map(Watcher::view) {
            Some(mut view) => {
                view.mark_unchanged();
                drop(view.changed().await);
                // Several reports of one change come together.
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        () = tokio::time::sleep(time) => {}
        () = bell.notified() => {}
        () = changed => {}
    }
}

// The steps that the loops of local services and of those in Kubernetes have in common.
impl Console {
    /// Makes a service's status visible to pages and the API.
    pub(crate) fn publish(&self, mut status: CachedStatus) {
        self.show_pending_workload(&mut status.overview);

        let id = &status.overview.service.id;
        let health = status.overview.health;
        let previous = self
            .board
            .overviews
            .write()
            .insert(id.clone(), status.clone());
        if let Some(from) = previous.as_ref().map(|p| p.overview.health)
            && from != health
        {
            let from = from.name();
            let to = health.name();
            tracing::info!(service = id, from, to, "service health changed");
        }
        if previous != Some(status) {
            self.changed.send_modify(|n| *n += 1);
        }
    }

    /// Removes a deleted service from the status cache, and its metric history.
    pub(crate) fn withdraw(&self, id: &str) {
        self.board.bells.write().remove(id);
        self.board.overviews.write().remove(id);
        self.board.samples.write().remove(id);
        self.board.restarts.lock().remove(id);
        self.board.restart_times.lock().remove(id);
        self.board.switchovers.lock().remove(id);
        self.history.remove(id);
        self.set_durability(id, None);
        self.changed.send_modify(|n| *n += 1);
    }

    /// Starts a scheduled upgrade if the maintenance window is open.
    pub(crate) fn take_release(&self, service: &mut Service) -> anyhow::Result<()> {
        let open = service.window.is_open(now_ms());
        if service.next_release.is_empty() || !open || service.wanted != DesiredState::On {
            return Ok(());
        }
        self.store
            .set_release(&service.id, &service.next_release, true)?;
        let to = std::mem::take(&mut service.next_release);
        let from = &service.release;
        let text = format!("upgrading from release {from} to {to} in the maintenance window");
        self.note(Some(&service.id), "upgrade", &text);
        service.release = to;
        Ok(())
    }

    /// Samples the primary's metrics, if that is due.
    pub(crate) async fn sample(
        &self,
        id: &str,
        sampler: &mut metrics_history::Sampler,
        place: Option<&Deployment>,
        observed: &ServiceStatus,
    ) {
        let primary = place.and_then(|p| {
            let node = p.nodes.iter().find(|n| Some(n.id) == observed.primary)?;
            Some((p, node))
        });
        let Some((place, node)) = primary else {
            sampler.reset();
            return self.set_durability(id, None);
        };

        let lags = observed.nodes.iter().filter(|n| !n.witness && n.voter);
        let lag = lags.map(|n| n.lag).max().unwrap_or(0);
        let measured = sampler.measure(place, node, lag).await;
        if let Some(status) = sampler.durability.take() {
            self.set_durability(id, Some(status));
        }

        if let Some((sample, reading)) = measured {
            let saved = self.history.record(id, sample.at_ms, reading).await;
            if let Err(error) = &saved
                && !sampler.has_failed_to_save
            {
                tracing::warn!(service = id, %error, "cannot save the metric history");
            }
            sampler.has_failed_to_save = saved.is_err();
            self.board.sample(id, sample);
        }
        for text in sampler.unapplied.take_events() {
            self.note(Some(id), "problem", &text);
        }
    }
}

struct Reconciler {
    console: Arc<Console>,
    service: Service,
    bell: Arc<Notify>,
    watch: Option<(String, Watcher)>,
    /// The last primary that was seen.
    primary: Option<u64>,
    /// When it last reported that role.
    primary_heard: Instant,
    /// It has served since it was last started.
    served: bool,
    /// The last failure or alarm that was noted: it is noted once.
    said: String,
    /// Failures that are retried on every pass, and logged only when they start or change.
    failures: Troubles,
    replaced: Option<Instant>,
    /// The primary that was seen to accept the password that clients are given.
    admitted: Option<u64>,
    sampler: metrics_history::Sampler,
    /// Answers for it while it is restored.
    stand_in: Option<LoadingResponder>,
    /// What it can go on with, where a majority of its disks is gone or out of reach.
    left: Vec<RecoveryOption>,
    /// Since when nobody can write to it for that.
    quiet_since: Option<Instant>,
    /// What is wrong with its nodes by what they say now, and what of it was told.
    sick: BTreeMap<u64, BTreeMap<alerts::Kind, String>>,
    diagnoses: alerts::Record,
    /// Which of its nodes were begun anew since they hung.
    hangs: liveness::Record,
    /// Until when it is not restored again that could not be.
    rest: restore_backoff::RestoreBackoff,
    /// Held from when a node is begun anew until the board shows how it is.
    restarting: Option<OwnedMutexGuard<()>>,
    outages: outages::Monitor,
    availability: availability::Monitor,
}

impl Reconciler {
    /// Until the service is gone.
    async fn run(&mut self) {
        loop {
            match self.turn().await {
                Ok(true) => return,
                Ok(false) => {}
                Err(error) => {
                    self.complain(format!("{error:#}"));
                    self.wait(RETRY_DELAY).await;
                }
            }
            self.wait(POLL_INTERVAL).await;
        }
    }

    async fn wait(&mut self, time: Duration) {
        wait(&self.bell, self.watch.as_ref().map(|(_, w)| w), time).await;
    }

    /// One look and one step. True once the service is gone.
    async fn turn(&mut self) -> anyhow::Result<bool> {
        let id = self.service.id.clone();
        let stored = self.console.store.service(&id)?;
        self.service = stored.context("the service is no longer in the database")?;
        self.console.take_release(&mut self.service)?;
        if self.service.wanted != DesiredState::On {
            self.stand_in = None;
        }
        let place = self.console.provider.place(&id)?;
        if place.is_some() {
            // This can fail on a full disk, for example. The next pass tries again.
            let saved = self.console.provider.keep_name(&id, &self.service.name);
            self.debug_once("cannot save the service name", saved.map_err(Error::from));
        }
        self.follow(place.as_ref())?;
        let view = self.watch.as_ref().map(|(_, w)| w.view().borrow().clone());
        let view = view.unwrap_or_default();
        let program = self.program(place.as_ref());
        let mut observed = observe(&self.service, &program, place.as_ref(), &view);
        observed.archived = !self.console.store.timelines(&id)?.is_empty();
        self.left = match &place {
            Some(place) if observed.has_lost_majority() => {
                observed.quiet = quorum_loss::is_quiet(&mut self.quiet_since, place);
                self.console
                    .left(&id, &place.cluster, &mut observed, &mut self.failures)
                    .await
            }
            Some(place) if observed.is_cut_off() => {
                self.quiet_since = None;
                self.console
                    .left(&id, &place.cluster, &mut observed, &mut self.failures)
                    .await
            }
            _ => {
                self.quiet_since = None;
                Vec::new()
            }
        };
        self.note_primary(place.as_ref(), &observed, &view).await;
        self.sick = sick(&view);
        if self.service.wanted == DesiredState::On {
            let last = self.console.archived_ms(&id)?;
            let mut wrong = alerts::archive(last, self.service.created_ms, now_ms());
            wrong.extend(alerts::standby(&observed));
            let shared = place.as_ref().map(|p| shared(&p.nodes, &observed));
            wrong.extend(alerts::hosts(&shared.unwrap_or_default()));
            self.sick.insert(alerts::SERVICE, wrong);
        }
        for report in self.diagnoses.take_reports(Instant::now(), &self.sick) {
            self.console.note_report(&id, PROBLEM, report);
        }
        let outdated = self.console.provider.outdated_nodes(&id);
        for node in &mut observed.nodes {
            node.outdated |= outdated.contains(&node.id);
            node.silent = self.diagnoses.lasts(node.id, alerts::Kind::Silent);
            // Where its engine alone is silent, a moment in which it is not heard either gives it up as little.
            node.away &= node.silent || !view.nodes.contains_key(&node.id);
        }
        self.note_hanging(place.as_ref(), &view, &mut observed)
            .await;
        let (data, witnesses) = planner::shape_of(&self.service.plan);
        let wish = ServiceSpec {
            wanted: self.service.wanted,
            data,
            witnesses,
            restore: !self.service.restore.is_empty(),
        };
        let mut action = planner::next(&wish, &observed);
        if matches!(action, Some(Action::AddNode { lost: Some(_), .. }))
            && self
                .replaced
                .is_some_and(|at| at.elapsed() < REPLACEMENT_COOLDOWN)
        {
            action = None;
        }
        if action == Some(Action::Restore) && self.console.provider.kept_elsewhere(&id) {
            // To stop it would end what keeps it, and this console with it.
            let why = "the disks are lost, and the service is not supervised by this console; \
                       stop it and restore it with `pontoon backup restore --in-place`";
            action = Some(Action::Alarm(why.into()));
        }
        if action == Some(Action::Restore)
            && !wish.restore
            && let Some(why) = self.rest.why(Instant::now())
        {
            action = Some(Action::Alarm(why));
        }
        self.availability.expect(match action {
            _ if wish.wanted != DesiredState::On => Expectation::Off,
            Some(Action::Restore) if wish.restore => Expectation::Restoring,
            _ => Expectation::running(self.watch.as_ref().map(|(_, watcher)| watcher)),
        });
        self.note_outages(&view, action.as_ref());
        self.show(place.as_ref(), &view, &observed, action.as_ref());
        // What was begun anew is on the board as it is now.
        self.restarting = None;
        if observed.primary.is_some() && self.admitted != observed.primary {
            let ready = match self.console.admit(&id).await {
                Ok(()) => self.console.resume_import(&self.service).await,
                refused => refused,
            };
            if ready.is_ok() {
                self.admitted = observed.primary;
            }
            self.debug_once("cannot apply the password or resume the import yet", ready);
        }
        self.console
            .sample(&id, &mut self.sampler, place.as_ref(), &observed)
            .await;
        if let Some(primary) = observed.primary {
            self.note_loss(primary, &view);
            let applied = self.console.apply_workload(&id).await.map_err(Error::from);
            self.debug_once("cannot record the initial settings", applied);
        }

        let Some(action) = action else {
            self.said.clear();
            return Ok(false);
        };
        let gone = action == Action::Delete;
        self.act(action, &view, place.as_ref()).await.map(|()| gone)
    }

    /// The service's domain name, where there is a name server.
    fn name(&self) -> String {
        let dns = self.console.dns.as_ref();
        dns.map_or(String::new(), |d| dns::name_of(&self.service.id, &d.zone))
    }

    /// The program of the service's release.
    fn program(&self, place: Option<&Deployment>) -> String {
        let release = self.console.catalog.release(&self.service.release);
        // One that the operator took out of the catalog: nothing is begun anew for that.
        let kept = || place.map_or(String::new(), |p| p.program.clone());
        let containers = self.console.catalog.has_containers(&self.service, place);
        release.map_or_else(kept, |r| r.begins(containers).to_string())
    }

    /// How its nodes are begun.
    fn birth(&self, place: Option<&Deployment>) -> NodeTemplate {
        let catalog = &self.console.catalog;
        let service = &self.service;
        let plan = catalog.plan(&service.plan);
        NodeTemplate {
            program: self.program(place),
            name: self.name(),
            engines: catalog.engines(service).map(Into::into),
            // A plan that the operator took out of the catalog bounds its services all the same.
            cpu_percent: plan.map(|p| p.cpu_percent),
            disk_mib: plan.map(|p| p.disk_mib),
        }
    }

    /// Follows the nodes of a place by what they say.
    fn follow(&mut self, place: Option<&Deployment>) -> anyhow::Result<()> {
        let place = place.filter(|p| p.supervised && !p.nodes.is_empty() && !p.cluster.is_empty());
        let Some(place) = place else {
            self.watch = None;
            self.served = false;
            return Ok(());
        };
        if self.watch.as_ref().is_none_or(|(c, _)| *c != place.cluster) {
            let credentials = Credentials::open(&place.cluster, place.operator.clone())?;
            let nodes = place.nodes.iter().map(|n| (n.id, n.address.clone()));
            let watch = Watcher::start(credentials, nodes.collect(), false);
            self.watch = Some((place.cluster.clone(), watch));
        }
        Ok(())
    }

    async fn act(
        &mut self,
        action: Action,
        view: &Topology,
        place: Option<&Deployment>,
    ) -> anyhow::Result<()> {
        let console = self.console.clone();
        let id = self.service.id.clone();
        let provider = &console.provider;
        match action {
            Action::Start => {
                self.stand_in = None;
                provider.start(&self.service, &self.birth(place)).await?;
                self.note("start", "service started".into());
            }
            Action::Stop => {
                // An import that has nothing to carry over would not notice, and of a service that is gone nobody can end it.
                let _ = console.stop_import(&id);
                console.refresh_rules(&id).await;
                console.archive_before_stop(&self.service).await;
                provider.stop(&id).await?;
                (self.watch, self.primary) = (None, None);
                if provider
                    .place(&id)?
                    .is_some_and(|p| p.nodes.iter().any(|n| n.running))
                {
                    let why = "a Docker host is unreachable, so nodes of this service may \
                               still be running there; they are stopped when the host is back, \
                               or left to you if you remove it from the Docker hosts file";
                    self.complain(why.into());
                    self.wait(STOP_RETRY_DELAY).await;
                    return Ok(());
                }
                self.note("stop", "service stopped".into());
            }
            Action::Delete => {
                self.stand_in = None;
                provider.delete(&id).await?;
                let kept = match console.store.timelines(&id)?.first() {
                    None => String::new(),
                    Some((of, _)) => {
                        format!("; its backups are kept for seven days under the name {of}")
                    }
                };
                let name = &self.service.name;
                self.note("delete", format!("deleted {name} and its data{kept}"));
                console.store.forget(&id, now_ms() + GRACE_MS)?;
            }
            Action::HandOver(to) => {
                let mut leader = self.leader(view).await?;
                let done = console.switch_over(&id, &mut leader, to).await;
                done.map_err(refused)?;
                let why = "requested a switchover so that the current primary can be restarted \
                           or removed";
                self.note("hand-over", why.into());
            }
            Action::Restore => {
                console.refresh_rules(&id).await;
                provider.stop(&id).await?;
                console.set_durability(&id, None);
                (self.watch, self.primary, self.admitted) = (None, None, None);
                // It takes a while, in which it does not serve.
                let now = provider.place(&id)?;
                let none = Topology::default();
                let seen = observe(
                    &self.service,
                    &self.program(now.as_ref()),
                    now.as_ref(),
                    &none,
                );
                self.show(now.as_ref(), &none, &seen, Some(&Action::Restore));
                match provider.stand_in(&id).await {
                    Ok(stand_in) => self.stand_in = Some(stand_in),
                    Err(error) => {
                        tracing::warn!(%error, id, "cannot reply LOADING during the restore");
                    }
                }
                let restored = console.restore_now(&self.service).await;
                // What cannot be restored is not tried for ever: it goes on with what it has.
                console.store.end_restore(&id, &self.service.restore)?;
                if let Err(error) = &restored {
                    self.fail_restore(format!("{error:#}"));
                }
                self.note("restore", restored?);
            }
            Action::SetPlan => {
                provider.set_plan(&self.service, &self.birth(place)).await?;
                let plan = &self.service.plan;
                let memory = self.service.memory_mib;
                let release = &self.service.release;
                let text = format!(
                    "nodes now start with plan {plan}, {memory} MiB of memory and release \
                         {release}"
                );
                self.note("plan", text);
            }
            Action::AddNode { witness, lost } => {
                provider.add_node(&id, witness).await?;
                let what = if witness { "a witness" } else { "a node" };
                match lost {
                    Some(old) => {
                        let why = why_replaced(old, place, view);
                        self.note(
                            "replacement",
                            format!("{why}; adding {what} as a replacement"),
                        );
                    }
                    None => self.note("plan", format!("added {what}")),
                }
                self.replaced = lost.map(|_| Instant::now()).or(self.replaced);
            }
            Action::Join(new) => self.join(new, view, place).await?,
            Action::Restart(node) => {
                self.restarting = console.board.restarting(&id);
                if self.restarting.is_none() {
                    // Somebody has another one begun anew: the next look sees it.
                    return Ok(());
                }
                provider.restart_node(&id, node).await?;
                let memory = self.service.memory_mib;
                let release = &self.service.release;
                self.note(
                    "plan",
                    format!(
                        "node {node} restarted with {memory} MiB of memory and release {release}"
                    ),
                );
            }
            Action::Revive(node) => self.revive(node).await?,
            Action::Leave(node) => {
                let mut leader = self.leader(view).await?;
                answer(leader.remove(NodeRequest { id: node }))
                    .await
                    .map_err(refused)?;
                provider.remove_node(&id, node).await?;
                self.note("plan", format!("node {node} was removed from the cluster"));
            }
            Action::Replace { old, new } => {
                let node = self.request_for(new, place)?;
                let mut leader = self.leader(view).await?;
                let request = ReplaceRequest {
                    old_id: old,
                    node: Some(node),
                    timeout_ms: u64::try_from(CATCH_UP_TIMEOUT.as_millis())?,
                };
                if let Err(why) = answer(leader.replace(request)).await {
                    return match why.code() {
                        tonic::Code::DeadlineExceeded => Ok(()),
                        _ => Err(refused(why)),
                    };
                }
                self.note(
                    "replacement",
                    format!("node {new} has caught up and replaced node {old}"),
                );
                provider.remove_node(&id, old).await?;
            }
            Action::RemoveNode(node) => {
                provider.remove_node(&id, node).await?;
                self.note(
                    "replacement",
                    format!("deleted node {node}, which is not a cluster member"),
                );
            }
            Action::Alarm(why) => self.complain(why),
        }
        Ok(())
    }

    /// How a node is named to the primary.
    fn request_for(&self, node: u64, place: Option<&Deployment>) -> anyhow::Result<AddRequest> {
        let placed = place.and_then(|p| p.nodes.iter().find(|n| n.id == node));
        let placed = placed.context("the new node has not been created yet")?;
        let address = placed.address.clone();
        Ok(AddRequest {
            id: node,
            peer_addr: address.peer,
            announced: placed.announced.clone(),
            client_addr: address.client,
            witness: placed.witness,
        })
    }

    /// Makes a node a learner, and a voter once it has caught up: the next look tries again where it has not.
    async fn join(
        &mut self,
        new: u64,
        view: &Topology,
        place: Option<&Deployment>,
    ) -> anyhow::Result<()> {
        let mut leader = self.leader(view).await?;
        let status = answer(leader.status(Empty {})).await.map_err(refused)?;
        let status = status.into_inner();
        if status.members.iter().all(|m| m.id != new) {
            let request = self.request_for(new, place)?;
            answer(leader.add_learner(request)).await.map_err(refused)?;
        }
        let promote = PromoteRequest {
            id: new,
            lag_max: 0,
        };
        let promoted = answer(leader.promote(promote)).await;
        if promoted.is_ok() {
            self.note(
                "plan",
                format!("node {new} has caught up and is now a voter"),
            );
        }
        let refusal = |why: tonic::Status| Error::Conflict(why.message().into());
        self.debug_once(
            "cannot promote the new node yet",
            promoted.map(drop).map_err(refusal),
        );
        Ok(())
    }

    /// The primary's Admin service.
    async fn leader(&self, view: &Topology) -> anyhow::Result<grpc::Client> {
        let (id, _) = view.target().context("the service has no primary")?;
        self.console.operator(&self.service.id, view, id).await
    }

    fn note(&self, kind: &str, text: String) {
        self.console.note(Some(&self.service.id), kind, &text);
    }

    /// Logs the failure of a step that every pass retries, unless it failed the same way last time.
    fn debug_once(&mut self, what: &'static str, result: Result<(), Error>) {
        if let Some(text) = self.failures.news(what, result) {
            tracing::debug!(service = self.service.id, "{text}");
        }
    }

    /// Notes what is wrong, once for as long as it stays the same.
    fn complain(&mut self, why: String) {
        if self.said != why {
            self.note("problem", why.clone());
            self.said = why;
        }
    }

    /// Reports a failed restore, unless an automatic one has failed in the same way again.
    fn fail_restore(&mut self, why: String) {
        if self.said != why || !self.service.restore.is_empty() {
            self.console.note_failed_restore(&self.service.id, &why);
        }
        self.rest.begin(why.clone(), Instant::now());
        self.said = why;
    }

    /// Puts what is known on the board.
    fn show(
        &self,
        place: Option<&Deployment>,
        view: &Topology,
        observed: &ServiceStatus,
        action: Option<&Action>,
    ) {
        let (data, witnesses) = planner::shape_of(&self.service.plan);
        let sound =
            observed.nodes.iter().all(|n| n.answers && !n.lost) && !self.outages.is_endpoint_down();
        let whole = observed.planned
            && observed.nodes.iter().filter(|n| !n.witness).count() == data
            && observed.nodes.iter().filter(|n| n.witness).count() == witnesses
            && observed.nodes.iter().all(|n| n.voter && !n.outdated);
        let health = match (self.service.wanted, observed.primary) {
            (DesiredState::Gone, _) => Health::Deleting,
            (DesiredState::Off, _) => Health::Off,
            (DesiredState::On, _) if self.availability.lacks_majority() => Health::Down,
            (DesiredState::On, Some(_)) if sound && whole => Health::Running,
            // A node that is being added does not answer yet.
            (DesiredState::On, Some(_)) if sound || planned_work(action) => Health::Changing,
            (DesiredState::On, Some(_)) => Health::Degraded,
            (DesiredState::On, None) if self.served => Health::Down,
            (DesiredState::On, None) => Health::Starting,
        };
        let committed = committed(view);
        let nodes = place.map_or_else(Vec::new, |p| {
            let node = |n: &super::provider::DeployedNode| {
                let seen = observed.nodes.iter().find(|s| s.id == n.id);
                let said = view.nodes.get(&n.id).and_then(|o| o.status.clone());
                node_of(
                    n,
                    seen,
                    &said.unwrap_or_default(),
                    role_of(view, n.id),
                    committed,
                    self.sick.get(&n.id),
                )
            };
            p.nodes.iter().map(node).collect()
        });
        let overview = Overview {
            service: self.service.clone(),
            health,
            doing: action.map_or(String::new(), planner::doing),
            connection: place
                .and_then(|p| p.connection.clone())
                .map(|c| connection_of(c, &nodes, place.map_or("", |p| &p.name))),
            nodes,
            limits: limits_of(&self.console, place, observed),
            // What is restored by itself nobody chooses.
            left: match action {
                Some(Action::Alarm(_)) => self.left.clone(),
                _ => Vec::new(),
            },
            // Those that there are are added where it is read.
            forks: Vec::new(),
            archive_due: says(view, |s| s.archive_due),
            segment_due: says(view, |s| s.segment_due),
        };
        self.console.publish(CachedStatus {
            overview,
            is_restoring: action == Some(&Action::Restore),
        });
    }
}

/// Whether a step brings a sound service to what its plan has.
fn planned_work(action: Option<&Action>) -> bool {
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

/// What a primary answers, if it does in time: without a majority a change of members has no end.
async fn answer<T>(
    asked: impl Future<Output = Result<T, tonic::Status>>,
) -> Result<T, tonic::Status> {
    let late = |_| tonic::Status::deadline_exceeded("timed out waiting for a reply");
    tokio::time::timeout(REQUEST_TIMEOUT, asked)
        .await
        .map_err(late)?
}

fn refused(status: tonic::Status) -> anyhow::Error {
    anyhow::anyhow!("a request to the primary failed: {}", status.message())
}

/// Rung whenever the board or the events change.
pub type Changed = watch::Sender<u64>;

pub(super) async fn connect(
    place: &Deployment,
    view_peer: &str,
    id: u64,
) -> anyhow::Result<grpc::Client> {
    let credentials = Credentials::open(&place.cluster, place.operator.clone())?;
    Ok(grpc::connect(&credentials, view_peer, Some(id), CONNECT_TIMEOUT).await?)
}
