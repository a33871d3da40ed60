//! `cluster.json`: the definition of a cluster (id, plan, nodes, ports), and the edits to it.
//!
//! - The file preserves the cluster's ID and ports across restarts. It is replaced atomically and
//!   synced.
//! - Every change is a read-modify-write under the `edit` lock, by whichever process makes it. The
//!   supervisor rereads the file while it runs, so nodes can be added and removed online.
//! - Ports are chosen once, outside the ephemeral range, so that no outgoing connection takes one
//!   while its node is down.

mod ports;

use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow, ensure};
use rand::RngExt;
use serde::{Deserialize, Serialize};

use pontoon_common::{fs, lock_file};
use pontoon_control::plan::Plan;
use pontoon_net::tls::check;
use pontoon_net::tls::files::Pair;

use super::cluster_dir::is_lost;
use super::container::{Placement, without_refusals};
use super::docker_host::{DockerHosts, NodePlacement, check_docker_hosts};
use super::encryption::{self, DiskKey};
use super::{Error, replica_port, shards};

pub(crate) use ports::free_port;
use ports::{check_console, service_port_at};
pub use ports::{ephemeral_ports, free_ports, neighbor_ports};

/// Checks a node's configuration before it is written.
pub(crate) type ConfigCheck = fn(&pontoon_config::Node) -> anyhow::Result<()>;

/// The options from the command line. `None` keeps the saved value, or the default of a new
/// cluster.
#[derive(Debug, Clone, Default)]
pub struct SpecOverrides {
    /// An additional check of each node's configuration, for values that this crate cannot
    /// validate, such as command names.
    pub check: Option<ConfigCheck>,
    pub plan: Option<Plan>,
    pub port: Option<u16>,
    pub replica_port: Option<u16>,
    pub memory_mib: Option<u64>,
    pub bind: Option<IpAddr>,
    pub unrestricted: bool,
    pub settings: Vec<(String, String)>,
    /// The port of the bundled console; 0 disables it.
    pub console: Option<u16>,
    /// The nodes' binary or image.
    pub program: Option<PathBuf>,
    /// The domain name of a new cluster; empty for none.
    pub name: String,
    /// The certificate to serve to clients instead of one from the cluster's own CA.
    pub given: Option<ExternalCert>,
    /// The host in the URI.
    pub service_host: Option<String>,
    /// The CPU limit of a node, in percent of one core; 0 is unlimited.
    pub cpu_percent: Option<u64>,
    /// The disk limit of a data node, in MiB; 0 is unlimited.
    pub disk_mib: Option<u64>,
    /// The Docker hosts file of a new cluster; `None` runs the nodes on this machine.
    pub engines: Option<PathBuf>,
    /// The key that encrypts the nodes' disks.
    pub disk_key: Option<DiskKey>,
}

/// A server certificate that the user provides. Its files are reloaded when they are replaced.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExternalCert {
    /// The certificate with its chain, PEM.
    pub cert: PathBuf,
    /// Its key, PEM.
    pub key: PathBuf,
    /// The CA with which clients verify it, PEM.
    pub ca: PathBuf,
    /// A host name in the certificate that resolves to the gateway.
    pub host: String,
}

