//! The released form of `Console`, and the functions that take one or its database.

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use tokio::net::TcpListener;
use tokio::sync::watch;

use pontoon_console_backups::{Archives, adopt_archive, schedule};
use pontoon_console_controller::auth::{self, Refused};
use pontoon_console_controller::dns::{self, DnsServer};
use pontoon_console_controller::proxy::ClientAddress;
use pontoon_console_controller::{ConsoleConfig, Integrations, acme};
use pontoon_console_provisioning::Error;
use pontoon_console_provisioning::catalog::{CATALOG, Catalog, Plan, Runtime};
use pontoon_console_provisioning::provider::{self, DiscoveredService, Provider, ProviderConfig};
use pontoon_console_service_state::webhooks::Hooks;
use pontoon_control::model::{Overview, Principal};

use crate::store::Store;

/// A running console, with support for Kubernetes regions.
pub struct Console {
    current: Arc<pontoon_console_controller::Console>,
    /// Shared by [`keep_certificate`] and the DNS server.
    challenges: Arc<acme::Challenges>,
}

impl Console {
    /// Opens the console in `dir` and resumes managing its services.
    ///
    /// # Errors
    /// Fails if the database, the catalog or another file in `dir` cannot be used.
    pub fn open(
        dir: &Path,
        archives: Archives,
        hooks: Hooks,
        dns: Option<dns::Options>,
        config: &ProviderConfig,
    ) -> anyhow::Result<Arc<Console>> {
        let provider = provider::local(dir.join("services"), config)?;
        let engines = config.engines.as_deref();
        Console::with_provider(dir, archives, hooks, dns, engines, provider)
    }

    /// Like [`Console::open`], with services run by `provider`. `engines` is the file of Docker
    /// hosts for regions that have none of their own.
    pub fn with_provider(
        dir: &Path,
        archives: Archives,
        hooks: Hooks,
        dns: Option<dns::Options>,
        engines: Option<&Path>,
        provider: Arc<dyn Provider>,
    ) -> anyhow::Result<Arc<Console>> {
        let catalog = dir.join(CATALOG);
        Console::with_catalog(dir, &catalog, archives, hooks, dns, engines, provider)
    }

    /// Like [`Console::with_provider`], with the catalog in the file `catalog`.
    pub fn with_catalog(
        dir: &Path,
        catalog: &Path,
        archives: Archives,
        hooks: Hooks,
        dns: Option<dns::Options>,
        engines: Option<&Path>,
        provider: Arc<dyn Provider>,
    ) -> anyhow::Result<Arc<Console>> {
        let config = ConsoleConfig {
            disk_key: None,
            dir,
            catalog,
            engines,
            archives,
            hooks,
            zone: dns.map(|options| options.zone),
            provider,
        };
        let integrations = Integrations {
            kubernetes: Some(pontoon_console_kubernetes::INTEGRATION),
            ..Integrations::default()
        };
        let console = Arc::new(Console {
            current: pontoon_console_controller::Console::open(config, &integrations)?,
            challenges: Arc::default(),
        });

        // A released console lives as long as the runtime, so callers may keep only a `Weak`.
        let owner = console.clone();
        tokio::spawn(async move {
            let _owner = owner;
            std::future::pending::<()>().await;
        });
        Ok(console)
    }

    pub(crate) fn current(&self) -> &Arc<pontoon_console_controller::Console> {
        &self.current
    }

    /// The available plans, regions and releases.
    pub fn catalog(&self) -> &Catalog {
        self.current.catalog()
    }

    /// The runtime of new services in this region.
    pub fn runtime(&self, cloud: &str, region: &str) -> Runtime {
        self.current.services.runtime(cloud, region)
    }

    /// The runtime of an existing service.
    pub fn runtime_of(&self, overview: &Overview) -> Runtime {
        self.current.services.runtime_of(overview)
    }

