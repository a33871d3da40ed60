//! One reconcile pass over one cache. A pass loads the recorded state, makes the Kubernetes objects
//! match it, polls the nodes, carries out one planner action, and writes the status.
//!
//! Invariants: a pass can be interrupted anywhere and repeated. A pass over a cache that already
//! matches its spec writes nothing to the API server. The status is written even if the pass fails,
//! unless the failure is a write conflict.

use std::collections::HashMap;
use std::convert::Infallible;
use std::ops::ControlFlow;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::anyhow;
use futures_util::FutureExt;
use k8s_openapi::jiff::Timestamp;
use kube::ResourceExt;
use kube::runtime::controller::Action;

use pontoon_common::backoff::doubling;
use pontoon_control::plan::Plan;
use pontoon_kube::launch::Origin;
use pontoon_kube::names::{Names, reason, request};
use pontoon_kube::{Cache, CacheStatus};

use crate::actions::History;
use crate::backups::Backups;
use crate::certificates::AdminCredentials;
use crate::context::{Context, names};
use crate::definition::{self, Outcome};
use crate::deletion::{self, Deletion};
use crate::machines::MachinePin;
use crate::observe::NodeObjects;
use crate::observe::{Observed, Timers};
use crate::owned::{self, Data, Kind, OwnSecret};
use crate::passwords::Passwords;
use crate::services::Endpoints;
use crate::state::{State, Stored, Volume};
use crate::{encryption, limits, nodes, region, shards};

/// The time between reconcile passes while a change is in progress. A change to one of the cache's
/// objects, such as the EndpointSlice update after a failover, always triggers a pass at once.
const BUSY_INTERVAL: Duration = Duration::from_secs(1);
/// The time between reconcile passes while nodes are running or a problem is reported.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// The time between reconcile passes over a cache without running nodes or problems.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);

/// The in-memory state of a cache that is kept between reconcile passes. Losing it in an operator
/// restart is safe, and only delays some actions.
#[derive(Default)]
pub(crate) struct Memory {
    /// The state ConfigMap as last read or written, which may be newer than the watch's copy.
    stored: Option<Stored>,
    /// Number of consecutive reconcile passes that have failed.
    failures: u32,
    /// Whether the API server refused a pod or a claim in the last pass, for example over a quota.
    is_refused: bool,
    /// Whether a pass has seen the nodes since the operator started.
    has_observed: bool,
    pub admin: Option<AdminCredentials>,
    pub user_secrets: HashMap<String, (Instant, Data)>,
    pub pins: HashMap<u64, Option<MachinePin>>,
    pub timers: Timers,
    pub history: History,
    pub majority_lost_since: Option<Instant>,
    pub unready_since: Option<Instant>,
    /// When a pass last found the cache ready, unless it has been stopped since.
    pub ready_at: Option<Timestamp>,
    pub backups: Backups,
    pub deletion: Deletion,
    pub resharding: shards::Memory,
    pub region: region::Memory,
    /// When an event last reported that an older definition keeps the passes from running.
    pause_warned_at: Option<Instant>,
    /// The status as last written, and when.
    pub status: Option<(CacheStatus, Instant)>,
}

/// The state of one reconcile pass over one cache. Its methods are spread over this crate's files
/// by topic.
pub(crate) struct Pass<'a> {
    pub ctx: &'a Arc<Context>,
    /// The cache, with the number of shards that exist in `spec.shards`.
    pub cache: &'a Arc<Cache>,
    /// The user's `spec.shards`; see [`Pass::wanted_shards`].
    pub spec_shards: Option<u16>,
    pub memory: &'a mut Memory,
    pub plan: Plan,
    pub state: State,
    pub endpoints: Endpoints,
    pub observed: Observed,
    pub region: region::Observation,
    pub encryption: encryption::Observation,
    /// The password and the settings have been applied to the current cluster.
    pub is_configured: bool,
    /// A description of the step in progress, for the cache's status.
    pub doing: Option<String>,
    /// Whether the next pass should run soon, to continue the step in progress.
    pub is_busy: bool,
    /// Whether this pass has changed the spec of another shard.
    pub has_changed_shards: bool,
    /// Whether the installed CustomResourceDefinition is older than the operator.
    pub is_definition_outdated: bool,
    /// The problems that need a user's attention.
    pub problems: Vec<String>,
}

