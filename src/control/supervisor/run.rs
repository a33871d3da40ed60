//! The supervisor's main loop: starts or adopts a cluster's processes, keeps the status file up to
//! date, and stops the processes on shutdown.
//!
//! `processes.json` lists every running process, so that the next supervisor finds those that
//! outlived a killed one. It adopts a process only if the binary and arguments are the ones it
//! would use itself, and stops the others first. While nodes are replaced for their encryption,
//! the binary may differ.

use std::collections::BTreeMap;
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tracing::Instrument;

use pontoon_admin_client::{Address, Topology, Watcher};
use pontoon_common::fs;
use pontoon_config as config;
use pontoon_net::tls::peer::Credentials;
use pontoon_term::shutdown_signal;

use super::cluster_dir::{self, ClusterDir};
use super::container;
use super::process::{Identity, ProcessSpec, Running};
use super::spec::{Node, Spec, replace};
use super::status_file::{self, StatusFile, gateway_name, node_name};
use super::supervise::{Control, Event, STOP_TIMEOUT, SharedSpec, supervise};
use crate::self_exec::Report;
use crate::{encryption, limits, liveness};

pub(crate) const PROCESSES: &str = "processes.json";
/// The error that is logged while `processes.json` cannot be written.
const SAVE_PROCESSES_FAILED: &str = "cannot update processes.json";
/// How often the cluster directory is checked for changes.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How often the Docker hosts are checked for containers that no longer belong to the cluster.
const SWEEP_INTERVAL: Duration = Duration::from_secs(30);
/// How often certificates are checked for renewal.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(3600);
/// How long a start may go without a primary before a warning is logged.
const SLOW_START: Duration = Duration::from_secs(30);

/// Supervises the cluster until `shutdown` completes, and then stops it. `announce` is called once,
/// with the id of the first primary.
///
/// # Errors
/// Fails if the cluster cannot be started. A process that fails later is restarted.
pub(crate) async fn run_until(
    cluster_dir: ClusterDir,
    announce: impl Fn(u64, &StatusFile),
    shutdown: impl Future<Output = anyhow::Result<()>>,
) -> anyhow::Result<()> {
    tokio::pin!(shutdown);

    // Run all checks before any process is started.
    for warning in crate::preflight::check_files(&cluster_dir.dir, &cluster_dir.spec)? {
        tracing::warn!("{warning}");
    }
    let gateways = gateway_count(&cluster_dir.spec)?;
    let credentials = Credentials::open(&cluster_dir.spec.cluster_id, cluster_dir.credentials())?;
    let password = status_file::password(&cluster_dir)?;
    let after_crash = liveness::exited_uncleanly(&cluster_dir.dir);

    let process_specs = process_specs(&cluster_dir, gateways);
    let mut found = adopt_processes(&cluster_dir, &process_specs).await?;
    if !found.keys().any(|name| name.starts_with("gateway")) {
        check_ports(&cluster_dir.spec)?;
    }
    // Include all adopted processes from the start, so that `processes.json` never omits one.
    let known = |(name, r): (&String, &Running)| (name.clone(), r.identity.clone());
    let pids: BTreeMap<String, Identity> = found.iter().map(known).collect();

    let (events, inbox) = mpsc::channel(limits::MEMBERS_MAX);
    let mut processes = ProcessSet {
        events,
        controls: BTreeMap::new(),
        tasks: JoinSet::new(),
        gateways,
    };
    for process_spec in process_specs {
        let running = found.remove(&process_spec.name);
        processes.start(&cluster_dir, process_spec, running);
    }

    let spec = &cluster_dir.spec;
    let address = |node| Address {
        client: spec.client_addr(node),
        peer: spec.peer_addr(node),
    };
    let nodes = spec.nodes.iter().map(|node| (node.id, address(node)));
    let watch = Watcher::start(credentials, nodes.collect(), false);
    let mut supervisor = Supervisor {
        password,
        cluster_dir,
        gateways,
        topology: watch.view(),
        inbox,
        engines: watch::channel(Vec::new()).1,
        pids,
        written: None,
        announced: false,
        after_crash,
        failures: BTreeMap::new(),
    };

    let result = tokio::select! {
        shutdown = &mut shutdown => shutdown,
        failure = supervisor.run(&mut processes, announce) => failure,
    };

    drop(processes.events);
    for (control, _) in processes.controls.values() {
        let _ = control.send(Control::Stop);
    }

    tracing::info!("stopping the cluster");
    // A second signal aborts the wait.
    let second_signal = shutdown_signal();
    tokio::pin!(second_signal);
    loop {
        tokio::select! {
            next = processes.tasks.join_next() => if next.is_none() { break },
            Some(event) = supervisor.inbox.recv() => supervisor.handle_event(event),
            _ = &mut second_signal => bail!(
                "interrupted by a second signal; run `pontoon cluster stop` to stop the remaining \
                 processes"
            ),
        }
    }

    supervisor.pids.clear();
    supervisor.save_processes()?;
    supervisor.write(false)?;
    tracing::info!("cluster stopped");
    result
}

