//! The console: creates services, monitors and repairs them, and serves the web UI and REST API.
//!
//! - `db` stores the desired state, `provider` runs the services, and `reconciler` carries out the
//!   planner's steps.
//! - `kubernetes` takes the place of those two for services that an operator runs.
//! - `backups`, `forks` and `quorum_loss` archive, restore, fork and recover services.
//! - `deleted` keeps deleted services restorable for their grace period.
//! - `inside` and `imports` inspect and change what a service holds.
//! - `alerts`, `availability`, `events`, `metrics_history` and `webhooks` report on services.
//! - `dns` is the DNS server, and `acme` obtains public certificates.
//! - `auth` authenticates callers, `operations` authorizes them, and `web` serves HTTP.
//!
//! The console is not on the path of any client request or any decision of the nodes. Services keep
//! running and fail over without it.

pub mod acme;
pub mod alerts;
pub mod auth;
mod availability;
pub mod backups;
pub mod catalog;
pub mod db;
pub mod deleted;
pub mod dns;
mod durability;
mod events;
pub mod forks;
pub mod imports;
pub mod inside;
mod kubernetes;
pub mod limits;
pub mod metrics_history;
pub mod operations;
pub mod provider;
mod quorum_loss;
mod reconciler;
pub mod web;
pub mod webhooks;
mod workload;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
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

/// What was asked for cannot be.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// There is no such service.
    #[error("service {0} was not found")]
    NoService(String),
    /// There is no such member, token or organization.
    #[error("{0}")]
    Missing(String),
    /// It is not valid.
    #[error("{0}")]
    Invalid(String),
    /// Whoever asks may not do that.
    #[error("{0}")]
    Forbidden(String),
    /// It is not possible now.
    #[error("{0}")]
    Conflict(String),
    /// Something failed here.
    #[error("{0:#}")]
    Failed(#[from] anyhow::Error),
}

/// Where services run that the catalog says nothing of.
#[derive(Debug, Clone)]
pub struct ProviderConfig {
    /// The address that their gateways listen at.
    pub bind: IpAddr,
    /// The `--service-*` flags: the host that clients use, and the operator's certificate for it.
    /// If empty, services use certificates of their own.
    pub certificate: Vec<String>,
    /// The absolute path of a file of Docker engines, if they are containers.
    pub engines: Option<PathBuf>,
}

/// The console: what pages and API call.
pub struct Console {
    store: Store,
    catalog: Catalog,
    provider: Arc<dyn Provider>,
    kubernetes: Kubernetes,
    board: reconciler::StatusCache,
    changed: reconciler::Changed,
    guard: auth::LoginThrottle,
    archives: Archives,
    /// How many events were noted since it began, by organization and kind.
    noted: parking_lot::Mutex<BTreeMap<(String, String), u64>>,
    hooks: webhooks::Hooks,
    imports: imports::Imports,
    /// Ports of services that are being made and are not in the store yet.
    reserved: parking_lot::Mutex<BTreeSet<u16>>,
    /// Its name server, if it has one.
    dns: Option<dns::Options>,
    /// Whose turn it is to be backed up.
    backing_up: backups::Turns,
    /// Services that are being made and are not in the store yet.
    forks: forks::Forks,
    /// What an ACME server is shown.
    proofs: Arc<acme::Challenges>,
    /// What archives held when they were last read.
    read: backups::Read,
    /// Turns to look into a service, whose answer may be large.
    looks: Semaphore,
    history: metrics_history::History,
    /// What the primary of each service last reported.
    durabilities: parking_lot::Mutex<BTreeMap<String, DurabilityStatus>>,
}

impl Console {
    /// Opens the console of `dir`, and goes on with all its services.
    ///
    /// # Errors
    /// When something in `dir` cannot be used.
    pub fn open(
        dir: &Path,
        archives: Archives,
        hooks: webhooks::Hooks,
        dns: Option<dns::Options>,
        ground: &ProviderConfig,
    ) -> anyhow::Result<Arc<Console>> {
        let provider = provider::local(dir.join("services"), ground)?;
        Console::with_provider(
            dir,
            archives,
            hooks,
            dns,
            ground.engines.as_deref(),
            provider,
        )
    }

