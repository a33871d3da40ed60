//! Runs the cluster of a folder: begins or takes over its processes, watches them, and stops them.
//!
//! `processes.json` names every process that runs, so that the next start finds those that outlived a killed
//! supervisor. A found one that is not what would be begun now (another binary, other arguments) is stopped first.

use std::collections::BTreeMap;
use std::net::{SocketAddr, TcpListener};
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use serde_json::json;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use pontoon_admin_client::{Address, Topology, Watcher, grpc};
use pontoon_config as config;
use pontoon_net::tls::peer::Credentials;
use pontoon_proto::Empty;
use pontoon_term::progress::SILENCE;
use pontoon_term::{ExitStatus, Output, print, shutdown_signal};

use super::cluster_dir::{self, ClusterDir};
use super::container;
use super::process::{Identity, ProcessSpec, Running};
use super::spec::{self, Node, Spec, replace};
use super::status_file::{self, StatusFile, gateway_name, node_name};
use super::supervise::{Control, Event, Shared, supervise};
use crate::limits;

const PROCESSES: &str = "processes.json";
/// What is told while it cannot be written.
const PROCESSES_BEHIND: &str = "processes.json is behind";
/// How long a process of an earlier run may take to stop.
const PATIENCE: Duration = Duration::from_secs(20);
/// How often the folder is looked at for what has changed.
const LOOK: Duration = Duration::from_millis(200);
/// How long a node may take to say who is a member.
const ASK: Duration = Duration::from_secs(1);
/// How often engines are looked at for containers that are no part of the cluster any more.
const SWEEP: Duration = Duration::from_secs(30);
/// How often certificates are looked at for those that end soon.
const RENEW_EVERY: Duration = Duration::from_secs(3600);
/// After this long without a primary, someone is told.
const SLOW_START: Duration = Duration::from_secs(30);

/// Runs the cluster until this process is told to stop; then stops it.
///
/// # Errors
/// When it cannot be started. What fails later is begun again.
pub async fn run(folder: ClusterDir, output: Output) -> anyhow::Result<()> {
    // Listened for from the beginning: nothing that was begun is left behind.
    let told = shutdown_signal();
    tokio::pin!(told);

    // All that can be wrong is found before something is begun.
    let gateways = gateway_count(&folder.spec)?;
    let credentials = Credentials::open(&folder.spec.cluster_id, folder.credentials())?;
    let password = status_file::password(&folder)?;
    let plans = plans(&folder, gateways);
    let mut found = take_over(&folder.dir, &plans).await?;
    if !found.keys().any(|name| name.starts_with("gateway")) {
        check_port(&folder)?;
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
        troubles: BTreeMap::new(),
        output,
    };
    let ended = tokio::select! {
        told = &mut told => told,
        kept = keeper.keep(&mut crew) => kept,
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
    tracing::info!("the cluster is being stopped");
    // A second signal does not wait.
    let again = shutdown_signal();
    tokio::pin!(again);
    loop {
        tokio::select! {
            next = tasks.join_next() => if next.is_none() { break },
            Some(event) = keeper.inbox.recv() => keeper.note(event),
            _ = &mut again => bail!("told to stop again: processes may still run; `pontoon dev stop` ends them"),
        }
    }
    keeper.pids.clear();
    keeper.save_processes()?;
    keeper.write(false)?;
    tracing::info!("the cluster has stopped");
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
        let (name, shared) = (plan.name.clone(), Shared::new(plan.into()));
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
                    tracing::info!(name, "it was taken out of the cluster and is stopped");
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
            tracing::info!(name = plan.name, "it was added to the cluster");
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
    let (id, dir) = (node.id, folder.node_dir(node.id));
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
            "the gateway needs two open files for each of {clients} connections and a process may open {}: \
             raise the limit (ulimit -n, or nofile in /etc/security/limits.conf)",
            pontoon_common::rlimit::open_files_limit()
        );
    }
    Ok(count)
}

fn check_port(folder: &ClusterDir) -> anyhow::Result<()> {
    let addr = SocketAddr::new(folder.spec.bind, folder.spec.port);
    TcpListener::bind(addr).with_context(|| {
        format!("{addr} cannot be listened on, and this cluster keeps its address: stop what listens there")
    })?;
    Ok(())
}

/// Finds the processes of an earlier run. Those that are what would be begun now go on; the others are stopped.
async fn take_over(dir: &Path, plans: &[ProcessSpec]) -> anyhow::Result<BTreeMap<String, Running>> {
    let mut kept = BTreeMap::new();
    for (name, identity) in read_processes(dir) {
        let Some(mut running) = Running::find(&identity) else {
            continue;
        };
        if plans.iter().any(|p| p.name == name && running.fits(p)) {
            tracing::info!(name, pid = identity.pid, "it still runs and goes on");
            kept.insert(name, running);
        } else {
            tracing::info!(
                name,
                pid = identity.pid,
                "it still runs from an earlier start and is stopped"
            );
            running.stop(PATIENCE).await;
        }
    }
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
    /// What could not be done at the last try, and why.
    troubles: BTreeMap<&'static str, String>,
    output: Output,
}

