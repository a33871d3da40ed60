//! `cluster.json`: the definition of a cluster (id, plan, nodes, ports), and the edits to it.
//!
//! - The file makes a directory the same cluster at every start. It is replaced atomically and
//!   synced.
//! - Every change is a read-modify-write under the `edit` lock, by whichever process makes it. The
//!   supervisor rereads the file while it runs, so nodes can be added and removed online.
//! - Ports are chosen once, outside the ephemeral range, so that no outgoing connection takes one
//!   while its node is down.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, anyhow, bail, ensure};
use rand::Rng;
use serde::{Deserialize, Serialize};

use pontoon_common::{fs, lock_file};
use pontoon_control::plan::Plan;
use pontoon_net::tls::check;
use pontoon_net::tls::files::Pair;

use super::cluster_dir::is_lost;
use super::container::{Placement, willing};
use super::docker_host::{DockerHosts, NodePlacement, check_docker_hosts};
use super::{Error, replica_port};

/// Checks a node's configuration before it is written.
pub type ConfigCheck = fn(&pontoon_config::Node) -> anyhow::Result<()>;

/// What the command line asks for; `None` is what the folder has, or the default of a new one.
#[derive(Debug, Clone, Default)]
pub struct SpecOverrides {
    /// Validates what only a node's own code can, such as the names of commands.
    pub check: Option<ConfigCheck>,
    pub plan: Option<Plan>,
    pub port: Option<u16>,
    pub replica_port: Option<u16>,
    pub memory_mib: Option<u64>,
    pub bind: Option<IpAddr>,
    pub unrestricted: bool,
    pub settings: Vec<(String, String)>,
    /// The port of its console; 0 is none.
    pub console: Option<u16>,
    /// The program that nodes are begun with; `None` is this one.
    pub program: Option<PathBuf>,
    /// The domain name of a new cluster; empty is none.
    pub name: String,
    /// What clients are shown instead of a certificate of the cluster's own CA.
    pub given: Option<ExternalCert>,
    /// The host in the URI.
    pub service_host: Option<String>,
    /// The processor time of a node, % of one processor; 0 is no bound.
    pub cpu_percent: Option<u64>,
    /// The disk of a node with data, MiB; 0 is no bound.
    pub disk_mib: Option<u64>,
    /// The file of the Docker engines on which the nodes of a new cluster run; `None` is this machine.
    pub engines: Option<PathBuf>,
}

/// A certificate that an operator has for clients. Its files are read again when they are replaced.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExternalCert {
    /// The certificate with its chain, PEM.
    pub cert: PathBuf,
    /// Its key, PEM.
    pub key: PathBuf,
    /// What clients verify it with, PEM.
    pub ca: PathBuf,
    /// The host name in it that leads clients to the gateway.
    pub host: String,
}

impl ExternalCert {
    /// Absolute paths of files that can be used.
    ///
    /// # Errors
    /// When one cannot be read.
    pub(super) fn checked(&self) -> anyhow::Result<ExternalCert> {
        let real = |p: &PathBuf| p.canonicalize().with_context(|| p.display().to_string());
        let given = ExternalCert {
            cert: real(&self.cert)?,
            key: real(&self.key)?,
            ca: real(&self.ca)?,
            host: self.host.clone(),
        };
        let pair = Pair {
            cert: given.cert.clone(),
            key: given.key.clone(),
        };
        check::pair(&pair)?;
        check::certificate(&given.ca)?;
        Ok(given)
    }
}

/// What the cluster is. Kept in `cluster.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Spec {
    version: u32,
    /// In every certificate between nodes.
    pub cluster_id: String,
    /// How many nodes, and what they are called.
    pub plan: Plan,
    /// Where the gateway and the nodes listen for clients.
    pub bind: IpAddr,
    /// The port of the stable address.
    pub port: u16,
    /// The port of the replica endpoint. It is 0 in a file that an earlier release wrote, until the
    /// next start.
    #[serde(default)]
    pub replica_port: u16,
    /// The memory of a node's plan, MiB.
    pub memory_mib: u64,
    /// Whether a primary has served: from then on no node makes the cluster anew.
    pub formed: bool,
    /// The nodes and their ports.
    pub nodes: Vec<Node>,
    /// The id of the next node that is added; none is given twice.
    #[serde(default)]
    pub(super) next_id: u64,
    /// The port of the console that comes with it; 0 where none does.
    #[serde(default)]
    pub console_port: u16,
    /// The program that nodes are begun with; empty is the supervisor's own.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub program: String,
    /// Its domain name, which certificates have; empty is none. So that the name can lead to them, nodes listen for clients at the
    /// cluster's port where they can: at addresses of their own in 127/8, or one of them at each engine's.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// What clients are shown instead of a certificate of its own CA.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub given: Option<ExternalCert>,
    /// The host that leads clients to this machine, as the operator said; an IPv6 address has brackets.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service_host: Option<String>,
    /// The processor time of a node that is a container, % of one processor; 0 is no bound.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub cpu_percent: u64,
    /// The disk of a node with data, MiB, from its next start on; 0 is no bound.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub disk_mib: u64,
    /// Where its nodes run as containers, if they do. The gateway is a process of this machine all the same.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub engines: Option<Placement>,
}