    /// Like [`Console::open`], with services run by `provider`. `engines` is the file of Docker
    /// hosts for regions that have none of their own.
    ///
    /// # Errors
    /// When the database, the catalog or another file in `dir` cannot be used.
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
    /// The same.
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
            board: reconciler::StatusCache::default(),
            changed: watch::Sender::new(0),
            guard: auth::LoginThrottle::new()?,
            archives,
            noted: Default::default(),
            hooks,
            imports: Default::default(),
            reserved: Default::default(),
            dns,
            backing_up: Default::default(),
            forks: Default::default(),
            proofs: Default::default(),
            read: Default::default(),
            looks: Semaphore::new(limits::LOOKS_MAX),
            history: metrics_history::History::new(dir.join("metrics")),
            durabilities: parking_lot::Mutex::default(),
        });
        console.start_webhooks()?;
        console.adopt()?;
        console.history.retain(&console.store.services()?);
        for mut service in console.store.services()? {
            if console.store.is_in_kubernetes(&service.id)? {
                kubernetes::keep(&console, service);
                continue;
            }
            // Made before a service had a memory of its own.
            if service.memory_mib == 0
                && let Some(plan) = console.catalog.plan(&service.plan)
            {
                service.memory_mib = plan.memory_mib;
                let id = &service.id;
                let memory = plan.memory_mib;
                console.store.set_plan(id, &service.plan, memory)?;
            }
            reconciler::keep(console.clone(), service);
        }
        console.resume_forks()?;
        console.kubernetes.start(&console);
        tokio::spawn(backups::schedule(console.clone()));
        Ok(console)
    }

    /// Takes over services that are there and that the database does not know: it was lost, or something else made them.
    fn adopt(self: &Arc<Self>) -> anyhow::Result<()> {
        let known = self.store.services()?;
        for found in self.provider.found()? {
            if known.iter().any(|s| s.id == found.id) {
                continue;
            }
            let kept = match self.adopt_fork(&found) {
                Ok(true) => continue,
                Ok(false) => self.store.adopt(&found, auth::MAIN, now_ms()),
                Err(error) => Err(error),
            };
            if let Err(error) = kept {
                // Another may have its port. The services that are known are served all the same.
                tracing::error!(service = found.id, "cannot adopt the service: {error:#}");
                continue;
            }
            let releases = self.catalog.releases.iter();
            let release = releases
                .rev()
                .find(|r| r.begins(found.containers) == found.program);
            // Where it is none of the catalog's it is not known, and stays.
            let release = release.map_or("", |r| &r.id);
            self.store.set_release(&found.id, release, true)?;
            let text = format!("adopted the existing service {}", found.id);
            self.note(Some(&found.id), "adopted", &text);
            tokio::spawn(backups::adopt(self.clone(), found));
        }
        Ok(())
    }

    /// Whether one more service is taken.
    fn has_room(&self) -> Result<(), Error> {
        match self.store.services()?.len() {
            count if count >= limits::SERVICES_MAX => Err(Error::Conflict(format!(
                "the console has reached its limit of {count} services; delete one first"
            ))),
            _ => Ok(()),
        }
    }

    /// A port that no service has or is to have; what is to be noted with it is done before another is given one.
    fn free_port(
        &self,
        taken: &[u16],
        note: impl FnOnce(u16, &mut BTreeSet<u16>),
    ) -> anyhow::Result<u16> {
        let mut reserved = self.reserved.lock();
        let taken: Vec<u16> = taken.iter().chain(reserved.iter()).copied().collect();
        let port = self.provider.port(&taken)?;
        note(port, &mut reserved);
        Ok(port)
    }

    /// What can be chosen.
    pub fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    /// What runs the nodes of a new service in this region.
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

    /// What runs the nodes of an existing service, whose region may have changed since.
    pub fn runtime_of(&self, seen: &Overview) -> Runtime {
        let has_containers = match seen.nodes.first() {
            Some(node) => !node.host.is_empty(),
            None => self.catalog.engines(&seen.service).is_some(),
        };
        if self.kubernetes.of(&seen.service.id).is_some() {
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
    /// [`Error::Invalid`], with the reason.
    pub fn check_size(&self, plan: &Plan, runtime: Runtime) -> Result<(), Error> {
        if runtime == Runtime::Kubernetes {
            return kubernetes::check_plan(plan);
        }
        let checked = self.provider.check_size(plan, runtime == Runtime::Docker);
        checked.map_err(|why| Error::Invalid(format!("plan {} does not fit: {why}", plan.id)))
    }

    /// What of a plan is not held to where services run.
    fn limits(&self, containers: bool) -> Vec<String> {
        let limits = self.provider.limits(containers).iter();
        limits.map(ToString::to_string).collect()
    }

    /// Rung whenever anything changes that is shown.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    /// How many follow those changes.
    pub fn followers(&self) -> usize {
        self.changed.receiver_count()
    }

    /// One service as last seen.
    fn overview(&self, id: &str) -> Result<Overview, Error> {
        Ok(self.as_seen(self.service(id)?))
    }

    /// As on the board; what is wanted is the store's word.
    fn as_seen(&self, service: Service) -> Overview {
        match self.board.status(&service.id) {
            Some(CachedStatus {
                overview: seen,
                is_restoring,
            }) => {
                // What is wanted anew the keeper has not looked at yet.
                let before = &seen.service;
                let now = &service;
                let anew = before.plan != now.plan
                    || before.memory_mib != now.memory_mib
                    || before.restore != now.restore
                    || before.release != now.release;
                Overview {
                    health: match (service.wanted, seen.health) {
                        (DesiredState::Gone, _) => Health::Deleting,
                        (_, Health::Running) if anew => Health::Changing,
                        (_, health) => health,
                    },
                    doing: match (seen.doing.as_str(), self.imports.of(&service.id)) {
                        ("", Some(i)) => format!("importing from {}: {}", i.source, i.said),
                        ("", None) => String::new(),
                        // Progress that a killed restore left behind says nothing about other work.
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
                    ..seen
                }
            }
            None => unobserved(service),
        }
    }

    /// The nodes and connection details of a service, wherever it runs.
    fn place(&self, id: &str) -> anyhow::Result<Option<Deployment>> {
        match self.kubernetes.of(id) {
            Some(remote) => Ok(remote.deployment()),
            None => self.provider.place(id),
        }
    }

    fn service(&self, id: &str) -> Result<Service, Error> {
        let found = self.store.service(id)?;
        found.ok_or_else(|| Error::NoService(id.to_string()))
    }

    /// Where a service's primary is.
    fn primary(&self, id: &str) -> Result<(Deployment, DeployedNode), Error> {
        let seen = self.overview(id)?;
        let primary = seen.nodes.iter().find(|n| n.role == "primary");
        let primary =
            primary.ok_or_else(|| Error::Conflict("the service has no primary".into()))?;
        let place = self.place(id)?;
        let found = place.and_then(|place| {
            let node = place.nodes.iter().find(|n| n.id == primary.id)?.clone();
            Some((place, node))
        });
        found.ok_or_else(|| Error::Conflict("the primary node no longer exists".into()))
    }

    /// A node's Admin service.
    async fn operator(&self, id: &str, view: &Topology, node: u64) -> anyhow::Result<grpc::Client> {
        let place = self
            .provider
            .place(id)?
            .context("the service is not deployed")?;
        let seen = view.nodes.get(&node).context("the primary is unknown")?;
        reconciler::connect(&place, &seen.address.peer, node).await
    }

    /// How many events of an organization were noted since it began, by kind; the first one, whose console it is, is told of all.
    fn noted_kinds(&self, org: &str) -> BTreeMap<String, u64> {
        let mut kinds = BTreeMap::<String, u64>::new();
        for ((of, kind), count) in self.noted.lock().iter() {
            if org == auth::MAIN || of == org {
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

    /// Forgets the setting of something that was under way and has ended: until then the next console goes on with it.
    fn ended(&self, setting: &str) {
        if let Err(error) = self.store.unset(setting) {
            tracing::error!(%error, setting, "cannot mark a task as done; a restart repeats it");
        }
    }
}

/// The overview of a service of which nothing is known yet.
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

/// Sets the process's default for TLS, which HTTP clients use. An existing default is kept.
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

/// Unix time, milliseconds.
fn now_ms() -> i64 {
    let since = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    i64::try_from(since.as_millis()).unwrap_or(i64::MAX)
}