/// The tasks that keep the processes running, by name.
struct ProcessSet {
    events: mpsc::Sender<Event>,
    controls: BTreeMap<String, (watch::Sender<Control>, SharedSpec)>,
    tasks: JoinSet<()>,
    /// The number of gateways. A plan change does not alter it, because gateways decide at startup
    /// whether they share their port.
    gateways: usize,
}

impl ProcessSet {
    fn start(
        &mut self,
        cluster_dir: &ClusterDir,
        process_spec: ProcessSpec,
        running: Option<Running>,
    ) {
        let restarts = restarts(cluster_dir, &process_spec.name);
        let (control, receiver) = watch::channel(Control::Run(restarts));
        let data_loss_check = cluster_dir.data_loss_check(&process_spec.name);
        let name = process_spec.name.clone();
        let shared = SharedSpec::new(process_spec.into());
        self.controls.insert(name, (control, shared.clone()));
        let events = self.events.clone();
        let task = supervise(shared, data_loss_check, running, events, receiver);
        self.tasks.spawn(task.in_current_span());
    }

    /// Starts added nodes, stops removed ones, and restarts those whose restart was requested.
    /// Every later start of a process uses the current definition.
    fn reconcile(&mut self, cluster_dir: &ClusterDir) {
        let mut process_specs: BTreeMap<String, ProcessSpec> =
            process_specs(cluster_dir, self.gateways)
                .into_iter()
                .map(|p| (p.name.clone(), p))
                .collect();

        self.controls.retain(|name, (control, shared)| {
            let Some(process_spec) = process_specs.remove(name) else {
                if name.starts_with("node") {
                    tracing::info!(name, "stopping a node that was removed from the cluster");
                    let _ = control.send(Control::Stop);
                    return false;
                }
                return true;
            };
            *shared.lock() = process_spec;
            let wanted = Control::Run(restarts(cluster_dir, name));
            control.send_if_modified(|now| std::mem::replace(now, wanted) != wanted);
            true
        });

        for process_spec in process_specs
            .into_values()
            .filter(|p| p.name.starts_with("node"))
        {
            tracing::info!(
                name = process_spec.name,
                "starting a node that was added to the cluster"
            );
            self.start(cluster_dir, process_spec, None);
        }
    }
}

/// The number of restarts that have been requested for the process `name`.
fn restarts(cluster_dir: &ClusterDir, name: &str) -> u64 {
    let node = cluster_dir
        .spec
        .nodes
        .iter()
        .find(|n| node_name(n.id) == name);
    node.map_or(0, |n| n.restarts)
}

fn node_process_spec(cluster_dir: &ClusterDir, node: &Node) -> ProcessSpec {
    let id = node.id;
    let dir = cluster_dir.node_dir(node.id);
    if node.home.is_some() {
        let mut args = vec!["dev".to_string(), "hold".into()];
        args.push(format!("--dir={}", cluster_dir.dir.display()));
        args.push(format!("--node={id}"));
        let set = |(key, value): &(String, String)| format!("--set={key}={value}");
        args.extend(cluster_dir.settings.iter().map(set));
        return ProcessSpec {
            name: node_name(id),
            program: None,
            args,
            variables: Vec::new(),
            output: dir.join("log/printed.log"),
        };
    }

    let mut args = vec![
        "node".to_string(),
        "--config".into(),
        cluster_dir.config_path(id).display().to_string(),
        "--log-file".into(),
        dir.join("log/node.log").display().to_string(),
    ];
    if cluster_dir
        .settings
        .iter()
        .all(|(key, _)| key != "memory_mib")
    {
        // Also pass the size as a flag, so that a running node of another size is not adopted.
        args.push(format!("--memory-mib={}", cluster_dir.spec.memory_of(node)));
    }
    for (key, value) in &cluster_dir.settings {
        args.push(format!("--{}={value}", key.replace('_', "-")));
    }

    let program = cluster_dir.spec.program_of(node);
    ProcessSpec {
        name: node_name(id),
        program: (!program.is_empty()).then(|| program.into()),
        args,
        variables: crate::node_variables::of(&cluster_dir.spec, &cluster_dir.dir),
        output: dir.join("log/printed.log"),
    }
}