impl ExternalCert {
    /// Validates the files, and makes their paths absolute.
    ///
    /// # Errors
    /// Fails if a file cannot be read or is invalid, or if the key does not match the certificate.
    pub(super) fn checked(&self) -> anyhow::Result<ExternalCert> {
        let canonical = |p: &PathBuf| p.canonicalize().with_context(|| p.display().to_string());
        let given = ExternalCert {
            cert: canonical(&self.cert)?,
            key: canonical(&self.key)?,
            ca: canonical(&self.ca)?,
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

/// The definition of a cluster, stored in `cluster.json`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Spec {
    version: u32,
    /// The cluster ID, which every peer certificate contains.
    pub cluster_id: String,
    /// The plan, which determines the number of data nodes and witnesses.
    pub plan: Plan,
    /// Where the gateway and the nodes listen for clients.
    pub bind: IpAddr,
    /// The port of the service endpoint.
    pub port: u16,
    /// The port of the replica endpoint. It is 0 in a file that an earlier release wrote, until the
    /// next start.
    #[serde(default)]
    pub replica_port: u16,
    /// The plan's memory per node, in MiB.
    pub memory_mib: u64,
    /// Whether the cluster has had a primary. From then on, no node bootstraps it again.
    pub formed: bool,
    /// The nodes and their ports.
    pub nodes: Vec<Node>,
    /// The ID of the next node. IDs are never reused.
    #[serde(default)]
    pub(super) next_id: u64,
    /// The port of the bundled console; 0 if there is none.
    #[serde(default)]
    pub console_port: u16,
    /// The nodes' binary or image; empty for the supervisor's binary or the hosts file's image.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub program: String,
    /// The cluster's domain name; empty for none.
    ///
    /// The name resolves directly to nodes, so nodes listen on the service port where possible.
    /// Each local node gets its own address in 127.0.0.0/8 for this. With containers, only one node
    /// per Docker host can use the service port.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub name: String,
    /// The certificate to serve to clients instead of one from the cluster's own CA.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub given: Option<ExternalCert>,
    /// The host in the service URI, if the user chose one. An IPv6 address has brackets.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service_host: Option<String>,
    /// The CPU limit of a container node, in percent of one core; 0 is unlimited.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub cpu_percent: u64,
    /// The disk limit of a data node, in MiB; 0 is unlimited. It applies from the node's next
    /// start.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub disk_mib: u64,
    /// The Docker hosts, if the nodes run as containers. The gateway always runs on this machine.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub engines: Option<Placement>,
    /// The key of the nodes that are created from now on; `None` if they are not encrypted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_key: Option<DiskKey>,
}

/// The definition of one node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    pub id: u64,
    /// The port of its listener for clients.
    pub client_port: u16,
    /// The port of its listener for peers.
    pub peer_port: u16,
    /// The port of its metrics, on the loopback address; 0 if it has none.
    #[serde(default)]
    pub metrics_port: u16,
    /// Whether the node has ever been a Raft member. Such a node must not start with an empty disk,
    /// because it would have forgotten its votes and log.
    #[serde(default)]
    pub began: bool,
    /// Whether the node is a witness. If unset, [`Plan::is_witness`] derives this from the node's
    /// ID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) witness: Option<bool>,
    /// The node's current memory in MiB, if the plan has changed to another size. A requested
    /// restart clears this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) memory_mib: Option<u64>,
    /// The node's current binary or image, if the cluster's has changed since. A requested restart
    /// clears this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) program: Option<String>,
    /// The number of requested restarts. Incrementing it makes the supervisor restart the node.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub restarts: u64,
    /// Its Docker host, if it runs as a container.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub home: Option<NodePlacement>,
    /// The key that the node reads; `None` if its disk is not encrypted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_key: Option<DiskKey>,
}

fn is_zero(n: &u64) -> bool {
    *n == 0
}

/// The version of `cluster.json`.
const VERSION: u32 = 1;
/// The version of a file that names a disk key. An earlier release must refuse it, because its
/// edits would drop those fields.
const ENCRYPTED_VERSION: u32 = 2;
pub(crate) const FILE: &str = "cluster.json";
const EDIT: &str = "edit";
pub(crate) const DEFAULT_PORT: u16 = 6379;

impl Spec {
    /// Changes the plan, sizes and binary. Existing nodes keep their memory and binary until a
    /// restart.
    pub(super) fn set_plan(
        &mut self,
        plan: Plan,
        (memory_mib, cpu_percent, disk_mib): (u64, Option<u64>, Option<u64>),
        program: Option<&Path>,
    ) -> anyhow::Result<()> {
        let program = validate_program(program, self.engines.is_some())?;
        if self.disk_key.is_some() && self.engines.is_none() {
            encryption::check_program(&program)?;
        }

        for i in 0..self.nodes.len() {
            let memory = self.memory_of(&self.nodes[i]);
            let witness = self.is_witness(&self.nodes[i]);
            let current = self.program_of(&self.nodes[i]).to_string();
            let node = &mut self.nodes[i];
            node.program = (current != program).then_some(current);
            node.memory_mib = (memory != memory_mib).then_some(memory);
            node.witness = Some(witness);
        }

        self.plan = plan;
        self.memory_mib = memory_mib;
        self.cpu_percent = cpu_percent.unwrap_or(self.cpu_percent);
        self.disk_mib = disk_mib.unwrap_or(self.disk_mib);
        self.program = program;
        Ok(())
    }

    /// The host name that the user configured for the service, directly or with an external
    /// certificate.
    fn named_host(&self) -> Option<&str> {
        let given = self.given.as_ref().map(|g| g.host.as_str());
        self.service_host.as_deref().or(given)
    }

