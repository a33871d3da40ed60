//! The console: creates services, monitors and repairs them, and serves the web UI and REST API.
//!
//! - `db` stores the desired state, `provider` runs the services, and `reconciler` carries out the
//!   planner's steps.
//! - `kubernetes` replaces the provider and reconciler for services that the Kubernetes operator
//!   runs.
//! - `backups`, `forks` and `quorum_loss` archive, restore, fork and recover services.
//! - `deleted` keeps deleted services restorable for their grace period.
//! - `service_admin` and `imports` manage a running service's settings, users and data.
//! - `key_deletion` deletes keys by pattern, and `exports` streams RDB files.
//! - `alerts`, `availability`, `events`, `metrics_history` and `webhooks` report on services.
//! - `dns` is the DNS server, and `acme` obtains public certificates.
//! - `auth` authenticates callers, `operations` authorizes them, and `web` serves HTTP.
//! - `sso` signs users in through an OpenID Connect provider.
//!
//! The console is not on the path of any client request or any decision of the nodes. Services keep
//! running and fail over without it.

pub mod acme;
pub mod alerts;
pub mod auth;
mod availability;
pub mod backups;
pub mod catalog;
#[doc(hidden)]
pub mod compat;
pub mod db;
pub mod deleted;
mod deletion;
pub mod dns;
mod durability;
mod events;
mod exports;
pub mod forks;
pub mod imports;
mod key_deletion;
mod kubernetes;
pub mod limits;
pub mod metrics_history;
pub mod operations;
pub mod provider;
pub mod proxy;
mod quorum_loss;
mod reconciler;
pub mod service_admin;
pub mod sso;
#[cfg(test)]
mod testing;
pub mod web;
pub mod webhooks;
mod workload;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::Context;
use tokio::sync::{Semaphore, watch};

use pontoon_admin_client::{Topology, grpc};
use pontoon_control::durability::DurabilityStatus;
use pontoon_control::model::{DesiredState, Health, Overview, Service};

use backups::Archives;
use catalog::{Catalog, Plan, Runtime};
use db::Store;
use kubernetes::Kubernetes;
use provider::{DeployedNode, Deployment, Provider};
use reconciler::CachedStatus;

/// The name of the catalog in the console's directory.
pub const CATALOG: &str = "catalog.toml";

/// Why a console operation failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// There is no such service.
    #[error("service {0} was not found")]
    NoService(String),
    /// There is no such member, token or organization.
    #[error("{0}")]
    Missing(String),
    /// The request is invalid.
    #[error("{0}")]
    Invalid(String),
    /// The caller lacks the required permission.
    #[error("{0}")]
    Forbidden(String),
    /// The request cannot be carried out in the current state.
    #[error("{0}")]
    Conflict(String),
    /// An internal error.
    #[error("{0:#}")]
    Failed(#[from] anyhow::Error),
}

/// Configuration for running services as local processes or Docker containers.
#[derive(Debug, Clone)]
pub struct ProviderConfig {
    /// The listen address of the gateways.
    pub bind: IpAddr,
    /// The supervisor's `--service-*` flags: the host name that clients use, and an externally
    /// supplied certificate for that name. If empty, each service uses a certificate from its own
    /// CA.
    pub certificate: Vec<String>,
    /// The absolute path of the Docker hosts file for regions that have none of their own.
    pub engines: Option<PathBuf>,
}