/// The specifications of all processes of the cluster, with `count` gateways.
fn process_specs(cluster_dir: &ClusterDir, count: usize) -> Vec<ProcessSpec> {
    let spec = &cluster_dir.spec;
    let nodes = spec.nodes.iter();
    let mut process_specs: Vec<ProcessSpec> =
        nodes.map(|n| node_process_spec(cluster_dir, n)).collect();

    for number in 1..=count {
        let dir = cluster_dir.dir.join("gateway");
        let path = |name: &str| cluster_dir.dir.join(name).display().to_string();
        let listen = |port| SocketAddr::new(spec.bind, port);
        let log = dir.join(format!("gateway-{number}.log"));
        let mut args = vec![
            "gateway".to_string(),
            format!("--listen={}", listen(spec.port)),
            format!("--replica-listen={}", listen(spec.replica_port)),
            format!("--cluster-id={}", spec.cluster_id),
            format!("--ca={}", path("ca.pem")),
            format!("--cert={}", path("gateway.pem")),
            format!("--key={}", path("gateway.key")),
            format!("--proxy-key={}", path(cluster_dir::PROXY_KEY)),
            format!("--log-file={}", log.display()),
        ];

        for node in &spec.nodes {
            let client = spec.client_addr(node);
            let peer = spec.peer_addr(node);
            args.push(format!("--node={}={client},{peer}", node.id));
        }
        if count > 1 {
            args.push("--shared".into());
        }

        let output = dir.join(format!("printed-{number}.log"));
        process_specs.push(ProcessSpec {
            name: gateway_name(number),
            program: None,
            args,
            variables: Vec::new(),
            output,
        });
    }

    if spec.console_port != 0 {
        let dir = cluster_dir.console_dir();
        let mut args = vec![
            "console".into(),
            format!("--dir={}", dir.display()),
            format!("--listen=127.0.0.1:{}", spec.console_port),
            // The console's services listen on the same address as this cluster.
            format!("--bind={}", spec.bind),
            format!("--log-file={}", dir.join("console.log").display()),
        ];
        args.extend(spec.disk_key.iter().map(|key| key.to_arg()));

        process_specs.push(ProcessSpec {
            name: CONSOLE.into(),
            program: None,
            variables: Vec::new(),
            args,
            output: dir.join("printed.log"),
        });
    }
    process_specs
}

/// The name of the console's process.
const CONSOLE: &str = "console";

/// The number of gateway processes needed to serve `maxclients` within the open-file limit of each.
fn gateway_count(spec: &Spec) -> anyhow::Result<usize> {
    let clients = usize::try_from(config::maxclients(spec.memory_mib) + limits::GATEWAY_SPARE)?;
    let each = pontoon_common::rlimit::gateway_capacity().max(1);
    let count = clients.div_ceil(each);
    if count > limits::GATEWAY_PROCESSES_MAX {
        bail!(
            "the gateway needs two file descriptors for each of {clients} connections, but the \
             limit per process is {}; raise it (ulimit -n, or nofile in /etc/security/limits.conf)",
            pontoon_common::rlimit::open_files_limit()
        );
    }
    Ok(count)
}

pub(crate) fn check_ports(spec: &Spec) -> anyhow::Result<()> {
    for (context, port) in [("fixed", spec.port), ("replica", spec.replica_port)] {
        let addr = SocketAddr::new(spec.bind, port);
        let fix = "stop the process that uses it";
        TcpListener::bind(addr).with_context(|| {
            format!("cannot listen on the cluster's {context} address {addr}; {fix}")
        })?;
    }
    Ok(())
}