/// Reconciles a cache once, and returns when to do so again. Failures are reported in its status.
pub(crate) async fn reconcile(cache: Arc<Cache>, ctx: Arc<Context>) -> Result<Action, Infallible> {
    if cache.metadata.deletion_timestamp.is_some() {
        return Ok(deletion::reconcile(&ctx, &cache).await);
    }

    ctx.metrics.reconciles.inc();
    let memory = ctx.memory(&cache);
    let mut memory = memory.lock().await;
    let (cache, definition_problem) = match check_definition(&ctx, cache, &mut memory).await {
        ControlFlow::Continue(checked) => checked,
        ControlFlow::Break(delay) => return Ok(Action::requeue(delay)),
    };

    // The record comes first, so that the pass acts on no field that could vanish without a trace.
    let api = ctx.dynamic(&cache, Kind::Cache);
    let recorded = run_isolated("recording the spec", definition::record(&api, &cache)).await;
    let record_problem = recorded.err().map(|error| format!("{error:#}"));

    let spec_shards = cache.spec.shards;
    let cache = shards::as_it_exists(cache, memory.stored.as_ref().map(|stored| &stored.state));
    let mut pass = Pass {
        ctx: &ctx,
        cache: &cache,
        spec_shards,
        memory: &mut memory,
        plan: Plan::Hobbyist,
        state: State::default(),
        endpoints: Endpoints::default(),
        observed: Observed::default(),
        region: region::Observation::default(),
        encryption: encryption::Observation::default(),
        is_configured: false,
        doing: None,
        is_busy: false,
        has_changed_shards: false,
        is_definition_outdated: definition_problem.is_some(),
        problems: definition_problem
            .into_iter()
            .chain(record_problem)
            .collect(),
    };

    let converged = run_isolated("the pass", pass.converge()).await;
    let reported = match &converged {
        // A conflict only means that a watched copy was outdated, so it is not reported.
        Err(error) if owned::is_conflict(error) => Ok(()),
        Ok(()) if pass.has_outdated_layout() => Ok(()),
        result => {
            run_isolated(
                "writing the status",
                pass.write_status(result.as_ref().err()),
            )
            .await
        }
    };

    let interval = pass.interval();
    let Err(error) = converged.and(reported) else {
        memory.failures = 0;
        return Ok(Action::requeue(interval));
    };

    log_failure(&ctx, &cache, &error);
    memory.failures += 1;
    let delay = doubling(
        BUSY_INTERVAL,
        interval.max(POLL_INTERVAL),
        memory.failures - 1,
    );
    Ok(Action::requeue(delay))
}

/// Returns the cache for a pass and the problem with its definition, or else when to try again.
async fn check_definition(
    ctx: &Context,
    cache: Arc<Cache>,
    memory: &mut Memory,
) -> ControlFlow<Duration, (Arc<Cache>, Option<String>)> {
    let api = ctx.dynamic(&cache, Kind::Cache);
    let check = definition::check(&api, cache.clone());
    match run_isolated("checking the definition", check).await {
        Ok(Outcome::Current(cache)) => ControlFlow::Continue((cache, None)),
        Ok(Outcome::Outdated(cache, problem)) => ControlFlow::Continue((cache, Some(problem))),
        Ok(Outcome::Paused(problem)) => {
            definition::report_pause(ctx, &cache, problem, &mut memory.pause_warned_at).await;
            ControlFlow::Break(POLL_INTERVAL)
        }
        Ok(Outcome::Changed(fields)) => {
            if !fields.is_empty() {
                definition::report_repair(ctx, &cache, &fields).await;
            }
            // The stored status may have been pruned too.
            memory.status = None;
            memory.pause_warned_at = None;
            ControlFlow::Break(BUSY_INTERVAL)
        }
        Err(error) if owned::is_conflict(&error) => ControlFlow::Break(BUSY_INTERVAL),
        Err(error) => {
            log_failure(ctx, &cache, &error);
            ControlFlow::Break(POLL_INTERVAL)
        }
    }
}