/// The state shared by the web server, the reconcilers and the background tasks.
pub struct Console {
    store: Store,
    catalog: Catalog,
    provider: Arc<dyn Provider>,
    kubernetes: Kubernetes,
    status_cache: reconciler::StatusCache,
    changed: reconciler::Changed,
    login_throttle: auth::LoginThrottle,
    /// Single sign-on, if it is enabled.
    sso: std::sync::OnceLock<sso::SingleSignOn>,
    /// The public URL and the trusted proxies.
    proxy: std::sync::OnceLock<proxy::Options>,
    archives: Archives,
    /// Whether access or ownership has changed since the database was last backed up.
    access_changed: AtomicBool,
    /// The number of events since the console started, by organization and kind.
    event_counts: parking_lot::Mutex<BTreeMap<(String, String), u64>>,
    hooks: webhooks::Hooks,
    imports: imports::Imports,
    exports: exports::Exports,
    key_deletions: key_deletion::KeyDeletions,
    /// The ports reserved for forks that are not in the database yet.
    reserved: parking_lot::Mutex<BTreeSet<u16>>,
    /// The DNS server's configuration, if it is enabled.
    dns: Option<dns::Options>,
    /// Serializes and limits backups.
    backup_locks: backups::Turns,
    /// Serializes the changes to each service's settings.
    settings_locks: service_admin::SettingsLocks,
    /// The forks that are being created.
    forks: forks::Forks,
    /// The pending ACME challenges.
    acme_challenges: Arc<acme::Challenges>,
    /// The cached manifests of archives.
    manifest_cache: backups::Read,
    /// Limits concurrent queries of services, whose replies can be large.
    query_permits: Semaphore,
    /// Limits samples of hot keys, which last too long to share `query_permits`.
    hot_key_permits: Semaphore,
    history: metrics_history::History,
    thresholds: alerts::thresholds::Thresholds,
    /// The durability status that the primary of each service last reported.
    durabilities: parking_lot::Mutex<BTreeMap<String, DurabilityStatus>>,
}

impl Console {
    /// Opens the console in `dir` and resumes managing its services.
    ///
    /// # Errors
    /// Fails if the database, the catalog or another file in `dir` cannot be used.
    pub fn open(
        dir: &Path,
        archives: Archives,
        hooks: webhooks::Hooks,
        dns: Option<dns::Options>,
        config: &ProviderConfig,
    ) -> anyhow::Result<Arc<Console>> {
        let provider = provider::local(dir.join("services"), config)?;
        Console::with_provider(
            dir,
            archives,
            hooks,
            dns,
            config.engines.as_deref(),
            provider,
        )
    }

    /// Like [`Console::open`], with services run by `provider`. `engines` is the file of Docker
    /// hosts for regions that have none of their own.
    ///
    /// # Errors
    /// Fails if the database, the catalog or another file in `dir` cannot be used.
    pub fn with_provider(
        dir: &Path,
        archives: Archives,
        hooks: webhooks::Hooks,
        dns: Option<dns::Options>,
        engines: Option<&Path>,
        provider: Arc<dyn Provider>,
    ) -> anyhow::Result<Arc<Console>> {
        let catalog = dir.join(CATALOG);
        Console::with_catalog(dir, &catalog, archives, hooks, dns, engines, provider)
    }