/// Adopts the processes of an earlier supervisor that match `process_specs`, and stops the others.
async fn adopt_processes(
    cluster_dir: &ClusterDir,
    process_specs: &[ProcessSpec],
) -> anyhow::Result<BTreeMap<String, Running>> {
    // Encryption may have needed a supervisor of a later release. Restarting everything at once
    // would cause an outage, and these nodes are about to be replaced anyway.
    let leaving = encryption::mismatched(&cluster_dir.spec);
    let may_differ = |name: &str| {
        name.starts_with("gateway") && !leaving.is_empty()
            || leaving.iter().any(|id| node_name(*id) == name)
    };

    let mut adopted = BTreeMap::new();
    // Outdated processes are stopped concurrently, because a primary needs its standbys to commit
    // its asynchronous writes.
    let mut outdated = JoinSet::new();
    for (name, identity) in read_processes(&cluster_dir.dir)? {
        let Some(mut running) = Running::find(&identity) else {
            continue;
        };
        let is_usable =
            |p: &ProcessSpec| running.matches(p) || may_differ(&name) && running.has_args_of(p);
        if process_specs.iter().any(|p| p.name == name && is_usable(p)) {
            tracing::info!(name, pid = identity.pid, "adopted a running process");
            adopted.insert(name, running);
        } else {
            tracing::info!(
                name,
                pid = identity.pid,
                "stopping an outdated process from an earlier run"
            );
            outdated.spawn(async move { running.stop(STOP_TIMEOUT).await });
        }
    }

    outdated.join_all().await;
    if let Err(error) = crate::unlisted::remove_leftovers(&cluster_dir.dir, &cluster_dir.spec) {
        tracing::warn!("cannot look for the files of removed nodes: {error:#}");
    }
    Ok(adopted)
}

/// Reads `processes.json`. Fails if an existing file cannot be read, because its processes may run.
pub(super) fn read_processes(dir: &Path) -> anyhow::Result<BTreeMap<String, Identity>> {
    let path = dir.join(PROCESSES);
    let text = match std::fs::read(&path) {
        Err(error) if fs::proves_absence(&error) => Vec::new(),
        read => read.with_context(|| format!("cannot read {}", path.display()))?,
    };
    // Treat a corrupt file as empty. That is safe because each node locks its data directory, so a
    // duplicate process cannot use it.
    Ok(serde_json::from_slice(&text).unwrap_or_default())
}

/// Keeps `service.json` and `processes.json` up to date.
struct Supervisor {
    cluster_dir: ClusterDir,
    password: String,
    gateways: usize,
    topology: watch::Receiver<Topology>,
    inbox: mpsc::Receiver<Event>,
    engines: watch::Receiver<Vec<status_file::Engine>>,
    pids: BTreeMap<String, Identity>,
    written: Option<StatusFile>,
    announced: bool,
    after_crash: bool,
    /// The last error of each operation that is currently failing.
    failures: BTreeMap<&'static str, String>,
}

