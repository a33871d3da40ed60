//! The supervisor's main loop: starts or adopts a cluster's processes, keeps the status file up to
//! date, and stops the processes on shutdown.
//!
//! `processes.json` lists every running process, so that the next supervisor finds those that
//! outlived a killed one. It adopts a process only if the binary and arguments are the ones it
//! would use itself, and stops the others first.

use std::collections::BTreeMap;
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use pontoon_admin_client::{Address, Topology, Watcher};
use pontoon_config as config;
use pontoon_net::tls::peer::Credentials;
use pontoon_term::shutdown_signal;

use super::cluster_dir::{self, ClusterDir};
use super::container;
use super::process::{Identity, ProcessSpec, Running};
use super::spec::{Node, Spec, replace};
use super::status_file::{self, StatusFile, gateway_name, node_name};
use super::supervise::{Control, Event, STOP_TIMEOUT, Shared, supervise};
use crate::self_exec::Report;
use crate::{limits, liveness};

pub(crate) const PROCESSES: &str = "processes.json";
/// What is logged while `processes.json` cannot be written.
const PROCESSES_BEHIND: &str = "cannot update processes.json";
/// How often the cluster directory is checked for changes.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How often the Docker hosts are checked for containers that no longer belong to the cluster.
const SWEEP_INTERVAL: Duration = Duration::from_secs(30);
/// How often certificates are checked for renewal.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(3600);
/// How long a start may go without a primary before a warning is logged.
const SLOW_START: Duration = Duration::from_secs(30);

/// Supervises the cluster until this process receives a shutdown signal, and then stops it.
/// `announce` is called once, with the id of the first primary.
///
/// # Errors
/// When the cluster cannot be started. A process that fails later is restarted.
pub async fn run(folder: ClusterDir, announce: impl Fn(u64, &StatusFile)) -> anyhow::Result<()> {
    // Listened for from the beginning: nothing that was begun is left behind.
    let told = shutdown_signal();
    tokio::pin!(told);

    // All that can be wrong is found before something is begun.
    for warning in crate::preflight::check_files(&folder.dir, &folder.spec)? {
        tracing::warn!("{warning}");
    }
    let gateways = gateway_count(&folder.spec)?;
    let credentials = Credentials::open(&folder.spec.cluster_id, folder.credentials())?;
    let password = status_file::password(&folder)?;
    let after_crash = liveness::ended_uncleanly(&folder.dir);
    let plans = plans(&folder, gateways);
    let mut found = take_over(&folder.dir, &plans).await?;
    if !found.keys().any(|name| name.starts_with("gateway")) {
        check_ports(&folder.spec)?;
    }
    // From the first: a file that names one alone would lose the others if this is killed now.
    let known = |(name, r): (&String, &Running)| (name.clone(), r.identity.clone());
    let pids: BTreeMap<String, Identity> = found.iter().map(known).collect();

    let (events, inbox) = mpsc::channel(limits::MEMBERS_MAX);
    let mut crew = Crew {
        events,
        stops: BTreeMap::new(),
        tasks: JoinSet::new(),
        gateways,
    };
    for plan in plans {
        let running = found.remove(&plan.name);
        crew.begin(&folder, plan, running);
    }

    let spec = &folder.spec;
    let nodes = spec.nodes.iter().map(|n| {
        (
            n.id,
            Address {
                client: spec.client_addr(n),
                peer: spec.peer_addr(n),
            },
        )
    });
    let watch = Watcher::start(credentials, nodes.collect(), false);
    let mut keeper = Supervisor {
        password,
        folder,
        gateways,
        view: watch.view(),
        inbox,
        engines: watch::channel(Vec::new()).1,
        pids,
        written: None,
        announced: false,
        after_crash,
        troubles: BTreeMap::new(),
    };
    let ended = tokio::select! {
        told = &mut told => told,
        kept = keeper.keep(&mut crew, announce) => kept,
    };
    let Crew {
        events,
        stops,
        mut tasks,
        ..
    } = crew;
    drop(events);
    for (orders, _) in stops.values() {
        let _ = orders.send(Control::Stop);
    }
    tracing::info!("stopping the cluster");
    // A second signal does not wait.
    let again = shutdown_signal();
    tokio::pin!(again);
    loop {
        tokio::select! {
            next = tasks.join_next() => if next.is_none() { break },
            Some(event) = keeper.inbox.recv() => keeper.note(event),
            _ = &mut again => bail!(
                "interrupted by a second signal; run `pontoon cluster stop` to stop the remaining \
                 processes"
            ),
        }
    }
    keeper.pids.clear();
    keeper.save_processes()?;
    keeper.write(false)?;
    tracing::info!("cluster stopped");
    ended
}