    /// Like [`Console::with_provider`], with the catalog in the file `catalog`.
    ///
    /// # Errors
    /// As for [`Console::with_provider`].
    pub fn with_catalog(
        dir: &Path,
        catalog: &Path,
        archives: Archives,
        hooks: webhooks::Hooks,
        dns: Option<dns::Options>,
        engines: Option<&Path>,
        provider: Arc<dyn Provider>,
    ) -> anyhow::Result<Arc<Console>> {
        let store = Store::open(&dir.join("console.db"))?;
        auth::prepare(&store, dir)?;
        let (catalog, regions) = Catalog::read(catalog, engines)?;
        let console = Arc::new(Console {
            store,
            catalog,
            provider,
            kubernetes: Kubernetes::new(dir.join("kubernetes"), regions),
            status_cache: reconciler::StatusCache::default(),
            changed: watch::Sender::new(0),
            login_throttle: auth::LoginThrottle::new()?,
            sso: Default::default(),
            proxy: Default::default(),
            archives,
            access_changed: AtomicBool::new(false),
            event_counts: Default::default(),
            hooks,
            imports: Default::default(),
            exports: Default::default(),
            key_deletions: Default::default(),
            reserved: Default::default(),
            dns,
            backup_locks: Default::default(),
            settings_locks: Default::default(),
            forks: Default::default(),
            acme_challenges: Default::default(),
            manifest_cache: Default::default(),
            query_permits: Semaphore::new(limits::LOOKS_MAX),
            hot_key_permits: Semaphore::new(limits::HOT_KEY_SAMPLES_MAX),
            history: metrics_history::History::new(dir.join("metrics")),
            thresholds: Default::default(),
            durabilities: parking_lot::Mutex::default(),
        });

        console.start_webhooks()?;
        console.adopt()?;
        console.history.retain(&console.store.services()?);

        for mut service in console.store.services()? {
            if console.store.is_in_kubernetes(&service.id)? {
                kubernetes::start_monitor(&console, service);
                continue;
            }
            // The row predates the `memory_mib` column.
            if service.memory_mib == 0
                && let Some(plan) = console.catalog.plan(&service.plan)
            {
                service.memory_mib = plan.memory_mib;
                let id = &service.id;
                let memory = plan.memory_mib;
                console.store.set_plan(id, &service.plan, memory)?;
            }
            reconciler::start(console.clone(), service);
        }

        console.resume_forks()?;
        key_deletion::report_interrupted(&console)?;
        console.kubernetes.start(&console);
        tokio::spawn(backups::schedule(console.clone()));
        Ok(console)
    }

    /// Adopts services that exist on disk but not in the database, because the database was lost or
    /// they were created outside the console.
    fn adopt(self: &Arc<Self>) -> anyhow::Result<()> {
        let known = self.store.services()?;
        for found in self.provider.found()? {
            if known.iter().any(|s| s.id == found.id) {
                continue;
            }

            let adopted = match self.adopt_fork(&found) {
                Ok(true) => continue,
                Ok(false) => self.store.adopt(&found, auth::MAIN, now_ms()),
                Err(error) => Err(error),
            };
            if let Err(error) = adopted {
                // Adoption can fail, for example if another service has the same port. This must
                // not prevent the console from starting.
                tracing::error!(service = found.id, "cannot adopt the service: {error:#}");
                continue;
            }

            let releases = self.catalog.releases.iter();
            let release = releases
                .rev()
                .find(|r| r.begins(found.containers) == found.program);
            // If the binary is not in the catalog, the release is left empty and the nodes keep
            // their binary.
            let release = release.map_or("", |r| &r.id);
            self.store.set_release(&found.id, release, true)?;

            let text = format!("adopted the existing service {}", found.id);
            self.note(Some(&found.id), "adopted", &text);
            tokio::spawn(backups::adopt(self.clone(), found));
        }
        Ok(())
    }

    /// Fails if the service limit has been reached.
    fn check_service_limit(&self) -> Result<(), Error> {
        match self.store.services()?.len() {
            count if count >= limits::SERVICES_MAX => Err(Error::Conflict(format!(
                "the console has reached its limit of {count} services; delete one first"
            ))),
            _ => Ok(()),
        }
    }

    /// Chooses a port that is neither `taken` nor reserved. `reserve` runs under the same lock, so
    /// it can reserve the port atomically.
    fn free_port(
        &self,
        taken: &[u16],
        reserve: impl FnOnce(u16, &mut BTreeSet<u16>),
    ) -> anyhow::Result<u16> {
        let mut reserved = self.reserved.lock();
        let taken: Vec<u16> = taken.iter().chain(reserved.iter()).copied().collect();
        let port = self.provider.port(&taken)?;
        reserve(port, &mut reserved);
        Ok(port)
    }

    /// The available plans, regions and releases.
    pub fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    /// The runtime of new services in this region.
    pub fn runtime(&self, cloud: &str, region: &str) -> Runtime {
        let found = self.catalog.region(cloud, region);
        if self.kubernetes.has_region(cloud, region) {
            Runtime::Kubernetes
        } else if found.is_some_and(|(_, region)| region.engines.is_some()) {
            Runtime::Docker
        } else {
            Runtime::Local
        }
    }