    /// Returns the host in the service URI: the one that the user chose, or else the bind address,
    /// with `localhost` for a loopback or wildcard address.
    pub(crate) fn host(&self) -> String {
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
    pub(crate) fn local(&self) -> IpAddr {
        if self.bind.is_unspecified() {
            Ipv4Addr::LOCALHOST.into()
        } else {
            self.bind
        }
    }

    /// Whether a node has yet to create the cluster.
    pub(crate) fn bootstraps(&self, node: &Node) -> bool {
        !self.formed && self.nodes.first().is_some_and(|first| first.id == node.id)
    }

    /// Whether a node is a witness, which stores only the log.
    pub fn is_witness(&self, node: &Node) -> bool {
        node.witness.unwrap_or(self.plan.is_witness(node.id))
    }

    /// The memory that a node runs with, MiB.
    pub(crate) fn memory_of(&self, node: &Node) -> u64 {
        node.memory_mib.unwrap_or(self.memory_mib)
    }

    /// The binary or image that a node runs; empty for the default.
    pub(crate) fn program_of<'a>(&'a self, node: &'a Node) -> &'a str {
        node.program.as_deref().unwrap_or(&self.program)
    }

    /// Allocates the ID, Docker host and ports of a new node. `replaces_all` means that the node
    /// will replace all existing nodes, so it may take over the service port from one of them.
    pub(super) fn new_node(
        &mut self,
        dir: &Path,
        witness: bool,
        replaces_all: bool,
    ) -> anyhow::Result<Node> {
        let highest = self.nodes.iter().map(|n| n.id).max().unwrap_or(0);
        let id = self.next_id.max(highest + 1);

        // A lost node does not count toward its host's load, so its replacement can run there.
        let intact_nodes = || self.nodes.iter().filter(|n| !is_lost(dir, n));
        let home = match &self.engines {
            Some(placement) => {
                let hosts = DockerHosts::read(&placement.file)?.available(&self.program)?;
                let hosts = shards::sort_hosts(without_refusals(hosts, dir), dir);
                Some(hosts.pick(intact_nodes().filter_map(|n| n.home.as_ref()))?)
            }
            None => None,
        };

        let mut taken = neighbor_ports(dir);
        taken.extend(self.ports());
        let service_port = match &home {
            Some(home) if !self.name.is_empty() && !witness => service_port_at(
                home,
                self.port,
                self.bind,
                intact_nodes().filter(|_| !replaces_all),
            ),
            _ => None,
        };

        let mut node = Node::new(id, self.bind, &mut taken, home)?;
        node.client_port = service_port.unwrap_or(node.client_port);
        self.next_id = id + 1;
        Ok(Node {
            witness: Some(witness),
            disk_key: self.disk_key.clone(),
            ..node
        })
    }

    /// Replaces every node with a new one of its kind. The old ones may still be running, but must
    /// stop before the new ones start.
    pub(crate) fn replace_nodes(&mut self, dir: &Path) -> anyhow::Result<()> {
        let before = self.clone();
        let highest = self.nodes.drain(..).map(|n| n.id).max().unwrap_or(0);
        self.next_id = self.next_id.max(highest + 1);

        for old in &before.nodes {
            let is_witness = before.is_witness(old);
            let mut node = self.new_node(dir, is_witness, false)?;

            // The service port at a Docker host looks taken while an old container listens there.
            let address = |n: &Node| n.home.as_ref().map(|home| home.address);
            let has_port = |n: &Node| {
                n.home.is_some() && address(n) == address(&node) && n.client_port == before.port
            };
            if !is_witness && before.nodes.iter().any(has_port) && !self.nodes.iter().any(has_port)
            {
                node.client_port = before.port;
            }
            self.nodes.push(node);
        }
        Ok(())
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
        let mut taken = [neighbor_ports(dir), self.ports()].concat();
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

    /// Every port that the cluster listens on. A disabled listener appears as 0.
    pub(super) fn ports(&self) -> Vec<u16> {
        let own = [self.port, self.replica_port, self.console_port];
        let nodes = self.nodes.iter().flat_map(Node::ports);
        own.into_iter().chain(nodes).collect()
    }

    /// The addresses of the Docker hosts, which the server certificate must include.
    pub(crate) fn hosts(&self) -> Vec<String> {
        let hosts = self.engines.as_ref().map(|g| DockerHosts::read(&g.file));
        let known = hosts.and_then(Result::ok).map_or(Vec::new(), |e| e.all);
        known.iter().map(|e| e.address.to_string()).collect()
    }

    /// `host:port` of a node's listener for clients.
    pub fn client_addr(&self, node: &Node) -> String {
        let own = self.own_addr(node);
        let host = node.home.as_ref().map_or(self.local(), |h| h.address);
        own.unwrap_or_else(|| SocketAddr::new(host, node.client_port))
            .to_string()
    }

    /// The `host:port` that a node advertises to clients. A local node on the cluster's bind
    /// address advertises the configured service host, if there is one, instead of an IP address.
    pub fn announced(&self, node: &Node) -> String {
        let shares_host = node.home.is_none() && self.own_addr(node).is_none();
        match self.named_host().filter(|_| shares_host) {
            Some(host) => format!("{host}:{}", node.client_port),
            None => self.client_addr(node),
        }
    }

    /// Where a node's listener for clients is bound.
    pub(crate) fn client_bind(&self, node: &Node) -> SocketAddr {
        let own = self.own_addr(node);
        // A container binds the wildcard address. Docker publishes the port on the host's address.
        let bind = match node.home {
            Some(_) => Ipv4Addr::UNSPECIFIED.into(),
            None => self.bind,
        };
        own.unwrap_or_else(|| SocketAddr::new(bind, node.client_port))
    }

    /// Returns the node's dedicated address in 127.0.0.0/8, with the service port. Only local nodes
    /// of a cluster that has a domain name and binds 127.0.0.1 have one.
    fn own_addr(&self, node: &Node) -> Option<SocketAddr> {
        let [high, low] = self.port.to_be_bytes();
        // Derive the address from the service port and the node ID. It is unique because clusters
        // on one machine have different ports, and a cluster has only a few nodes at a time.
        let last = u8::try_from(node.id % 254).unwrap_or(0) + 1;
        let ip = Ipv4Addr::new(127, high, low, last);
        let has_own =
            !self.name.is_empty() && node.home.is_none() && self.bind == Ipv4Addr::LOCALHOST;
        has_own.then(|| SocketAddr::new(ip.into(), self.port))
    }

    /// `host:port` of a node's metrics; empty where it has none.
    pub(crate) fn metrics_addr(&self, node: &Node) -> String {
        match node.metrics_port {
            _ if node.home.is_some() => String::new(),
            0 => String::new(),
            port => SocketAddr::new(Ipv4Addr::LOCALHOST.into(), port).to_string(),
        }
    }

    /// `host:port` of a node's peer listener: on the loopback address, or on its Docker host.
    pub fn peer_addr(&self, node: &Node) -> String {
        let host = node.home.as_ref().map(|h| h.address);
        SocketAddr::new(host.unwrap_or(Ipv4Addr::LOCALHOST.into()), node.peer_port).to_string()
    }

    /// Where a node's listener for peers is bound.
    pub(crate) fn peer_bind(&self, node: &Node) -> SocketAddr {
        let bind = match node.home {
            Some(_) => Ipv4Addr::UNSPECIFIED,
            None => Ipv4Addr::LOCALHOST,
        };
        SocketAddr::new(bind.into(), node.peer_port)
    }
}

impl Node {
    /// Creates a node with free ports that are not in `taken`, and adds them to it.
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
            home,
            ..Node::default()
        })
    }