/// One node's ports.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// Its id.
    pub id: u64,
    /// The port of its listener for clients.
    pub client_port: u16,
    /// The port of its listener for peers.
    pub peer_port: u16,
    /// The port of its metrics, on this machine alone; 0 where it has none.
    #[serde(default)]
    pub metrics_port: u16,
    /// Whether it was a member once: what it voted and wrote is on its disk, and without that disk it must not come back.
    #[serde(default)]
    pub began: bool,
    /// Whether it is a witness. Where it is not said, the plan says it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) witness: Option<bool>,
    /// The memory that it runs with, MiB, where that is not the plan's yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) memory_mib: Option<u64>,
    /// The program that it runs, where that is not the cluster's yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) program: Option<String>,
    /// How often it was told to begin anew.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub restarts: u64,
    /// The engine that it is a container of.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub home: Option<NodePlacement>,
}

fn is_zero(n: &u64) -> bool {
    *n == 0
}

/// How long a listener at another host may take to answer.
const PORT_PROBE_TIMEOUT: Duration = Duration::from_millis(300);
/// The version of `cluster.json`.
const VERSION: u32 = 1;
pub(crate) const FILE: &str = "cluster.json";
const EDIT: &str = "edit";

impl Spec {
    /// Takes another plan, memory and program. Nodes that there are go on as they are, until each is told to begin anew.
    pub(super) fn take_plan(
        &mut self,
        plan: Plan,
        (memory_mib, cpu_percent, disk_mib): (u64, Option<u64>, Option<u64>),
        program: Option<&Path>,
    ) -> anyhow::Result<()> {
        let program = text_of(program, self.engines.is_some())?;
        for i in 0..self.nodes.len() {
            let memory = self.memory_of(&self.nodes[i]);
            let witness = self.is_witness(&self.nodes[i]);
            let runs = self.program_of(&self.nodes[i]).to_string();
            let node = &mut self.nodes[i];
            node.program = (runs != program).then_some(runs);
            node.memory_mib = (memory != memory_mib).then_some(memory);
            node.witness = Some(witness);
        }
        (self.plan, self.memory_mib) = (plan, memory_mib);
        self.cpu_percent = cpu_percent.unwrap_or(self.cpu_percent);
        self.disk_mib = disk_mib.unwrap_or(self.disk_mib);
        self.program = program;
        Ok(())
    }

    /// The host that the operator named.
    fn named_host(&self) -> Option<&str> {
        let given = self.given.as_ref().map(|g| g.host.as_str());
        self.service_host.as_deref().or(given)
    }

    /// The host in the URI: the one that was named; else `localhost` where only this machine, or any address of it, is meant.
    pub fn host(&self) -> String {
        if let Some(host) = self.named_host() {
            return host.to_string();
        }
        match self.bind {
            ip if ip.is_loopback() || ip.is_unspecified() => "localhost".to_string(),
            IpAddr::V6(ip) => format!("[{ip}]"),
            IpAddr::V4(ip) => ip.to_string(),
        }
    }

    /// The address at which processes of this machine reach the listeners for clients.
    pub fn local(&self) -> IpAddr {
        if self.bind.is_unspecified() {
            Ipv4Addr::LOCALHOST.into()
        } else {
            self.bind
        }
    }

    /// Whether a node keeps the log alone.
    pub fn is_witness(&self, node: &Node) -> bool {
        node.witness.unwrap_or(self.plan.is_witness(node.id))
    }

    /// The memory that a node runs with, MiB.
    pub fn memory_of(&self, node: &Node) -> u64 {
        node.memory_mib.unwrap_or(self.memory_mib)
    }