    /// The runtime of an existing service, whose region may have been reconfigured since its
    /// creation.
    pub fn runtime_of(&self, overview: &Overview) -> Runtime {
        let has_containers = match overview.nodes.first() {
            Some(node) => !node.host.is_empty(),
            None => self.catalog.engines(&overview.service).is_some(),
        };
        if self.kubernetes.of(&overview.service.id).is_some() {
            Runtime::Kubernetes
        } else if has_containers {
            Runtime::Docker
        } else {
            Runtime::Local
        }
    }

    /// Checks that nodes of `plan` can run on `runtime`.
    ///
    /// # Errors
    /// Fails with [`Error::Invalid`] if the plan is too large for the host, or is not valid in
    /// Kubernetes.
    pub fn check_size(&self, plan: &Plan, runtime: Runtime) -> Result<(), Error> {
        if runtime == Runtime::Kubernetes {
            return kubernetes::check_plan(plan);
        }
        let checked = self.provider.check_size(plan, runtime == Runtime::Docker);
        checked.map_err(|why| Error::Invalid(format!("plan {} does not fit: {why}", plan.id)))
    }

    /// Returns notes for the user on which plan limits and guarantees the provider enforces.
    fn limits(&self, containers: bool) -> Vec<String> {
        let limits = self.provider.limits(containers).iter();
        limits.map(ToString::to_string).collect()
    }

    /// Subscribes to a counter that increases whenever displayed state changes.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    /// The number of subscribers to [`Console::changes`].
    pub fn followers(&self) -> usize {
        self.changed.receiver_count()
    }

    /// A service with its last observed status.
    fn overview(&self, id: &str) -> Result<Overview, Error> {
        Ok(self.overview_of(self.service(id)?))
    }

    /// Combines a service's desired state from the database with its cached status.
    fn overview_of(&self, service: Service) -> Overview {
        match self.status_cache.status(&service.id) {
            Some(CachedStatus {
                overview,
                is_restoring,
            }) => {
                // The reconciler may not have seen the latest change yet.
                let before = &overview.service;
                let now = &service;
                let has_pending_change = before.plan != now.plan
                    || before.memory_mib != now.memory_mib
                    || before.restore != now.restore
                    || before.release != now.release;
                let is_deleting = service.wanted == DesiredState::Gone;
                let blocker = is_deleting.then(|| self.deletion_blocker(&service.id));
                let blocked = blocker
                    .flatten()
                    .map(|cause| deletion::blocked_text(&service.id, &cause));

                Overview {
                    health: match (service.wanted, overview.health) {
                        (DesiredState::Gone, _) => Health::Deleting,
                        (_, Health::Running) if has_pending_change => Health::Changing,
                        (_, health) => health,
                    },
                    doing: match (overview.doing.as_str(), self.imports.of(&service.id)) {
                        _ if blocked.is_some() => blocked.unwrap_or_default(),
                        ("", Some(i)) => format!("importing from {}: {}", i.source, i.said),
                        ("", None) => String::new(),
                        // A killed restore can leave a stale progress file, so read it only during
                        // a restore.
                        (doing, _) if is_restoring => {
                            match self.provider.restored_so_far(&service.id) {
                                Some(progress) => format!("{doing}: {progress}"),
                                None => doing.to_string(),
                            }
                        }
                        (doing, _) => doing.to_string(),
                    },
                    forks: self.forks_of(&service.id),
                    service,
                    ..overview
                }
            }
            None => unobserved(service),
        }
    }

    /// Returns the nodes and connection details of a service, in Kubernetes or elsewhere.
    fn deployment(&self, id: &str) -> anyhow::Result<Option<Deployment>> {
        match self.kubernetes.of(id) {
            Some(remote) => Ok(remote.deployment()),
            None => self.provider.place(id),
        }
    }