    /// The node's ports. A disabled listener appears as 0.
    pub(super) fn ports(&self) -> [u16; 3] {
        [self.client_port, self.peer_port, self.metrics_port]
    }
}

/// Rewrites `cluster.json` under its lock. `f` gets the current content, if the file exists.
pub(super) fn change<T>(
    dir: &Path,
    f: impl FnOnce(Option<Spec>) -> anyhow::Result<(Spec, T)>,
) -> anyhow::Result<T> {
    let path = dir.join(EDIT);
    let _lock = lock_file::wait(&path).with_context(|| path.display().to_string())?;
    let (mut spec, result) = f(read_unchecked(dir)?)?;

    let has_key = spec.disk_key.is_some() || spec.nodes.iter().any(|n| n.disk_key.is_some());
    spec.version = if has_key { ENCRYPTED_VERSION } else { VERSION };
    replace(&dir.join(FILE), &serde_json::to_vec_pretty(&spec)?, true)?;
    Ok(result)
}

pub(super) fn edit<T>(
    dir: &Path,
    f: impl FnOnce(&mut Spec) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    // Check that the cluster exists first, so that no lock file is created in an unrelated
    // directory.
    require(dir)?;
    change(dir, |spec| {
        let mut spec = spec.ok_or_else(|| Error::NoCluster { dir: dir.into() })?;
        let result = f(&mut spec)?;
        Ok((spec, result))
    })
}