/// The tasks that keep the processes running, by name.
struct Crew {
    events: mpsc::Sender<Event>,
    stops: BTreeMap<String, (watch::Sender<Control>, Shared)>,
    tasks: JoinSet<()>,
    /// How many gateways there are: as at the start, whatever the plan becomes, since they share the address or do not.
    gateways: usize,
}

impl Crew {
    fn begin(&mut self, folder: &ClusterDir, plan: ProcessSpec, running: Option<Running>) {
        let restarts = restarts(folder, &plan.name);
        let (orders, told) = watch::channel(Control::Run(restarts));
        let lost = folder.lost(&plan.name);
        let name = plan.name.clone();
        let shared = Shared::new(plan.into());
        self.stops.insert(name, (orders, shared.clone()));
        let events = self.events.clone();
        self.tasks
            .spawn(supervise(shared, lost, running, events, told));
    }

    /// Begins the nodes that came, stops those that went, and begins those anew that are to be; whatever is begun from now
    /// on, the gateway too, is begun as the folder has it.
    fn follow(&mut self, folder: &ClusterDir) {
        let mut plans: BTreeMap<String, ProcessSpec> = plans(folder, self.gateways)
            .into_iter()
            .map(|p| (p.name.clone(), p))
            .collect();
        self.stops.retain(|name, (orders, shared)| {
            let Some(plan) = plans.remove(name) else {
                if name.starts_with("node") {
                    tracing::info!(name, "stopping a node that was removed from the cluster");
                    let _ = orders.send(Control::Stop);
                    return false;
                }
                return true;
            };
            *shared.lock() = plan;
            let order = Control::Run(restarts(folder, name));
            orders.send_if_modified(|now| std::mem::replace(now, order) != order);
            true
        });
        for plan in plans.into_values().filter(|p| p.name.starts_with("node")) {
            tracing::info!(
                name = plan.name,
                "starting a node that was added to the cluster"
            );
            self.begin(folder, plan, None);
        }
    }
}

/// How often the process of that name was told to begin anew.
fn restarts(folder: &ClusterDir, name: &str) -> u64 {
    let node = folder.spec.nodes.iter().find(|n| node_name(n.id) == name);
    node.map_or(0, |n| n.restarts)
}

fn node_plan(folder: &ClusterDir, node: &Node) -> ProcessSpec {
    let id = node.id;
    let dir = folder.node_dir(node.id);
    if node.home.is_some() {
        let mut args = vec!["dev".to_string(), "hold".into()];
        args.push(format!("--dir={}", folder.dir.display()));
        args.push(format!("--node={id}"));
        let set = |(key, value): &(String, String)| format!("--set={key}={value}");
        args.extend(folder.settings.iter().map(set));
        return ProcessSpec {
            name: node_name(id),
            program: None,
            args,
            printed: dir.join("log/printed.log"),
        };
    }
    let mut args = vec![
        "node".to_string(),
        "--config".into(),
        folder.config_path(id).display().to_string(),
        "--log-file".into(),
        dir.join("log/node.log").display().to_string(),
    ];
    if folder.settings.iter().all(|(key, _)| key != "memory_mib") {
        // Here, too, so that one of another size that still runs is seen to be another.
        args.push(format!("--memory-mib={}", folder.spec.memory_of(node)));
    }
    for (key, value) in &folder.settings {
        args.push(format!("--{}={value}", key.replace('_', "-")));
    }
    let program = folder.spec.program_of(node);
    ProcessSpec {
        name: node_name(id),
        program: (!program.is_empty()).then(|| program.into()),
        args,
        printed: dir.join("log/printed.log"),
    }
}