    /// The program that a node runs; empty is the supervisor's own.
    pub fn program_of<'a>(&'a self, node: &'a Node) -> &'a str {
        node.program.as_deref().unwrap_or(&self.program)
    }

    /// A node that is not there yet, with an id that none had, for the cluster of `dir`; where it comes `alone` the others go then.
    pub(super) fn new_node(
        &mut self,
        dir: &Path,
        witness: bool,
        alone: bool,
    ) -> anyhow::Result<Node> {
        let highest = self.nodes.iter().map(|n| n.id).max().unwrap_or(0);
        let id = self.next_id.max(highest + 1);
        // A node without its disk leaves room for the one that takes its place.
        let stay = || self.nodes.iter().filter(|n| !is_lost(dir, n));
        let home = match &self.engines {
            Some(ground) => {
                let engines = DockerHosts::read(&ground.file)?.able(&self.program)?;
                let engines = willing(engines, dir);
                Some(engines.pick(stay().filter_map(|n| n.home.as_ref()))?)
            }
            None => None,
        };
        let mut taken = ports_beside(dir);
        taken.extend(self.ports());
        let named = match &home {
            Some(home) if !self.name.is_empty() && !witness => {
                named_port(home, self.port, self.bind, stay().filter(|_| !alone))
            }
            _ => None,
        };
        let mut node = Node::new(id, self.bind, &mut taken, home)?;
        node.client_port = named.unwrap_or(node.client_port);
        self.next_id = id + 1;
        Ok(Node {
            witness: Some(witness),
            ..node
        })
    }

    fn refuse_copy(&self, dir: &Path) -> anyhow::Result<()> {
        let mut data_nodes = self.nodes.iter().filter(|node| !self.is_witness(node));
        data_nodes.try_for_each(|node| {
            crate::copies::refuse(dir, &self.cluster_id, node.id, self.peer_bind(node))
        })
    }

    /// Moves the service endpoint to `port`, and the nodes to other free ports.
    pub(super) fn move_to_port(&mut self, port: u16, dir: &Path) -> anyhow::Result<()> {
        ensure!(
            self.engines.is_none(),
            "the data of container nodes is not in {}; fork the cluster from a backup, with \
             `pontoon backup restore --to`",
            dir.display()
        );
        let mut taken = [ports_beside(dir), self.ports()].concat();
        ensure!(
            !taken.contains(&port) && TcpListener::bind((self.bind, port)).is_ok(),
            "port {port} is taken; choose another --port"
        );
        taken.push(port);

        for node in &mut self.nodes {
            let moved = Node::new(node.id, self.bind, &mut taken, None)?;
            [node.client_port, node.peer_port, node.metrics_port] = moved.ports();
        }
        self.port = port;
        self.replica_port = 0;
        self.console_port = 0;
        Ok(())
    }

    /// Every port that the cluster listens on, and perhaps 0.
    pub(super) fn ports(&self) -> Vec<u16> {
        let own = [self.port, self.replica_port, self.console_port];
        let nodes = self.nodes.iter().flat_map(Node::ports);
        own.into_iter().chain(nodes).collect()
    }

    /// The server's certificate names these hosts besides this machine.
    pub fn hosts(&self) -> Vec<String> {
        let engines = self.engines.as_ref().map(|g| DockerHosts::read(&g.file));
        let known = engines.and_then(Result::ok).map_or(Vec::new(), |e| e.all);
        known.iter().map(|e| e.address.to_string()).collect()
    }

    /// `host:port` of a node's listener for clients.
    pub fn client_addr(&self, node: &Node) -> String {
        let own = self.own_addr(node);
        let host = node.home.as_ref().map_or(self.local(), |h| h.address);
        own.unwrap_or_else(|| SocketAddr::new(host, node.client_port))
            .to_string()
    }

    /// `host:port` that clients are told of a node: by the host that was named, where that leads to the node too.
    pub fn announced(&self, node: &Node) -> String {
        let is_beside = node.home.is_none() && self.own_addr(node).is_none();
        match self.named_host().filter(|_| is_beside) {
            Some(host) => format!("{host}:{}", node.client_port),
            None => self.client_addr(node),
        }
    }