/// Adds an empty node, which the supervisor starts. It is not a member until it is added as a
/// learner.
///
/// # Errors
/// Fails if the cluster does not exist, has never had a primary or already has the maximum number
/// of nodes, or if no port or Docker host is available.
pub(crate) fn add_node(dir: &Path, witness: bool) -> anyhow::Result<(Spec, Node)> {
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

/// Validates a binary or image, and returns its stored form.
fn validate_program(program: Option<&Path>, is_image: bool) -> anyhow::Result<String> {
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

/// Requests a restart of a node, with the cluster's current memory and binary.
///
/// # Errors
/// Fails if there is no such node.
pub(crate) fn restart_node(dir: &Path, id: u64) -> anyhow::Result<()> {
    edit(dir, |spec| {
        let node = spec.nodes.iter_mut().find(|n| n.id == id);
        let node = node.ok_or_else(|| Error::NoSuchNode {
            dir: dir.into(),
            id,
        })?;
        node.restarts += 1;
        node.memory_mib = None;
        node.program = None;
        encryption::refresh(node, spec.disk_key.as_ref());
        Ok(())
    })
}

/// Removes a node, which the supervisor then stops and deletes. The caller must check that it is no
/// longer a member.
///
/// # Errors
/// Fails if node `id` does not exist or is the only node.
pub(crate) fn remove_node(dir: &Path, id: u64) -> anyhow::Result<()> {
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
pub fn refuse_copy(dir: &Path) -> anyhow::Result<()> {
    let spec = read_unchecked(dir).ok().flatten();
    spec.map_or(Ok(()), |spec| spec.refuse_copy(dir))
}

/// Like [`read_spec`], but also accepts a directory that is a copy of another cluster's.
pub(super) fn read_unchecked(dir: &Path) -> anyhow::Result<Option<Spec>> {
    let path = dir.join(FILE);
    let text = match std::fs::read(&path) {
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        read => read.with_context(|| path.display().to_string())?,
    };

    let spec: Spec =
        serde_json::from_slice(&text).with_context(|| format!("{} is corrupt", path.display()))?;
    ensure!(
        (VERSION..=ENCRYPTED_VERSION).contains(&spec.version),
        "{} has format version {}, but this release supports at most version {ENCRYPTED_VERSION}",
        path.display(),
        spec.version
    );
    Ok(Some(spec))
}

pub(super) fn resume(
    mut spec: Spec,
    overrides: &SpecOverrides,
    dir: &Path,
) -> anyhow::Result<Spec> {
    let conflict = |flag: &str, saved: String, requested: String| {
        anyhow!(
            "--{flag} {requested} conflicts with the cluster in {}, which has --{flag} {saved}; \
             omit the flag, or use another --dir to create a new cluster",
            dir.display()
        )
    };
    if let Some(plan) = overrides.plan.filter(|p| *p != spec.plan) {
        return Err(conflict(
            "plan",
            spec.plan.name().into(),
            plan.name().into(),
        ));
    }
    if let Some(port) = overrides.port.filter(|p| *p != spec.port) {
        return Err(conflict("port", spec.port.to_string(), port.to_string()));
    }
    if let Some(bind) = overrides.bind.filter(|b| *b != spec.bind) {
        return Err(conflict("bind", spec.bind.to_string(), bind.to_string()));
    }

    // An existing cluster keeps its saved Docker hosts file. Validate the file given with
    // `--engines` anyway, so that a mistake in it is reported.
    overrides
        .engines
        .as_deref()
        .map(DockerHosts::read)
        .transpose()?;

    if let Some(memory_mib) = overrides.memory_mib {
        spec.memory_mib = memory_mib;
        spec.nodes.iter_mut().for_each(|n| n.memory_mib = None);
    }
    spec.cpu_percent = overrides.cpu_percent.unwrap_or(spec.cpu_percent);
    spec.disk_mib = overrides.disk_mib.unwrap_or(spec.disk_mib);
    if let Some(given) = &overrides.given {
        spec.given = Some(given.checked()?);
    }
    if overrides.service_host.is_some() {
        spec.service_host.clone_from(&overrides.service_host);
    }

    if let Some(port) = overrides.console.filter(|p| *p != spec.console_port) {
        // Bind the service port during the check, so that a console port equal to it is refused
        // even though the cluster is stopped.
        let _held = TcpListener::bind((spec.bind, spec.port));
        check_console(port)?;
        spec.console_port = port;
    }
    if overrides.program.is_some() {
        spec.program = validate_program(overrides.program.as_deref(), spec.engines.is_some())?;
        spec.nodes.iter_mut().for_each(|n| n.program = None);
        if spec.disk_key.is_some() && spec.engines.is_none() {
            encryption::check_program(&spec.program)?;
        }
    }
    encryption::resume(&mut spec, overrides.disk_key.as_ref(), dir)?;
    Ok(spec)
}

/// Generates a random cluster ID.
pub fn new_cluster_id() -> String {
    format!("dev-{:08x}", rand::rng().random::<u32>())
}

/// Defines a new cluster for `dir`.
pub(super) fn create(overrides: &SpecOverrides, dir: &Path) -> anyhow::Result<Spec> {
    let plan = overrides.plan.unwrap_or(Plan::Premium);
    let bind = overrides.bind.unwrap_or(Ipv4Addr::LOCALHOST.into());
    let port = overrides.port.unwrap_or(DEFAULT_PORT);
    let has_own = overrides.engines.is_none() && bind == IpAddr::from(Ipv4Addr::LOCALHOST);
    ensure!(
        overrides.name.is_empty() || !has_own || port > 255,
        "--name requires a --port above 255, from which the nodes' addresses in 127/8 are derived"
    );

    let _held = TcpListener::bind((bind, port)).with_context(|| {
        format!(
            "cannot listen on {}; choose another --port",
            SocketAddr::new(bind, port)
        )
    })?;
    let console_port = overrides.console.unwrap_or(0);
    check_console(console_port)?;

    let mut taken = neighbor_ports(dir);
    taken.extend(shards::endpoint_ports(dir, port).chain([console_port]));
    taken.extend(overrides.replica_port.or(replica_port::preferred(port)));

    let program = validate_program(overrides.program.as_deref(), overrides.engines.is_some())?;
    let file = overrides.engines.as_deref();
    file.map(check_docker_hosts).transpose()?;
    let hosts = file.map(DockerHosts::read).transpose()?;
    let hosts = hosts.map(|e| e.available(&program)).transpose()?;
    let hosts = hosts.map(|hosts| shards::sort_hosts(hosts, dir));

    let mut nodes: Vec<Node> = Vec::new();
    for id in 1..=plan.nodes() {
        let homes = nodes.iter().filter_map(|n| n.home.as_ref());
        let home = hosts.as_ref().map(|e| e.pick(homes)).transpose()?;
        let service_port = match &home {
            Some(home) if !overrides.name.is_empty() && !plan.is_witness(id) => {
                service_port_at(home, port, bind, nodes.iter())
            }
            _ => None,
        };
        let mut node = Node::new(id, bind, &mut taken, home)?;
        node.client_port = service_port.unwrap_or(node.client_port);
        nodes.push(node);
    }

    let cluster_id = new_cluster_id();
    let placement = |file: &PathBuf| {
        anyhow::Ok(Placement {
            file: std::path::absolute(file)?,
            label: cluster_id.clone(),
            given_up: Vec::new(),
        })
    };

    let mut spec = Spec {
        version: VERSION,
        engines: overrides.engines.as_ref().map(placement).transpose()?,
        cluster_id,
        plan,
        bind,
        port,
        replica_port: 0,
        memory_mib: overrides.memory_mib.unwrap_or(1024),
        cpu_percent: overrides.cpu_percent.unwrap_or(0),
        disk_mib: overrides.disk_mib.unwrap_or(0),
        given: overrides
            .given
            .as_ref()
            .map(ExternalCert::checked)
            .transpose()?,
        service_host: overrides.service_host.clone(),
        formed: false,
        next_id: plan.nodes() + 1,
        console_port,
        program,
        name: overrides.name.clone(),
        nodes,
        disk_key: None,
    };
    encryption::initialize(&mut spec, overrides.disk_key.as_ref(), dir)?;
    Ok(spec)
}

/// Atomically replaces a file with one that only its owner can read. With `sync`, the file also
/// survives a power failure.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn replace(path: &Path, content: &[u8], sync: bool) -> anyhow::Result<()> {
    let done = if sync {
        fs::replace(path, content, 0o600)
    } else {
        fs::replace_unsynced(path, content, 0o600)
    };
    done.with_context(|| path.display().to_string())
}