/// Everything that this cluster consists of.
fn plans(folder: &ClusterDir, count: usize) -> Vec<ProcessSpec> {
    let nodes = folder.spec.nodes.iter();
    let mut plans: Vec<ProcessSpec> = nodes.map(|n| node_plan(folder, n)).collect();
    for number in 1..=count {
        let dir = folder.dir.join("gateway");
        let path = |name: &str| folder.dir.join(name).display().to_string();
        let mut args = vec![
            "gateway".to_string(),
            format!(
                "--listen={}",
                SocketAddr::new(folder.spec.bind, folder.spec.port)
            ),
            format!(
                "--replica-listen={}",
                SocketAddr::new(folder.spec.bind, folder.spec.replica_port)
            ),
            format!("--cluster-id={}", folder.spec.cluster_id),
            format!("--ca={}", path("ca.pem")),
            format!("--cert={}", path("gateway.pem")),
            format!("--key={}", path("gateway.key")),
            // Nodes may be of an earlier release, which knows no gateways.
            format!("--operator-cert={}", path("admin.pem")),
            format!("--operator-key={}", path("admin.key")),
            format!("--proxy-key={}", path(cluster_dir::PROXY_KEY)),
            format!(
                "--log-file={}",
                dir.join(format!("gateway-{number}.log")).display()
            ),
        ];
        for n in &folder.spec.nodes {
            args.push(format!(
                "--node={}={},{}",
                n.id,
                folder.spec.client_addr(n),
                folder.spec.peer_addr(n)
            ));
        }
        if count > 1 {
            args.push("--shared".into());
        }
        let printed = dir.join(format!("printed-{number}.log"));
        plans.push(ProcessSpec {
            name: gateway_name(number),
            program: None,
            args,
            printed,
        });
    }
    if folder.spec.console_port != 0 {
        let dir = folder.console_dir();
        plans.push(ProcessSpec {
            name: CONSOLE.into(),
            program: None,
            args: vec![
                "console".into(),
                format!("--dir={}", dir.display()),
                format!("--listen=127.0.0.1:{}", folder.spec.console_port),
                // Its services are reached from where this cluster is.
                format!("--bind={}", folder.spec.bind),
                format!("--log-file={}", dir.join("console.log").display()),
            ],
            printed: dir.join("printed.log"),
        });
    }
    plans
}

/// What the console's process is called.
const CONSOLE: &str = "console";

/// How many gateway processes it takes so that maxclients is not cut short by the files one process may open.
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
    for (what, port) in [("fixed", spec.port), ("replica", spec.replica_port)] {
        let addr = SocketAddr::new(spec.bind, port);
        let fix = "stop the process that uses it";
        TcpListener::bind(addr).with_context(|| {
            format!("cannot listen on the cluster's {what} address {addr}; {fix}")
        })?;
    }
    Ok(())
}