    /// Where a node's listener for clients is bound.
    pub fn client_bind(&self, node: &Node) -> SocketAddr {
        let own = self.own_addr(node);
        // In its container; the engine decides at which of its host's addresses that is reached.
        let bind = match node.home {
            Some(_) => Ipv4Addr::UNSPECIFIED.into(),
            None => self.bind,
        };
        own.unwrap_or_else(|| SocketAddr::new(bind, node.client_port))
    }

    /// A node's own address in 127/8, where the cluster has a name.
    fn own_addr(&self, node: &Node) -> Option<SocketAddr> {
        let [high, low] = self.port.to_be_bytes();
        // No two clusters of a machine have the same port, and not more than a few nodes at a time.
        let last = u8::try_from(node.id % 254).unwrap_or(0) + 1;
        let ip = Ipv4Addr::new(127, high, low, last);
        let has_own =
            !self.name.is_empty() && node.home.is_none() && self.bind == Ipv4Addr::LOCALHOST;
        has_own.then(|| SocketAddr::new(ip.into(), self.port))
    }

    /// `host:port` of a node's metrics; empty where it has none.
    pub fn metrics_addr(&self, node: &Node) -> String {
        match node.metrics_port {
            _ if node.home.is_some() => String::new(),
            0 => String::new(),
            port => SocketAddr::new(Ipv4Addr::LOCALHOST.into(), port).to_string(),
        }
    }

    /// `host:port` of a node's listener for peers: this machine alone, or its engine's host.
    pub fn peer_addr(&self, node: &Node) -> String {
        let host = node.home.as_ref().map(|h| h.address);
        SocketAddr::new(host.unwrap_or(Ipv4Addr::LOCALHOST.into()), node.peer_port).to_string()
    }

    /// Where a node's listener for peers is bound.
    pub fn peer_bind(&self, node: &Node) -> SocketAddr {
        let bind = match node.home {
            Some(_) => Ipv4Addr::UNSPECIFIED,
            None => Ipv4Addr::LOCALHOST,
        };
        SocketAddr::new(bind.into(), node.peer_port)
    }
}

impl Node {
    /// A node that begins, with ports beside those that are `taken`.
    fn new(
        id: u64,
        bind: IpAddr,
        taken: &mut Vec<u16>,
        home: Option<NodePlacement>,
    ) -> anyhow::Result<Node> {
        let at = |address: IpAddr| home.as_ref().map_or(address, |h| h.address);
        let is_local = home.is_none();
        let mut free = |address| free_port(at(address), is_local, taken);
        Ok(Node {
            id,
            client_port: free(bind)?,
            peer_port: free(bind)?,
            metrics_port: if is_local {
                free(Ipv4Addr::LOCALHOST.into())?
            } else {
                0
            },
            began: false,
            witness: None,
            memory_mib: None,
            program: None,
            restarts: 0,
            home,
        })
    }

    /// All that it listens at, and 0 perhaps.
    pub(super) fn ports(&self) -> [u16; 3] {
        [self.client_port, self.peer_port, self.metrics_port]
    }
}

/// Changes `cluster.json` under its lock: `f` gets what is there.
pub(super) fn change<T>(
    dir: &Path,
    f: impl FnOnce(Option<Spec>) -> anyhow::Result<(Spec, T)>,
) -> anyhow::Result<T> {
    let path = dir.join(EDIT);
    let _lock = lock_file::wait(&path).with_context(|| path.display().to_string())?;
    let (spec, answer) = f(read_unchecked(dir)?)?;
    replace(&dir.join(FILE), &serde_json::to_vec_pretty(&spec)?, true)?;
    Ok(answer)
}

pub(super) fn edit<T>(
    dir: &Path,
    f: impl FnOnce(&mut Spec) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    // Checked before the lock is taken, whose file would stay behind.
    require(dir)?;
    change(dir, |spec| {
        let mut spec = spec.ok_or_else(|| Error::NoCluster { dir: dir.into() })?;
        let answer = f(&mut spec)?;
        Ok((spec, answer))
    })
}

/// Adds a node, which the supervisor begins: it is empty, and no member until it is added as a learner.
///
/// # Errors
/// Where there is no cluster, or none that was formed.
pub fn add_node(dir: &Path, witness: bool) -> anyhow::Result<(Spec, Node)> {
    edit(dir, |spec| {
        ensure!(spec.formed, Error::NotFormed { dir: dir.into() });
        let count = spec.nodes.len();
        ensure!(
            count < crate::limits::MEMBERS_MAX,
            Error::TooManyNodes { count }
        );
        let node = spec.new_node(dir, witness, false)?;
        spec.nodes.push(node.clone());
        Ok((spec.clone(), node))
    })
}

