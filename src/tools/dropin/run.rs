//! The steps of the server's startup, in order.
//!
//! Invariant: everything that can be refused without reading the data is refused before the server
//! becomes a daemon, while the error still reaches the terminal.

use std::convert::Infallible;
use std::fs::File;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use anyhow::{Context, anyhow};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot, watch};

use pontoon_common::{memory, telemetry};
use pontoon_keyspace::rdb::target::Loader;
use pontoon_net::tls::check;
use pontoon_net::tls::files::Pair;
use pontoon_raft::group::Group;
use pontoon_server::Server;
use pontoon_server::dropin::{Process, Request, Saves};

use crate::config::Config;
use crate::control::{self, Control, Signals};
use crate::directory::{self, Directory, EarlierServer};
use crate::env::{self, ServerEnv};
use crate::members::network::{self, Network, Prober};
use crate::members::{self, Membership, checks, recovery};
use crate::opening::Opening;
use crate::ports::{Gate, Ports};
use crate::redis_files::{RedisFiles, Source};
use crate::save::Saver;
use crate::service_manager::ServiceManager;
use crate::{adopt, sizing};

/// The log filters of a member and of a single server. The omitted lines describe a managed node.
const MEMBER_LOG: &str = "info,pontoon_node::lifecycle=warn,pontoon_raft::join_guard=warn,\
    pontoon_net::tls::files=warn";
const SINGLE_LOG: &str = "info,pontoon_node=warn,pontoon_raft=warn,pontoon_wal=warn";
/// How often a node that must adopt files checks whether it has become the primary.
const ELECTION_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// What the server has acquired before it starts its threads.
struct Startup {
    config: Arc<Config>,
    ports: Ports,
    manager: ServiceManager,
    secret: Option<String>,
    /// The files that Redis would load.
    source: Option<Source>,
}

/// Runs the server until it stops.
pub(crate) fn run(config: Config) -> anyhow::Result<()> {
    start_logging(&config)?;
    let has_log_file = config.path("logfile").is_some();
    let result = start(Arc::new(config));
    match &result {
        Ok(()) => tracing::info!("Pontoon is now ready to exit"),
        Err(error) if has_log_file => tracing::error!("{error:#}"),
        Err(_) => {}
    }
    result
}

fn start_logging(config: &Config) -> anyhow::Result<()> {
    let filter = if config.members.is_empty() {
        SINGLE_LOG
    } else {
        MEMBER_LOG
    };
    let log_file = config.path("logfile").map(Path::to_path_buf);
    telemetry::start_like_redis(filter, log_file).context("logfile")?;
    if !config.setting("loglevel").is_empty() {
        telemetry::set_level(config.setting("loglevel"));
    }
    Ok(())
}

fn start(config: Arc<Config>) -> anyhow::Result<()> {
    check_certificate(&config)?;
    let secret_file = config.path("pontoon-secret-file");
    let secret = secret_file
        .filter(|_| !config.members.is_empty())
        .map(network::read_secret);
    let secret = secret.transpose().context("pontoon-secret-file")?;
    let source = RedisFiles::of(&config).source(config.is_append_only())?;
    let ports = Ports::bind(&config)?;
    let lock = (!config.is_volatile()).then(|| directory::lock(config.text("dir")));
    let lock = lock.transpose()?;

    let manager = ServiceManager::start(&config)?;
    report_configuration(&config);
    memory::set_plan(sizing::memory_mib());

    let startup = Startup {
        config,
        ports,
        manager,
        secret,
        source,
    };
    let runtime = pontoon_term::runtime(pontoon_config::Node::default().raft_threads())?;
    let result = runtime.block_on(startup.serve(lock));
    // A load may still be running, which the next start repeats.
    runtime.shutdown_background();
    result
}

fn check_certificate(config: &Config) -> anyhow::Result<()> {
    if config.port("tls-port").is_none() {
        return Ok(());
    }
    let pair = Pair {
        cert: config.text("tls-cert-file").into(),
        key: config.text("tls-key-file").into(),
    };
    check::certificate(&pair.cert).context("tls-cert-file")?;
    check::pair(&pair).context("tls-key-file")?;
    Ok(())
}

fn report_configuration(config: &Config) {
    // Redis's test suite looks for the process id in this form.
    let pid = std::process::id();
    tracing::info!(
        "Pontoon {} is starting with PID: {pid}",
        env!("CARGO_PKG_VERSION")
    );

    if !config.without_effect.is_empty() {
        let names: Vec<_> = config.without_effect.iter().map(String::as_str).collect();
        tracing::info!(
            "These directives have no effect in Pontoon: {}",
            names.join(", ")
        );
    }
    if config.is_volatile() && Path::new(directory::NODE).exists() {
        tracing::warn!(
            "persistence is off, so the data in {}/ is not used",
            directory::ROOT
        );
    }

    let files = RedisFiles::of(config);
    let has_unused_aof = files
        .all_sources()
        .iter()
        .any(|source| source.is_append_only);
    if has_unused_aof && !config.is_append_only() {
        tracing::warn!("appendonly is off, so the append-only file is neither read nor updated");
    }
}