fn log_failure(ctx: &Context, cache: &Cache, error: &anyhow::Error) {
    let Names { namespace, cache } = names(cache);
    if owned::is_conflict(error) {
        tracing::debug!(namespace, cache, "{error:#}");
    } else {
        tracing::warn!(namespace, cache, "{error:#}");
        ctx.metrics.reconcile_errors.inc();
    }
}

/// Runs a part of a pass so that neither a hang nor a panic affects the other caches.
async fn run_isolated<T>(
    what: &str,
    part: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let part = AssertUnwindSafe(Box::pin(part)).catch_unwind();
    match tokio::time::timeout(limits::PASS_TIMEOUT, part).await {
        Ok(Ok(result)) => result,
        Ok(Err(_)) => Err(anyhow!("internal error in {what}; see the operator's log")),
        Err(_) => Err(anyhow!("{what} timed out")),
    }
}

impl Pass<'_> {
    async fn converge(&mut self) -> anyhow::Result<()> {
        if let Some(why) = &self.cache.spec.unreadable {
            anyhow::bail!("{why}; the cache is not repaired or backed up until that is corrected");
        }
        self.plan = self.cache.spec.plan().map_err(|why| anyhow!(why))?;
        if !self.load().await? {
            return Ok(());
        }
        if self.has_outdated_layout() {
            self.is_busy = true;
            return Ok(());
        }

        self.memory
            .backups
            .adopt(self.ctx, self.cache, &self.state)
            .await?;
        self.endpoints = self.ensure_services().await?;
        self.ensure_access().await?;
        let (mut keys, credentials) = self.ensure_secrets().await?;
        let has_password = Passwords::read(&keys).is_applied_to(&self.state.cluster);
        let is_derived = shards::is_derived(self.cache);
        self.is_configured =
            self.state.configured == self.state.cluster && (has_password || is_derived);
        self.publish_invitation(&keys).await;
        self.ensure_shards().await?;
        let restore = self.observe_joint_restore();
        let is_mixed = restore.as_ref().is_some_and(|restore| restore.is_mixed);
        if !is_mixed && !self.ensure_shard_directory().await? {
            return Ok(());
        }

        self.find_nodes().await?;
        let cluster = &self.state.cluster;
        let term = self.endpoints.term;
        self.observed.poll(cluster, credentials, term).await;
        self.observe_durability().await;
        self.note_primary().await?;
        self.observe_region().await?;
        self.check_restored_slots().await?;
        self.note_loss().await?;
        if self.roll_back_if_due().await? {
            self.observed = Observed::default();
            return Ok(());
        }

        self.check_cluster_time().await;
        self.note_foreign_peers();
        self.observe_encryption().await?;
        self.note_nodes();
        self.adopt_memory();
        self.expire_kept_volumes();
        self.save().await?;
        self.diagnose_nodes().await?;
        self.summarize();
        if !self.state.unarchived_nodes.is_empty() {
            return self.archive_last_writes().await;
        }
        if self.restart_creation().await? || self.advance_first_load().await? {
            self.observed = Observed::default();
            return Ok(());
        }

        if let Some(restore) = &restore
            && self.advance_joint_restore(restore).await?
        {
            self.observed = Observed::default();
            return Ok(());
        }

        self.ensure_budget().await?;
        self.remove_leftovers().await?;
        if is_mixed {
            return Ok(());
        }

        // Neither a pod that cannot be created nor a rejected command may block a repair.
        let mut result = self.ensure_nodes().await;
        self.memory.is_refused = result
            .as_ref()
            .is_err_and(|error| !owned::is_conflict(error));
        result = result.and(self.guard_volumes().await);
        result = result.and(self.share_port().await);
        result = result.and(self.withdraw_failed_shard().await);
        result = result.and(self.answer_request(&mut keys).await);
        if restore.is_some() {
            return result;
        }
        if is_derived && self.state.nodes.is_empty() {
            return result.and(self.copy_added_shard().await);
        }
        if self.copy_if_needed().await? {
            return result;
        }

        self.check_replication();
        if self.observed.primary().is_some() && is_derived {
            // Its primary copies the users and settings from shard 0.
            self.state.configured = self.state.cluster.clone();
            result = result.and(self.save().await);
        } else if self.observed.primary().is_some() {
            result = result.and(self.configure(&mut keys, has_password).await);
        }
        result = result.and(self.step().await);
        result.and(self.reshard().await)
    }

    /// Applies the settings and the passwords at the primary, unless another region decides them.
    async fn configure(&mut self, keys: &mut OwnSecret, has_password: bool) -> anyhow::Result<()> {
        if !self.follow_rules(keys).await? {
            return Ok(());
        }

        // Each command waits for a shard that is down, which would delay repairs. A change of
        // password may be urgent.
        let is_available = self.are_shards_available();
        let mut result = Ok(());
        if is_available {
            result = self.apply_settings().await;
        }
        if is_available || has_password {
            result = result.and(self.apply_passwords(keys).await);
        }
        result
    }

    fn interval(&self) -> Duration {
        let running = || self.observed.objects.iter().filter(|(_, p)| p.is_running());
        // Poll often while a node is starting: until it is ready, no object changes to trigger a
        // pass.
        let is_starting = running().any(|(_, p)| !p.is_ready() && !p.machine_is_down)
            && self.observed.primary().is_some();
        if self.is_busy || is_starting {
            BUSY_INTERVAL
        } else if running().next().is_some() || !self.problems.is_empty() {
            POLL_INTERVAL
        } else {
            IDLE_INTERVAL
        }
    }

    /// Whether the nodes should have pods.
    pub(crate) fn should_run(&self) -> bool {
        !self.state.stopped && !self.is_copy()
    }

    /// Whether a node's pod cannot be scheduled or created.
    pub(crate) fn is_blocked(&self, objects: &NodeObjects) -> bool {
        objects.unschedulable().is_some() || objects.pod.is_none() && self.memory.is_refused
    }

    /// The size, storage class and encryption for a new node's claim.
    pub(crate) fn volume(&self) -> Volume {
        Volume {
            disk_mib: self.cache.spec.size(self.plan).disk_mib,
            storage_class: self.cache.spec.storage_class_name.clone(),
            is_encrypted: self.encrypts(),
        }
    }

    /// Writes `self.state` to the cache's state ConfigMap, if it has changed.
    pub(crate) async fn save(&mut self) -> anyhow::Result<()> {
        // Take the cached copy out, so that if the write fails or is interrupted, the next pass
        // reads the ConfigMap again.
        let mut stored = self
            .memory
            .stored
            .take()
            .ok_or_else(|| anyhow!("the state is unknown"))?;
        stored.save(self.ctx, self.cache, &mut self.state).await?;
        self.memory.stored = Some(stored);
        Ok(())
    }

    /// Reads the recorded state, or creates the initial one. Returns false while a new cache is
    /// waiting for the backup that `spec.restore` selects, or for the state of shard 0.
    async fn load(&mut self) -> anyhow::Result<bool> {
        let ctx = self.ctx;
        let cache = self.cache;
        let is_watched = ctx
            .watched(cache, Kind::ConfigMap, &names(cache).state())
            .is_some();
        let remembered = self.memory.stored.take();
        self.state = remembered
            .as_ref()
            .map(|s| s.state.clone())
            .unwrap_or_default();
        let stored = match remembered {
            Some(stored) if is_watched && self.memory.failures == 0 => stored,
            _ => {
                let is_first = self.memory.status.is_none() && self.memory.failures == 0;
                Stored::load(ctx, cache, !is_first).await?
            }
        };

        if stored.exists() {
            self.state = stored.state.clone();
        }
        self.memory.stored = Some(stored);

        if self.state.cluster.is_empty() {
            let claims = nodes::labelled(&ctx.stores.claims, cache);
            for claim in &claims {
                ctx.own(cache, Kind::PersistentVolumeClaim, &claim.metadata)
                    .await?;
            }
            self.state = State::from_claims(claims.iter().map(Arc::as_ref));
            self.state.memory_mib = cache.spec.size(self.plan).memory_mib;
            self.state.stopped = cache.spec.stopped == Some(true);
            self.state.encryption.secret = cache.spec.disk_encryption.clone();
            self.state.layout = shards::Layout::of_new(cache);
            self.adopt_paired_shards();
            self.ignore_earlier_requests();
        }
        self.encryption = encryption::Observation::of(&self.state);
        self.locate_cluster().await?;

        if let Some(restart) = cache.annotations().get(request::RESTART) {
            self.state.restart.clone_from(restart);
        }
        if self.state.failed_request != cache.spec.restore_in_place {
            self.state.failed_request = None;
        }

        let region = cache.spec.region.as_ref();
        let invitation = region.and_then(|region| region.invitation_secret.as_ref());
        match (&cache.spec.restore, invitation) {
            _ if !self.state.cluster.is_empty() => {}
            (None, _) if shards::is_derived(cache) => return self.create_shard().await,
            (_, Some(invitation)) => self.create_standby(invitation).await?,
            (Some(from), None) => return self.create_from(from).await,
            (None, None) => self.state.bootstrap(self.plan, &self.volume()),
        }
        self.save().await.map(|()| true)
    }

    /// Records the first primary of a cluster and each change of primary.
    async fn note_primary(&mut self) -> anyhow::Result<()> {
        let was_watching = std::mem::replace(&mut self.memory.has_observed, true);
        let primary = self.observed.primary().map(|status| status.id);
        if !self.state.has_served {
            // Take the first primary from the EndpointSlice, not from the nodes. Only the slice has
            // the point that a restore reached, and it proves that the cluster served even if the
            // nodes have since failed.
            let Some(id) = self.endpoints.primary else {
                return Ok(());
            };
            let (reason, text) = self.complete_cluster(id);
            self.state.has_served = true;
            self.state.primary = Some(id);
            self.ignore_earlier_losses();
            self.state
                .nodes
                .iter_mut()
                .for_each(|node| node.origin = Origin::Existing);
            return self.commit(reason, text).await;
        }

        let Some(new) = primary.filter(|_| primary != self.state.primary && !self.state.stopped)
        else {
            return Ok(());
        };

        // A state that was rebuilt from the claims may list an older cluster's volumes. They are no
        // longer needed now that this cluster has a primary.
        self.state.release_previous();
        let Some(old) = self.state.primary.replace(new) else {
            return self
                .commit(reason::SERVING, format!("node {new} is the primary"))
                .await;
        };

        let objects = self.observed.objects.get(&old);
        let node_status = self.observed.node_status(old);
        let has_restarted = objects.is_some_and(|objects| objects.exit().is_some());
        let was_requested = self.memory.history.switching_from.take() == Some(old);
        let looks_planned =
            was_requested || was_watching && node_status.is_some() && !has_restarted;
        // A switchover loses no asynchronous writes, so a loss proves that this was a failover.
        let loss = self.new_loss();
        if looks_planned && loss.is_none() {
            let text = format!("switchover from node {old} to node {new}");
            return self.commit(reason::SWITCHOVER, text).await;
        }

        let why = match objects {
            _ if !was_watching => " while the operator was not running".into(),
            Some(objects) if has_restarted => format!(", which {}", objects.unavailable_reason()),
            _ => ", which became unreachable".into(),
        };
        let text = format!("node {new} was promoted to primary and replaced node {old}{why}");
        if let Some(loss) = loss {
            let text = format!("{text}; {loss}");
            return self.report_loss(loss, reason::FAILOVER, text).await;
        }

        self.save().await?;
        self.ctx.warn(self.cache, reason::FAILOVER, text).await;
        Ok(())
    }

    /// Records which nodes hold data by now, and where they run.
    fn note_nodes(&mut self) {
        let volume = self.volume();
        let members = self
            .observed
            .primary()
            .map_or(&[][..], |status| &status.members);

        for node in &mut self.state.nodes {
            let objects = &self.observed.objects[&node.id];
            let has_log = members
                .iter()
                .any(|m| m.id == node.id && (m.voter || m.matched > 0));
            if has_log && self.state.has_served {
                node.origin = Origin::Existing;
            }
            // Until a new node's claim is bound, its volume follows the spec. The user can thus
            // correct a size or storage class that cannot be provisioned.
            if !node.has_data() && !objects.is_bound() {
                node.volume = volume.clone();
            }
            if let Some(machine) = objects.machine() {
                node.machine.clone_from(machine);
            }
        }
    }
}