/// A program as it is kept.
fn text_of(program: Option<&Path>, is_image: bool) -> anyhow::Result<String> {
    let Some(path) = program else {
        return Ok(String::new());
    };
    if is_image {
        let name = path.to_str().context("the image name is not valid UTF-8")?;
        return Ok(name.to_string());
    }
    let executable = rustix::fs::access(path, rustix::fs::Access::EXEC_OK).is_ok();
    ensure!(
        path.is_absolute() && path.is_file() && executable,
        "invalid binary {}: specify the absolute path of an executable file",
        path.display()
    );
    let text = path
        .to_str()
        .context("the path of the binary is not valid UTF-8")?;
    Ok(text.to_string())
}

/// Has a node begun anew, with the cluster's memory and program.
///
/// # Errors
/// Where there is none of that id.
pub fn restart_node(dir: &Path, id: u64) -> anyhow::Result<()> {
    edit(dir, |spec| {
        let node = spec.nodes.iter_mut().find(|n| n.id == id);
        let node = node.ok_or_else(|| Error::NoSuchNode {
            dir: dir.into(),
            id,
        })?;
        node.restarts += 1;
        (node.memory_mib, node.program) = (None, None);
        Ok(())
    })
}

/// Takes a node out, which the supervisor ends and whose folder it removes. That it is no member any more is the caller's to see.
///
/// # Errors
/// Where it is the only one, or there is none of that id.
pub fn remove_node(dir: &Path, id: u64) -> anyhow::Result<()> {
    edit(dir, |spec| {
        ensure!(
            spec.nodes.iter().any(|n| n.id == id),
            Error::NoSuchNode {
                dir: dir.into(),
                id
            }
        );
        ensure!(spec.nodes.len() > 1, Error::OnlyNode { id });
        spec.next_id = spec.next_id.max(id + 1);
        spec.nodes.retain(|n| n.id != id);
        Ok(())
    })
}

/// Reads `cluster.json`, or fails with [`Error::NoCluster`].
pub(crate) fn require(dir: &Path) -> anyhow::Result<Spec> {
    read_spec(dir)?.ok_or_else(|| Error::NoCluster { dir: dir.into() }.into())
}

/// Reads `cluster.json`; `None` if there is none. Fails for a copy of another directory.
pub fn read_spec(dir: &Path) -> anyhow::Result<Option<Spec>> {
    let spec = read_unchecked(dir)?;
    spec.iter().try_for_each(|spec| spec.refuse_copy(dir))?;
    Ok(spec)
}

/// Fails if one of the cluster directories in `parent` is a copy.
pub fn refuse_copies(parent: &Path) -> anyhow::Result<()> {
    let mut entries = parent.read_dir().into_iter().flatten().flatten();
    entries.try_for_each(|entry| refuse_copy(&entry.path()))
}

/// Fails only if `dir` is a copy of another cluster directory.
pub(super) fn refuse_copy(dir: &Path) -> anyhow::Result<()> {
    let spec = read_unchecked(dir).ok().flatten();
    spec.map_or(Ok(()), |spec| spec.refuse_copy(dir))
}

/// Reads `cluster.json`, also that of a copy.
pub(super) fn read_unchecked(dir: &Path) -> anyhow::Result<Option<Spec>> {
    let path = dir.join(FILE);
    let text = match std::fs::read(&path) {
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        read => read.with_context(|| path.display().to_string())?,
    };
    let spec: Spec =
        serde_json::from_slice(&text).with_context(|| format!("{} is corrupt", path.display()))?;
    ensure!(
        spec.version == VERSION,
        "{} has format version {}, but this release supports only version {VERSION}",
        path.display(),
        spec.version
    );
    Ok(Some(spec))
}