impl Supervisor {
    /// Follows events and roles until the process ends.
    async fn keep(&mut self, crew: &mut Crew) -> anyhow::Result<()> {
        let began = Instant::now();
        let mut renewed = began;
        let mut warned = false;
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
                                tracing::debug!("an engine is of no use now: {error:#}");
                            }
                            let _ = answers.send(answered);
                        }
                        Err(error) => tracing::warn!("the engines are not looked at: {error:#}"),
                    }
                    tokio::time::sleep(SWEEP).await;
                }
            });
        }
        loop {
            let password = status_file::password(&self.folder).map(|p| self.password = p);
            self.tell("the password for clients cannot be read", password);
            if renewed.elapsed() >= RENEW_EVERY {
                renewed = Instant::now();
                if let Err(error) = self.folder.prepare() {
                    tracing::warn!("certificates that end soon cannot be renewed: {error:#}");
                }
            }
            // Each time: `set_formed` below reads changes, too, and what failed is tried again.
            let reloaded = self.folder.reload();
            let followed = reloaded.map(|_| crew.follow(&self.folder));
            self.tell("what cluster.json asks for cannot be done", followed);
            let written = self.write(true);
            self.tell("service.json is behind", written);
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
                self.tell("cluster.json is behind", formed);
                if !self.announced {
                    self.announced = true;
                    self.announce(id);
                }
            }
            if !self.announced && !warned && began.elapsed() >= SLOW_START {
                warned = true;
                tracing::warn!(
                    "no primary serves after {} s; the logs are in {}/node-*/log",
                    SLOW_START.as_secs(),
                    self.folder.dir.display()
                );
            }
            tokio::select! {
                changed = self.view.changed() => changed.context("the watch over the nodes ended")?,
                event = self.inbox.recv() => match event {
                    Some(event) => self.note(event),
                    None => bail!("no process is supervised any more"),
                },
                // Silence changes a role without an event.
                () = tokio::time::sleep(LOOK) => {}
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
            tracing::error!("{what}, and all goes on as it is: {error}");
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
        StatusFile { engines, ..service }
    }

    /// Replaces `service.json` where anything changed.
    fn write(&mut self, running: bool) -> anyhow::Result<()> {
        let service = self.service(running);
        if self.written.as_ref() != Some(&service) {
            service.write(&self.folder.dir)?;
            self.written = Some(service);
        }
        Ok(())
    }

    fn announce(&self, primary: u64) {
        let service = self.service(true);
        print(
            self.output,
            || {
                format!(
                    "The cluster runs in {}; node {primary} is the primary. Ctrl-C stops it.\n{}",
                    self.folder.dir.display(),
                    service.text()
                )
            },
            || serde_json::to_value(&service).unwrap_or_default(),
        );
    }
}