impl Startup {
    async fn serve(self, lock: Option<File>) -> anyhow::Result<()> {
        let mut signals = Signals::install()?;
        let gate = Gate::default();
        self.ports.serve(&gate)?;
        self.manager.notify("STATUS=Loading the data");
        tracing::info!("Server initialized");

        let (directory, network) = match lock {
            Some(lock) => self.open_directory(lock).await.map(|(d, n)| (Some(d), n))?,
            None => (None, None),
        };
        let (sender, requests) = mpsc::channel(control::REQUESTS_MAX);
        let env = ServerEnv {
            system: Default::default(),
            config: self.config.clone(),
            process: Arc::new(self.process(sender)),
            maxclients: sizing::maxclients(self.config.text("maxclients").parse()?) as usize,
            network,
            pool: Default::default(),
            node: Default::default(),
        };
        let node_config = env::node_config(&self.config, directory.as_deref());
        let mut running = Running {
            startup: &self,
            env: &env,
            gate,
            directory,
            signals: &mut signals,
        };

        if running.directory.is_none() {
            let extras = Default::default();
            let server = pontoon_node::volatile::start(&env, &node_config, &extras).await?;
            return running.serve(server, None, requests).await;
        }

        let (stop, stopping) = oneshot::channel::<()>();
        let stopping = async { stopping.await.unwrap_or_default() };
        let node = pontoon_node::run_with_extras(&env, node_config, Default::default(), stopping);
        let mut node = std::pin::pin!(async { node.await.map_err(explain_node_error) });
        let (group, server) = tokio::select! {
            result = &mut node => return result,
            _ = running.signals.next() => {
                tracing::warn!("stopped while loading, so Redis's files were not updated");
                return Ok(());
            }
            started = env.node.wait() => started.clone(),
        };

        let result = tokio::select! {
            result = &mut node => return result,
            result = running.serve(server, Some(group), requests) => result,
        };
        drop(stop);
        result.and(node.await)
    }

    /// Opens the server's own directory. A member first asks the other hosts what they have.
    async fn open_directory(
        &self,
        lock: File,
    ) -> anyhow::Result<(Arc<Directory>, Option<Arc<Network>>)> {
        // Replaying an append-only file needs temporary files, and /tmp may be read-only.
        let _ = tempfile::env::override_temp_dir(Path::new(directory::ROOT));
        let state = directory::read_state()?;

        let prober = self.secret.clone().map(Prober::new).transpose()?;
        let answers = match &prober {
            Some(prober) => prober.probe(&self.config.members).await,
            None => Vec::new(),
        };
        checks::check_before_start(state.as_ref(), self.source.is_some(), &answers)?;

        let taken = members::known_ids(&answers);
        let directory = tokio::task::block_in_place(|| {
            let source = self.source.clone();
            let directory = Directory::open(lock, state, source, prober.is_some(), &taken)?;
            // A group that has a primary needs no recovery, which would split it.
            let token = self.config.text("pontoon-recover");
            let has_primary = members::has_primary(&answers);
            recovery::recover_if_asked(&directory, if has_primary { "" } else { token })?;
            anyhow::Ok(Arc::new(directory))
        })?;

        let node_id = directory.state().node_id;
        let network = prober.map(|prober| Network::start(prober, node_id));
        Ok((directory, network.transpose()?))
    }

    fn process(&self, requests: mpsc::Sender<Request>) -> Process {
        let config = &self.config;
        let file = config.file.as_ref().map(|path| path.display().to_string());
        let explains_debug = !config.disabled.contains("debug");
        Process {
            parameters: config.parameters.clone(),
            config_file: file.unwrap_or_default(),
            password: Mutex::new(config.password.clone()),
            is_protected: AtomicBool::new(true),
            is_volatile: config.is_volatile(),
            follows_appendfsync: AtomicBool::new(false),
            allows_local_debug: config.text("enable-debug-command") == "local",
            explains_debug,
            saves: Mutex::new(Saves {
                last_success_s: control::unix_seconds(),
                ..Saves::default()
            }),
            requests,
        }
    }
}