impl Supervisor {
    /// Follows process events and role changes. Returns only on an error.
    async fn run(
        &mut self,
        processes: &mut ProcessSet,
        announce: impl Fn(u64, &StatusFile),
    ) -> anyhow::Result<()> {
        let started = Instant::now();
        let mut renewed = started;
        let mut warned = false;
        crate::replaced::tidy(&self.cluster_dir.dir);

        // Start a task that periodically removes leftover containers and checks which Docker hosts
        // are available. It is aborted when this function's future is dropped.
        let (hosts_sender, engines) = watch::channel(Vec::new());
        self.engines = engines;
        let mut sweeper = JoinSet::new();
        if self.cluster_dir.spec.engines.is_some() {
            let dir = self.cluster_dir.dir.clone();
            sweeper.spawn(async move {
                loop {
                    let archived = crate::replaced::next_archived(&dir);
                    match super::container::sweep(&dir, false).await {
                        Ok((available, failed)) => {
                            if let Some(error) = failed {
                                tracing::debug!("Docker host is unavailable: {error:#}");
                            }
                            let _ = hosts_sender.send(available);
                        }
                        Err(error) => tracing::warn!("cannot check the Docker hosts: {error:#}"),
                    }
                    if let Err(error) = super::container::sweep_removed_shards(&dir, false).await {
                        tracing::debug!("cannot clean up after a removed shard: {error:#}");
                    }

                    // The volumes of replaced nodes can go as soon as they are archived.
                    let _ = tokio::time::timeout(SWEEP_INTERVAL, archived).await;
                }
            });
        }

        loop {
            let password = status_file::password(&self.cluster_dir).map(|p| self.password = p);
            self.log_failure_once("cannot read the client password", password);
            if renewed.elapsed() >= RENEWAL_INTERVAL {
                renewed = Instant::now();
                crate::replaced::tidy(&self.cluster_dir.dir);
                if let Err(error) = self.cluster_dir.prepare() {
                    tracing::warn!("cannot renew expiring certificates: {error:#}");
                }
            }

            // Reconcile the processes even if `reload` saw no change, because `set_formed` may
            // already have loaded a changed `cluster.json`.
            let reloaded = self.cluster_dir.reload();
            let followed = reloaded.map(|_| processes.reconcile(&self.cluster_dir));
            self.log_failure_once("cannot apply cluster.json", followed);

            self.clear_key_errors();
            let written = self.write(true);
            self.log_failure_once("cannot update service.json", written);
            if self.failures.contains_key(SAVE_PROCESSES_FAILED) {
                let saved = self.save_processes();
                self.log_failure_once(SAVE_PROCESSES_FAILED, saved);
            }

            let (primary, members) = {
                let topology = self.topology.borrow_and_update();
                let members = topology
                    .members()
                    .map(|m| m.into_keys().collect::<Vec<_>>());
                (topology.primary.map(|(id, _)| id), members)
            };
            if let Some(id) = primary {
                let formed = self.cluster_dir.set_formed(&members.unwrap_or_default());
                self.log_failure_once("cannot update cluster.json", formed);
                if !self.announced {
                    self.announced = true;
                    announce(id, &self.status_file(true));
                }
            }

            if !self.announced && !warned && started.elapsed() >= SLOW_START {
                warned = true;
                tracing::warn!(
                    "no primary after {} s; see the logs in {}/node-*/log",
                    SLOW_START.as_secs(),
                    self.cluster_dir.dir.display()
                );
            }

            tokio::select! {
                changed = self.topology.changed() => changed.context("the topology watcher stopped")?,
                event = self.inbox.recv() => match event {
                    Some(event) => self.handle_event(event),
                    None => bail!("all supervision tasks have exited"),
                },
                // Also poll: an unresponsive node's role becomes unknown without any event.
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }
        }
    }

    /// Forgets the key errors of the nodes that have started since.
    fn clear_key_errors(&self) {
        let now = Instant::now();
        for (id, node) in &self.topology.borrow().nodes {
            if node.answers(now) && self.pids.contains_key(&node_name(*id)) {
                let path = self
                    .cluster_dir
                    .node_dir(*id)
                    .join(encryption::KEY_ERROR_FILE);
                // The file is usually missing, and the next pass tries again.
                let _ = std::fs::remove_file(path);
            }
        }
    }

    /// Logs a failure, such as a full disk, once for as long as it recurs.
    fn log_failure_once(&mut self, context: &'static str, result: anyhow::Result<()>) {
        let Err(error) = result else {
            self.failures.remove(context);
            return;
        };
        let error = format!("{error:#}");
        if self.failures.get(context) != Some(&error) {
            tracing::error!("{context} (will retry; the nodes keep running): {error}");
            self.failures.insert(context, error);
        }
    }

    fn handle_event(&mut self, event: Event) {
        match event {
            Event::Started(name, identity) => self.pids.insert(name, identity),
            Event::Exited(name) => {
                self.cluster_dir.forget(&name);
                self.pids.remove(&name)
            }
        };
        let saved = self.save_processes();
        self.log_failure_once(SAVE_PROCESSES_FAILED, saved);
    }

    fn save_processes(&self) -> anyhow::Result<()> {
        replace(
            &self.cluster_dir.dir.join(PROCESSES),
            &serde_json::to_vec_pretty(&self.pids)?,
            false,
        )
    }

    fn status_file(&self, running: bool) -> StatusFile {
        let status = StatusFile::of(
            &self.cluster_dir,
            &self.password,
            &self.pids,
            &self.topology.borrow(),
            self.gateways,
            running,
        );
        let mut engines = self.engines.borrow().clone();
        // Do not offer a Docker host that has recently refused a node.
        engines.retain(|e| !container::has_refused(&self.cluster_dir.dir, &e.name));
        StatusFile {
            engines,
            after_crash: self.after_crash,
            ..status
        }
    }

    /// Rewrites `service.json` if its content has changed.
    fn write(&mut self, running: bool) -> anyhow::Result<()> {
        let status = self.status_file(running);
        if self.written.as_ref() != Some(&status) {
            status.write(&self.cluster_dir.dir)?;
            if self.written.replace(status).is_none() && running {
                Report::Started.send();
            }
        }
        Ok(())
    }
}