/// Waits until the supervisor of `dir` has done what its folder says, as `service.json` shows it; returns at once where none
/// runs.
///
/// # Errors
/// Where it does not come.
pub fn settled(dir: &Path, done: impl Fn(&StatusFile) -> bool) -> anyhow::Result<()> {
    let (began, mut told) = (Instant::now(), false);
    while cluster_dir::held(dir) && !StatusFile::read(dir).is_ok_and(|s| done(&s)) {
        if !told && began.elapsed() > SILENCE {
            eprintln!("waiting for the cluster's supervisor");
            told = true;
        }
        if began.elapsed() > PATIENCE * 3 {
            bail!("the supervisor was told and has not done it: its log says more");
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(())
}

/// Makes sure that the leader does not count a node among the members: its disk may be what a majority needs.
///
/// # Errors
/// When it does, or there is no leader to say so.
pub fn ensure_no_member(dir: &Path, id: u64) -> anyhow::Result<()> {
    let Some(spec) = spec::read_spec(dir)? else {
        bail!("{} holds no cluster", dir.display());
    };
    let own = Credentials::open(&spec.cluster_id, cluster_dir::credentials(dir))?;
    let others: Vec<&Node> = spec.nodes.iter().filter(|n| n.id != id).collect();
    if others.is_empty() || others.len() == spec.nodes.len() {
        // The only node, or none of the cluster: that is refused where it would be taken out.
        return Ok(());
    }
    pontoon_term::runtime(1)?.block_on(async {
        let began = Instant::now();
        // Who was told of a change a moment ago may still have to take it in.
        loop {
            let (mut leads, mut is_member) = (false, false);
            for node in &others {
                let addr = spec.peer_addr(node);
                let Ok(mut client) = grpc::connect(&own, &addr, Some(node.id), ASK).await
                else {
                    continue;
                };
                let Ok(Ok(said)) = tokio::time::timeout(ASK, client.status(Empty {})).await else {
                    continue;
                };
                let said = said.into_inner();
                leads |= said.leader == said.id;
                let knows = said.leader == said.id || said.leader == id;
                is_member |= knows && said.members.iter().any(|m| m.id == id);
            }
            if leads && !is_member {
                return Ok(());
            }
            ensure!(
                !is_member || began.elapsed() < ASK * 2,
                "node {id} is a member: take it out first, by `pontoon admin remove --id {id}` or `pontoon admin replace`"
            );
            ensure!(
                began.elapsed() < ASK * 10,
                "no other node leads, so nobody can say whether node {id} is a member: without its disk there may be no majority any more"
            );
            tokio::time::sleep(LOOK).await;
        }
    })
}

/// `pontoon dev restart-node`: returns once another process runs.
///
/// # Errors
/// Where the cluster does not run, there is none of that id, its disk is damaged, or it does not come.
pub fn restart_node(dir: &Path, id: u64) -> anyhow::Result<()> {
    // The file itself is asked: what the supervisor wrote down may be of before an operator removed it.
    let startable = || -> anyhow::Result<()> {
        let spec = spec::read_spec(dir)?;
        let spec = spec.with_context(|| format!("{} holds no cluster", dir.display()))?;
        let node = spec.nodes.into_iter().find(|n| n.id == id);
        let node =
            node.with_context(|| format!("the cluster of {} has no node {id}", dir.display()))?;
        ensure!(
            !cluster_dir::damage(dir, &node).exists(),
            "node {id} is not begun: its disk was found damaged. Replace it under a new id (pontoon dev add-node, pontoon admin replace)"
        );
        Ok(())
    };
    startable()?;
    ensure!(
        cluster_dir::held(dir),
        "the cluster of {0} does not run: `pontoon dev --dir {0}` starts it",
        dir.display()
    );
    pontoon_term::runtime(1)?.block_on(container::ready(dir, id))?;
    let pid = |service: &StatusFile| service.nodes.iter().find(|n| n.id == id)?.pid;
    let before = pid(&StatusFile::read(dir)?);
    spec::restart_node(dir, id)?;
    // It may be taken out meanwhile, or be found damaged by its start.
    let another = |s: &StatusFile| pid(s).is_some_and(|now| Some(now) != before);
    settled(dir, |s| another(s) || startable().is_err())?;
    startable()
}

/// `pontoon dev stop`: tells the supervisor of `dir` to stop, or stops what a killed one left behind.
pub fn stop(dir: &Path, output: Output) -> anyhow::Result<ExitStatus> {
    let dir = dir
        .canonicalize()
        .with_context(|| format!("{} holds no cluster", dir.display()))?;
    if spec::read_spec(&dir)?.is_none() {
        bail!("{} holds no cluster", dir.display());
    }
    let ran = pontoon_term::runtime(1)?.block_on(stop_all(&dir))?;
    print(
        output,
        || {
            if ran {
                "stopped".to_string()
            } else {
                "it was not running".to_string()
            }
        },
        || json!({ "stopped": ran }),
    );
    Ok(ExitStatus::Yes)
}

/// Ends all processes of a cluster, and its containers where their engines answer; `service.json` says which may run on.
///
/// # Errors
/// When the folder cannot be held.
pub(super) async fn stop_all(dir: &Path) -> anyhow::Result<bool> {
    let mut ran = false;
    // Held by a supervisor, it is told and waited for; free, whatever is left is stopped under our own lock.
    let _lock = loop {
        let holder = cluster_dir::held(dir)
            .then(|| cluster_dir::lock_holder(dir))
            .flatten();
        if let Some(mut supervisor) = holder
            .and_then(Identity::of)
            .and_then(|i| Running::find(&i))
        {
            ran = true;
            if !supervisor.stop(PATIENCE * 3).await {
                eprintln!("the supervisor did not stop in time and was killed");
            }
        }
        match cluster_dir::lock(dir)? {
            Some(lock) => break lock,
            None => tokio::time::sleep(Duration::from_millis(20)).await,
        }
    };
    for (_, identity) in read_processes(dir) {
        if let Some(mut left) = Running::find(&identity) {
            ran = true;
            left.stop(PATIENCE).await;
        }
    }
    // Also behind a supervisor: what stood for one of them may have ended just before.
    let left = container::halt_left(dir).await.unwrap_or_else(|error| {
        eprintln!("containers may still run: {error:#}");
        Vec::new()
    });
    for (id, error) in &left {
        eprintln!("the container of node {id} may still run: {error:#}");
    }
    let left: Vec<u64> = left.iter().map(|(id, _)| *id).collect();
    if let Err(error) = note_stopped(dir, &left) {
        // On a full disk, say. It is stopped all the same.
        eprintln!("it is stopped, and its files do not say so: {error:#}");
    }
    Ok(ran)
}

fn note_stopped(dir: &Path, left: &[u64]) -> anyhow::Result<()> {
    replace(&dir.join(PROCESSES), b"{}", false)?;
    if let Ok(mut service) = StatusFile::read(dir) {
        service.running = false;
        for node in &mut service.nodes {
            (node.pid, node.role) = (None, "unknown".into());
            node.left = left.contains(&node.id);
        }
        service.gateways.iter_mut().for_each(|g| g.pid = None);
        service.write(dir)?;
    }
    Ok(())
}