/// Adds advice to the error of a node, unless its cause is not in the node's files.
fn explain_node_error(error: anyhow::Error) -> anyhow::Error {
    use std::io::ErrorKind::{AddrInUse, AddrNotAvailable, PermissionDenied, StorageFull};
    let kind = error.root_cause().downcast_ref().map(std::io::Error::kind);
    if let Some(AddrInUse | AddrNotAvailable | PermissionDenied | StorageFull) = kind {
        return error;
    }

    let root = directory::ROOT;
    anyhow!(
        "{error:#}. If the files in {root}/ are corrupt, move that directory away: a single server \
         then loads its last save, and a member with an empty `dir` receives the group's data"
    )
}

/// A server whose node has started.
struct Running<'a> {
    startup: &'a Startup,
    env: &'a ServerEnv,
    gate: Gate,
    /// `None` for a server without a log and a store.
    directory: Option<Arc<Directory>>,
    signals: &'a mut Signals,
}

impl Running<'_> {
    /// Adopts Redis's files, opens the ports and serves requests until the server must exit.
    async fn serve(
        &mut self,
        server: Arc<Server>,
        group: Option<Arc<Group>>,
        requests: mpsc::Receiver<Request>,
    ) -> anyhow::Result<()> {
        let config = &self.startup.config;
        let adopting = adopt_files(self.startup, &server, self.directory.clone());
        let earlier_server = tokio::select! {
            adopted = adopting => adopted?,
            _ = self.signals.next() => return Ok(()),
        };

        let saver = Saver {
            server: server.clone(),
            files: RedisFiles::of(config),
            directory: self.directory.clone(),
            earlier_server,
            is_cancelled: AtomicBool::new(false),
        };
        let process = &self.env.process;
        let control = Control::new(config.clone(), process.clone(), saver, group.clone());

        let (size, sizes) = watch::channel(config.members.len());
        let node = group.clone().zip(self.directory.clone());
        let opening = Opening::new(
            config.clone(),
            process.clone(),
            server.clone(),
            group,
            sizes,
        );
        let result = tokio::select! {
            result = control.run(requests, self.signals) => result,
            Err(error) = maintain_group(self.env, node, &size) => Err(error),
            Err(error) = open(self.startup, self.env, &server, &self.gate, opening) => Err(error),
        };
        self.startup.manager.notify("STOPPING=1");
        result
    }
}

/// Loads Redis's files if the node is new, and returns what is known of the server that wrote them.
async fn adopt_files(
    startup: &Startup,
    server: &Arc<Server>,
    directory: Option<Arc<Directory>>,
) -> anyhow::Result<EarlierServer> {
    let config = startup.config.clone();
    let source = match &directory {
        Some(directory) => directory.to_adopt.clone(),
        None => startup.source.clone(),
    };
    let Some(source) = source else {
        let recorded = directory.and_then(|directory| directory.state().earlier_server);
        return Ok(recorded.unwrap_or(EarlierServer {
            rdb_version: Loader::unknown(config.is_valkey).version,
            is_valkey: config.is_valkey,
            has_single_aof: false,
        }));
    };

    while !server.engine.leading() {
        tokio::time::sleep(ELECTION_POLL_INTERVAL).await;
    }
    let server = server.clone();
    let load = move || {
        let earlier_server = adopt::load(&server, &config, &source)?;
        if let Some(directory) = directory {
            directory.finish_adoption(&RedisFiles::of(&config), earlier_server)?;
        }
        Ok(earlier_server)
    };
    tokio::task::spawn_blocking(load).await?
}

async fn maintain_group(
    env: &ServerEnv,
    node: Option<(Arc<Group>, Arc<Directory>)>,
    size: &watch::Sender<usize>,
) -> anyhow::Result<Infallible> {
    match (node, env.network.clone()) {
        (Some((group, directory)), Some(network)) => {
            let membership = Membership::new(env.config.clone(), group, network, directory);
            return membership.run(size).await;
        }
        (Some((group, directory)), None) => members::require_no_group(&group, &directory).await?,
        (None, _) => {}
    }
    std::future::pending().await
}

/// Opens the ports once the configuration is in force, and then keeps it in force.
async fn open(
    startup: &Startup,
    env: &ServerEnv,
    server: &Server,
    gate: &Gate,
    mut opening: Opening,
) -> anyhow::Result<Infallible> {
    opening.wait_until_ready().await?;
    gate.send_replace(env.pool.get().cloned());

    let is_exposed = startup.config.setting("protected-mode") == "no";
    if is_exposed && server.users.load().open() {
        tracing::warn!("every client that can reach this server may use it; set requirepass");
    }
    for kind in startup.ports.kinds() {
        tracing::info!("Ready to accept connections {kind}");
    }
    startup
        .manager
        .notify("STATUS=Ready to accept connections\nREADY=1");

    opening.maintain().await;
    std::future::pending().await
}