pub(super) fn resume(mut spec: Spec, wanted: &SpecOverrides, dir: &Path) -> anyhow::Result<Spec> {
    let other = |what: &str, has: String, asked: String| {
        anyhow!(
            "--{what} {asked} conflicts with the cluster in {}, which has --{what} {has}; \
             omit the flag, or use another --dir to create a new cluster",
            dir.display()
        )
    };
    if let Some(plan) = wanted.plan.filter(|p| *p != spec.plan) {
        return Err(other("plan", spec.plan.name().into(), plan.name().into()));
    }
    if let Some(port) = wanted.port.filter(|p| *p != spec.port) {
        return Err(other("port", spec.port.to_string(), port.to_string()));
    }
    if let Some(bind) = wanted.bind.filter(|b| *b != spec.bind) {
        return Err(other("bind", spec.bind.to_string(), bind.to_string()));
    }
    // The saved file stays in use, but an invalid one on the command line is a mistake.
    wanted
        .engines
        .as_deref()
        .map(DockerHosts::read)
        .transpose()?;
    if let Some(memory_mib) = wanted.memory_mib {
        spec.memory_mib = memory_mib;
        spec.nodes.iter_mut().for_each(|n| n.memory_mib = None);
    }
    spec.cpu_percent = wanted.cpu_percent.unwrap_or(spec.cpu_percent);
    spec.disk_mib = wanted.disk_mib.unwrap_or(spec.disk_mib);
    if let Some(given) = &wanted.given {
        spec.given = Some(given.checked()?);
    }
    if wanted.service_host.is_some() {
        spec.service_host.clone_from(&wanted.service_host);
    }
    if let Some(port) = wanted.console.filter(|p| *p != spec.console_port) {
        // The cluster's own address is free while it is stopped.
        let _held = TcpListener::bind((spec.bind, spec.port));
        check_console(port)?;
        spec.console_port = port;
    }
    if wanted.program.is_some() {
        spec.program = text_of(wanted.program.as_deref(), spec.engines.is_some())?;
        spec.nodes.iter_mut().for_each(|n| n.program = None);
    }
    Ok(spec)
}

/// A name that no cluster had.
pub fn new_cluster_id() -> String {
    format!("dev-{:08x}", rand::rng().random::<u32>())
}

/// The ports of the clusters whose folders are beside `dir`, as a console's are. Those of one that is stopped look free, and it needs
/// them again.
pub(super) fn ports_beside(dir: &Path) -> Vec<u16> {
    let beside = dir.parent().and_then(|all| std::fs::read_dir(all).ok());
    let folders = beside.into_iter().flatten().flatten();
    let specs = folders.filter_map(|folder| read_spec(&folder.path()).ok()?);
    specs.flat_map(|spec| spec.ports()).collect()
}

/// The new cluster of `dir`.
pub(super) fn create(wanted: &SpecOverrides, dir: &Path) -> anyhow::Result<Spec> {
    let plan = wanted.plan.unwrap_or(Plan::Premium);
    let bind = wanted.bind.unwrap_or(Ipv4Addr::LOCALHOST.into());
    let port = wanted.port.unwrap_or(6379);
    let has_own = wanted.engines.is_none() && bind == IpAddr::from(Ipv4Addr::LOCALHOST);
    ensure!(
        wanted.name.is_empty() || !has_own || port > 255,
        "--name requires a --port above 255, from which the nodes' addresses in 127/8 are derived"
    );
    let _held = TcpListener::bind((bind, port)).with_context(|| {
        format!(
            "cannot listen on {}; choose another --port",
            SocketAddr::new(bind, port)
        )
    })?;
    let console_port = wanted.console.unwrap_or(0);
    check_console(console_port)?;
    let mut taken = ports_beside(dir);
    taken.extend([port, console_port]);
    taken.extend(wanted.replica_port.or(replica_port::preferred(port)));
    let program = text_of(wanted.program.as_deref(), wanted.engines.is_some())?;
    let file = wanted.engines.as_deref();
    file.map(check_docker_hosts).transpose()?;
    let engines = file.map(DockerHosts::read).transpose()?;
    let engines = engines.map(|e| e.able(&program)).transpose()?;
    let mut nodes: Vec<Node> = Vec::new();
    for id in 1..=plan.nodes() {
        let homes = nodes.iter().filter_map(|n| n.home.as_ref());
        let home = engines.as_ref().map(|e| e.pick(homes)).transpose()?;
        let named = match &home {
            Some(home) if !wanted.name.is_empty() && !plan.is_witness(id) => {
                named_port(home, port, bind, nodes.iter())
            }
            _ => None,
        };
        let mut node = Node::new(id, bind, &mut taken, home)?;
        node.client_port = named.unwrap_or(node.client_port);
        nodes.push(node);
    }
    let cluster_id = new_cluster_id();
    let ground = |file: &PathBuf| {
        anyhow::Ok(Placement {
            file: std::path::absolute(file)?,
            label: cluster_id.clone(),
            given_up: Vec::new(),
        })
    };
    Ok(Spec {
        version: VERSION,
        engines: wanted.engines.as_ref().map(ground).transpose()?,
        cluster_id,
        plan,
        bind,
        port,
        replica_port: 0,
        memory_mib: wanted.memory_mib.unwrap_or(1024),
        cpu_percent: wanted.cpu_percent.unwrap_or(0),
        disk_mib: wanted.disk_mib.unwrap_or(0),
        given: wanted
            .given
            .as_ref()
            .map(ExternalCert::checked)
            .transpose()?,
        service_host: wanted.service_host.clone(),
        formed: false,
        next_id: plan.nodes() + 1,
        console_port,
        program,
        name: wanted.name.clone(),
        nodes,
    })
}