    fn service(&self, id: &str) -> Result<Service, Error> {
        let found = self.store.service(id)?;
        found.ok_or_else(|| Error::NoService(id.to_string()))
    }

    /// A service's deployment and its primary node.
    fn primary(&self, id: &str) -> Result<(Deployment, DeployedNode), Error> {
        let overview = self.overview(id)?;
        let primary = overview.nodes.iter().find(|n| n.role == "primary");
        let reason = match overview.service.wanted {
            DesiredState::Off => "the service has no primary, because it is powered off",
            _ => "the service has no primary",
        };
        let primary = primary.ok_or_else(|| Error::Conflict(reason.into()))?;
        let deployment = self.deployment(id)?;
        let found = deployment.and_then(|deployment| {
            let node = deployment
                .nodes
                .iter()
                .find(|n| n.id == primary.id)?
                .clone();
            Some((deployment, node))
        });
        found.ok_or_else(|| Error::Conflict("the primary node no longer exists".into()))
    }

    /// Connects to a node's Admin service.
    async fn admin_client(
        &self,
        id: &str,
        view: &Topology,
        node: u64,
    ) -> anyhow::Result<grpc::Client> {
        let deployment = self
            .provider
            .place(id)?
            .context("the service is not deployed")?;
        let peer = view.nodes.get(&node).context("the primary is unknown")?;
        reconciler::connect(&deployment, &peer.address.peer, node).await
    }

    /// An organization's event counts by kind since the console started. The main organization gets
    /// the totals of all organizations.
    fn event_counts_of(&self, org: &str) -> BTreeMap<String, u64> {
        let mut kinds = BTreeMap::<String, u64>::new();
        for ((owner, kind), count) in self.event_counts.lock().iter() {
            if org == auth::MAIN || owner == org {
                *kinds.entry(kind.clone()).or_default() += count;
            }
        }
        kinds
    }

    /// When a service's log was last archived, Unix milliseconds.
    fn archived_ms(&self, id: &str) -> anyhow::Result<Option<i64>> {
        let at = self.store.setting(&format!("archived/{id}"))?;
        Ok(at.and_then(|t| t.parse().ok()).filter(|at| *at > 0))
    }

    /// Deletes the setting of a finished task, so that a restarted console does not resume it.
    fn forget_task(&self, setting: &str) {
        if let Err(error) = self.store.unset(setting) {
            tracing::error!(%error, setting, "cannot mark a task as done; a restart repeats it");
        }
    }
}

/// Returns a placeholder overview for a service whose status has not been observed yet.
fn unobserved(service: Service) -> Overview {
    Overview {
        service,
        health: Health::Starting,
        doing: String::new(),
        connection: None,
        nodes: Vec::new(),
        limits: Vec::new(),
        left: Vec::new(),
        forks: Vec::new(),
        archive_due: false,
        segment_due: false,
    }
}

/// Installs the process-wide rustls crypto provider, which HTTP clients need, unless one is already
/// installed.
fn install_crypto_provider() {
    let _ =
        rustls::crypto::CryptoProvider::install_default((*pontoon_net::tls::provider()).clone());
}

fn new_id() -> String {
    format!("s-{:010x}", rand::random::<u64>() >> 24)
}

fn checked_name(name: &str) -> Result<String, Error> {
    let name = name.trim();
    let length = name.chars().count();
    if !(1..=60).contains(&length) || name.chars().any(char::is_control) {
        return Err(Error::Invalid(format!(
            "invalid name ({length} characters): a name must have 1 to 60 characters and cannot \
             contain line breaks or other control characters"
        )));
    }
    Ok(name.to_string())
}

/// Returns the current Unix time in milliseconds.
fn now_ms() -> i64 {
    let since = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    i64::try_from(since.as_millis()).unwrap_or(i64::MAX)
}