    /// Checks that nodes of `plan` can run on `runtime`.
    pub fn check_size(&self, plan: &Plan, runtime: Runtime) -> Result<(), Error> {
        self.current.services.check_size(plan, runtime)
    }

    /// Subscribes to a counter that increases whenever displayed state changes.
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.current.services.changes.subscribe()
    }

    /// The number of subscribers to [`Console::changes`].
    pub fn followers(&self) -> usize {
        self.current.services.changes.followers()
    }
}

/// Serves the console until `stop` completes, then finishes the requests in progress.
pub async fn serve(
    console: Arc<Console>,
    listener: TcpListener,
    tls: Arc<rustls::ServerConfig>,
    stop: impl Future<Output = ()> + Send + 'static,
) {
    pontoon_console_web::serve(console.current.clone(), listener, tls, Box::pin(stop)).await;
}

/// Authenticates a sign-in attempt from the address `from`. A refused sign-in is the inner error.
pub async fn check_sign_in(
    console: &Arc<Console>,
    from: IpAddr,
    name: &str,
    password: &str,
) -> anyhow::Result<Result<Principal, Refused>> {
    let client = ClientAddress::exact(from);
    console
        .current
        .auth
        .check_client(client, name, password)
        .await
}

/// Creates the first account and the API token file in `dir`, if they do not exist.
pub fn prepare_accounts(store: &Store, dir: &Path) -> anyhow::Result<()> {
    auth::prepare(store.current(), dir)
}

/// Starts a browser session, and returns its cookie.
pub fn begin_session(store: &Store, principal: &Principal) -> anyhow::Result<String> {
    auth::begin(store.current(), principal)
}

/// Finds and records the archive of an adopted service.
pub async fn adopt_backups(console: Arc<Console>, found: DiscoveredService) {
    adopt_archive(console.current.backups.clone(), found).await;
}

/// Backs up the service `id` until it is deleted.
pub async fn keep_backups(console: Arc<Console>, id: String) {
    schedule::keep(console.current.backups.clone(), id).await;
}

/// Runs the periodic tasks that belong to no single service.
pub async fn schedule_backups(console: Arc<Console>) {
    let current = &console.current;
    schedule::schedule(current.backups.clone(), current.admin.users.clone()).await;
}

/// Obtains and renews the services' certificate from an ACME server.
pub async fn keep_certificate(console: Weak<Console>, dir: PathBuf, options: acme::Options) {
    let Some(console) = console.upgrade() else {
        return;
    };
    let events = console.current.events.clone();
    let challenges = console.challenges.clone();
    (pontoon_console_acme::INTEGRATION.keep)(events, challenges, dir, options).await;
}

/// A running DNS server, which stops when dropped.
pub struct Dns(Box<dyn DnsServer>);

impl Dns {
    /// Starts to answer queries for the services of `console`.
    pub async fn start(options: &dns::Options, console: &Arc<Console>) -> anyhow::Result<Dns> {
        let status_cache = console.current.services.status_cache.clone();
        let challenges = console.challenges.clone();
        let start = pontoon_console_dns::INTEGRATION.start;
        start(options.clone(), status_cache, challenges)
            .await
            .map(Dns)
    }

    /// Stops the server after it has answered the queries in progress.
    pub async fn stop(self) {
        self.0.stop().await;
    }
}

/// Validates a zone name and converts it to lower case without a trailing dot.
pub fn zone(text: &str) -> Result<String, String> {
    (pontoon_console_dns::INTEGRATION.parse_zone)(text).map_err(|error| error.to_string())
}

/// The responses to pending ACME challenges.
#[derive(Default)]
pub struct Challenges(acme::Challenges);

impl Challenges {
    /// The TXT records of `_acme-challenge` in the zone.
    pub fn texts(&self) -> Vec<String> {
        self.0.texts()
    }
}

/// The forks that are being created. No release gave this type a method or a public field.
#[derive(Default)]
pub struct Forks {
    _private: (),
}