/// That the console can listen at its port; 0 is none.
fn check_console(port: u16) -> anyhow::Result<()> {
    let at = SocketAddr::new(Ipv4Addr::LOCALHOST.into(), port);
    TcpListener::bind(at).with_context(|| {
        format!("cannot listen on {at}; choose another --console port, or 0 to disable the console")
    })?;
    Ok(())
}

/// The cluster's own port, where a node at `home` can listen at it, so that the cluster's name can lead there: none of the `nodes` does at
/// that host, nor the gateway, nor anything else.
fn named_port<'a>(
    home: &NodePlacement,
    port: u16,
    bind: IpAddr,
    mut nodes: impl Iterator<Item = &'a Node>,
) -> Option<u16> {
    let has = |n: &Node| {
        let there = n.home.as_ref().is_some_and(|h| h.address == home.address);
        there && n.client_port == port
    };
    let is_here = TcpListener::bind((home.address, 0)).is_ok();
    let is_gateways = is_here && (bind.is_unspecified() || bind == home.address);
    let at = SocketAddr::new(home.address, port);
    let is_free = || TcpStream::connect_timeout(&at, PORT_PROBE_TIMEOUT).is_err();
    (!nodes.any(has) && !is_gateways && is_free()).then_some(port)
}

/// `count` ports of the loopback address that nobody listens on.
///
/// # Errors
/// When there are too few.
pub fn free_ports(count: usize) -> anyhow::Result<Vec<u16>> {
    let mut taken = Vec::new();
    for _ in 0..count {
        free_port(Ipv4Addr::LOCALHOST.into(), true, &mut taken)?;
    }
    Ok(taken)
}

/// The ports that the kernel gives to outgoing connections.
pub(super) fn ephemeral_ports() -> RangeInclusive<u16> {
    let range =
        std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").unwrap_or_default();
    let mut ends = range
        .split_whitespace()
        .filter_map(|n| n.parse::<u16>().ok());
    ends.next().unwrap_or(32_768)..=ends.next().unwrap_or(60_999)
}

/// A port that nobody listens on now, at an address of this machine or of another, and that the kernel gives to no outgoing
/// connection later.
pub(super) fn free_port(bind: IpAddr, is_local: bool, taken: &mut Vec<u16>) -> anyhow::Result<u16> {
    let ephemeral = ephemeral_ports();
    let mut rng = rand::rng();
    for _ in 0..10_000 {
        let port = rng.random_range(10_000..65_000);
        if ephemeral.contains(&port) || replica_port::is_reserved(port) || taken.contains(&port) {
            continue;
        }
        let free = |ip: IpAddr| {
            if is_local || ip.is_loopback() {
                TcpListener::bind((ip, port)).is_ok()
            } else {
                // Only a listener says that it is there; a container that does not run keeps no port.
                TcpStream::connect_timeout(&(ip, port).into(), PORT_PROBE_TIMEOUT).is_err()
            }
        };
        if free(bind) && (!is_local || free(Ipv4Addr::LOCALHOST.into())) {
            taken.push(port);
            return Ok(port);
        }
    }
    let (low, high) = ephemeral.into_inner();
    bail!("no free port outside net.ipv4.ip_local_port_range ({low} to {high}); narrow that range")
}

/// Replaces a file whole: readers see the old content or the new, never a part. Only its owner can read it. A power cut leaves one
/// of them where `sync` is given.
///
/// # Errors
/// When it cannot be written.
pub fn replace(path: &Path, content: &[u8], sync: bool) -> anyhow::Result<()> {
    let done = if sync {
        fs::replace(path, content, 0o600)
    } else {
        fs::replace_unsynced(path, content, 0o600)
    };
    done.with_context(|| path.display().to_string())
}