/// Finds the processes of an earlier run. Those that are what would be begun now go on; the others are stopped.
async fn take_over(dir: &Path, plans: &[ProcessSpec]) -> anyhow::Result<BTreeMap<String, Running>> {
    let mut kept = BTreeMap::new();
    // They stop together, because a primary needs its standbys to commit its asynchronous writes.
    let mut outdated = JoinSet::new();
    for (name, identity) in read_processes(dir) {
        let Some(mut running) = Running::find(&identity) else {
            continue;
        };
        if plans.iter().any(|p| p.name == name && running.fits(p)) {
            tracing::info!(name, pid = identity.pid, "adopted a running process");
            kept.insert(name, running);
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
    Ok(kept)
}

pub(super) fn read_processes(dir: &Path) -> BTreeMap<String, Identity> {
    let text = std::fs::read(dir.join(PROCESSES)).unwrap_or_default();
    // Damage means that nothing is known; the nodes' own locks keep two from one disk.
    serde_json::from_slice(&text).unwrap_or_default()
}

/// Keeps the files up to date with what happens.
struct Supervisor {
    folder: ClusterDir,
    password: String,
    gateways: usize,
    view: watch::Receiver<Topology>,
    inbox: mpsc::Receiver<Event>,
    engines: watch::Receiver<Vec<status_file::Engine>>,
    pids: BTreeMap<String, Identity>,
    written: Option<StatusFile>,
    announced: bool,
    after_crash: bool,
    /// What could not be done at the last try, and why.
    troubles: BTreeMap<&'static str, String>,
}

impl Supervisor {
    /// Follows events and roles until the process ends.
    async fn keep(
        &mut self,
        crew: &mut Crew,
        announce: impl Fn(u64, &StatusFile),
    ) -> anyhow::Result<()> {
        let began = Instant::now();
        let mut renewed = began;
        let mut warned = false;
        crate::replaced::tidy(&self.folder.dir);
        // Ends with this.
        let (answers, engines) = watch::channel(Vec::new());
        self.engines = engines;
        let mut sweeper = JoinSet::new();
        if self.folder.spec.engines.is_some() {
            let dir = self.folder.dir.clone();
            sweeper.spawn(async move {
                loop {
                    match super::container::sweep(&dir, false).await {
                        Ok((answered, failed)) => {
                            if let Some(error) = failed {
                                tracing::debug!("Docker host is unavailable: {error:#}");
                            }
                            let _ = answers.send(answered);
                        }
                        Err(error) => tracing::warn!("cannot check the Docker hosts: {error:#}"),
                    }
                    tokio::time::sleep(SWEEP_INTERVAL).await;
                }
            });
        }
        loop {
            let password = status_file::password(&self.folder).map(|p| self.password = p);
            self.tell("cannot read the client password", password);
            if renewed.elapsed() >= RENEWAL_INTERVAL {
                renewed = Instant::now();
                crate::replaced::tidy(&self.folder.dir);
                if let Err(error) = self.folder.prepare() {
                    tracing::warn!("cannot renew expiring certificates: {error:#}");
                }
            }
            // Each time: `set_formed` below reads changes, too, and what failed is tried again.
            let reloaded = self.folder.reload();
            let followed = reloaded.map(|_| crew.follow(&self.folder));
            self.tell("cannot apply cluster.json", followed);
            let written = self.write(true);
            self.tell("cannot update service.json", written);
            if self.troubles.contains_key(PROCESSES_BEHIND) {
                let saved = self.save_processes();
                self.tell(PROCESSES_BEHIND, saved);
            }
            let (primary, members) = {
                let view = self.view.borrow_and_update();
                let members = view.members().map(|m| m.into_keys().collect::<Vec<_>>());
                (view.primary.map(|(id, _)| id), members)
            };
            if let Some(id) = primary {
                let formed = self.folder.set_formed(&members.unwrap_or_default());
                self.tell("cannot update cluster.json", formed);
                if !self.announced {
                    self.announced = true;
                    announce(id, &self.service(true));
                }
            }
            if !self.announced && !warned && began.elapsed() >= SLOW_START {
                warned = true;
                tracing::warn!(
                    "no primary after {} s; see the logs in {}/node-*/log",
                    SLOW_START.as_secs(),
                    self.folder.dir.display()
                );
            }
            tokio::select! {
                changed = self.view.changed() => changed.context("the topology watcher stopped")?,
                event = self.inbox.recv() => match event {
                    Some(event) => self.note(event),
                    None => bail!("all supervision tasks have exited"),
                },
                // Silence changes a role without an event.
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }
        }
    }

    /// What cannot be done, on a full disk say, is told once and tried again: the nodes serve meanwhile.
    fn tell(&mut self, what: &'static str, result: anyhow::Result<()>) {
        let Err(error) = result else {
            self.troubles.remove(what);
            return;
        };
        let error = format!("{error:#}");
        if self.troubles.get(what) != Some(&error) {
            tracing::error!("{what} (will retry; the nodes keep running): {error}");
            self.troubles.insert(what, error);
        }
    }

    fn note(&mut self, event: Event) {
        match event {
            Event::Runs(name, identity) => self.pids.insert(name, identity),
            Event::Ended(name) => {
                self.folder.forget(&name);
                self.pids.remove(&name)
            }
        };
        let saved = self.save_processes();
        self.tell(PROCESSES_BEHIND, saved);
    }

    fn save_processes(&self) -> anyhow::Result<()> {
        replace(
            &self.folder.dir.join(PROCESSES),
            &serde_json::to_vec_pretty(&self.pids)?,
            false,
        )
    }

    fn service(&self, running: bool) -> StatusFile {
        let service = StatusFile::of(
            &self.folder,
            &self.password,
            &self.pids,
            &self.view.borrow(),
            self.gateways,
            running,
        );
        let mut engines = self.engines.borrow().clone();
        // No node is to move to one that would refuse it.
        engines.retain(|e| !container::has_refused(&self.folder.dir, &e.name));
        StatusFile {
            engines,
            after_crash: self.after_crash,
            ..service
        }
    }

    /// Replaces `service.json` where anything changed.
    fn write(&mut self, running: bool) -> anyhow::Result<()> {
        let service = self.service(running);
        if self.written.as_ref() != Some(&service) {
            service.write(&self.folder.dir)?;
            if self.written.replace(service).is_none() && running {
                Report::Started.send();
            }
        }
        Ok(())
    }
}
