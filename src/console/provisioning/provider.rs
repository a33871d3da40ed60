//! The interface between the console and the infrastructure on which services run.
//!
//! **Invariants** for every implementation: each call can safely be repeated if the console was
//! killed in the middle of it, and a provider only carries out actions. The planner decides which
//! actions to take.

mod applied_plan;
mod host;
mod local;
mod ports;
mod request;
mod sharding;

use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use serde::Deserialize;

use pontoon_admin_client::Address;
use pontoon_control::model::{Connection, Service};
use pontoon_gateway::loading_responder::LoadingResponder;
use pontoon_net::tls::peer::Files;

use crate::catalog::Plan;
pub use local::{Local, set_port_range};
pub use ports::{InvalidPortRange, PortRange, ShardPorts};
pub use request::{ForkOptions, RestoreRequest, RestoreTo, fork_args};
pub use sharding::{Sharding, sharding_of, sources_flag};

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

/// The infrastructure on which services run.
pub trait Provider: Send + Sync {
    /// Starts a service's processes, or adopts those that are running. A new service is created
    /// from the template in `birth`.
    fn start<'a>(
        &'a self,
        service: &'a Service,
        birth: &'a NodeTemplate,
    ) -> BoxFuture<'a, anyhow::Result<()>>;

    /// Stops a service's processes and keeps its data. Nodes on an unreachable host are still
    /// reported as running afterwards.
    fn stop<'a>(&'a self, id: &'a str) -> BoxFuture<'a, anyhow::Result<()>>;

    /// Deletes all data of a stopped service.
    fn delete<'a>(&'a self, id: &'a str) -> BoxFuture<'a, anyhow::Result<()>>;

    /// Starts an empty data node or witness.
    fn add_node<'a>(&'a self, id: &'a str, witness: bool) -> BoxFuture<'a, anyhow::Result<()>>;

    /// Sets the plan and release for nodes that start from now on. Running nodes are unaffected,
    /// except that a new CPU limit applies to them at once.
    fn set_plan<'a>(
        &'a self,
        service: &'a Service,
        birth: &'a NodeTemplate,
    ) -> BoxFuture<'a, anyhow::Result<()>>;

    /// Restarts a node with the current plan and release.
    fn restart_node<'a>(&'a self, id: &'a str, node: u64) -> BoxFuture<'a, anyhow::Result<()>>;

    /// Stops a node that is not a member of the Raft cluster, and deletes its data.
    fn remove_node<'a>(&'a self, id: &'a str, node: u64) -> BoxFuture<'a, anyhow::Result<()>>;

    /// The service's deployment, or `None` if nothing is deployed.
    fn place(&self, id: &str) -> anyhow::Result<Option<Deployment>>;

    /// Creates a stopped service of one node from a backup.
    fn fork<'a>(
        &'a self,
        id: &'a str,
        request: &'a RestoreRequest,
        options: &'a ForkOptions,
    ) -> BoxFuture<'a, anyhow::Result<RestorePoint>> {
        let args = fork_args(request, options);
        Box::pin(async move { self.restore(id, options.port, &args).await })
    }

    /// Replaces the data of a stopped service with a backup. The service is left stopped, with one
    /// node, a new cluster id, and the same address and password.
    fn restore_backup<'a>(
        &'a self,
        id: &'a str,
        request: &'a RestoreRequest,
    ) -> BoxFuture<'a, anyhow::Result<RestorePoint>> {
        Box::pin(async move { self.restore_in_place(id, &request.to_args()).await })
    }

    /// Implements [`Provider::fork`]; `args` are flags of `pontoon backup restore`.
    fn restore<'a>(
        &'a self,
        id: &'a str,
        port: u16,
        args: &'a [String],
    ) -> BoxFuture<'a, anyhow::Result<RestorePoint>>;

    /// Implements [`Provider::restore_backup`]; `args` are flags of `pontoon backup restore`.
    fn restore_in_place<'a>(
        &'a self,
        id: &'a str,
        args: &'a [String],
    ) -> BoxFuture<'a, anyhow::Result<RestorePoint>>;

    /// Recovers a stopped service from the disk of `node`, whose log must end at index `last`. The
    /// service is left stopped, with a new cluster ID and the same address and password.
    fn recover<'a>(
        &'a self,
        id: &'a str,
        node: u64,
        last: u64,
    ) -> BoxFuture<'a, anyhow::Result<RestorePoint>>;

    /// Listens at a stopped service's endpoint and answers clients with a LOADING error, until the
    /// returned responder is dropped.
    fn stand_in<'a>(&'a self, id: &'a str) -> BoxFuture<'a, anyhow::Result<LoadingResponder>>;

    /// The progress message of a running restore or fork.
    fn restored_so_far(&self, id: &str) -> Option<String>;

    /// Publishes a new password in the connection details. The caller must ensure that the nodes
    /// accept it.
    fn set_password<'a>(
        &'a self,
        id: &'a str,
        password: &'a str,
    ) -> BoxFuture<'a, anyhow::Result<()>>;

    /// Stores the display name with the service, so that it survives the loss of the database.
    fn keep_name(&self, id: &str, name: &str) -> anyhow::Result<()>;

    /// Stores the ID of a deployed service's organization with the service, so that it survives the
    /// loss of the database. [`Provider::start`] does that too.
    fn keep_organization(&self, service: &Service) -> anyhow::Result<()>;

    /// The ID of the organization that is stored with a service, if any.
    fn organization(&self, id: &str) -> anyhow::Result<Option<String>>;

    /// The file that holds the copy of a service's users and settings, which
    /// [`Provider::restore_in_place`] and [`Provider::recover`] read. By default no copy is kept.
    fn rules_file(&self, _id: &str) -> Option<PathBuf> {
        None
    }

    /// The state of the service's supervisor and gateways; `None` if it has none.
    fn liveness(&self, _id: &str) -> Option<pontoon_supervisor::Liveness> {
        None
    }

    /// Returns the nodes that must restart to apply a changed plan limit, such as the disk limit.
    /// Memory changes are not included, because the reconciler detects those itself.
    fn outdated_nodes(&self, _id: &str) -> Vec<u64> {
        Vec::new()
    }

    /// Checks that this provider has the capacity to run the nodes of `plan`. The error is a reason
    /// to show to the user. The default implementation accepts every plan.
    fn check_size(&self, _plan: &Plan, _containers: bool) -> Result<(), String> {
        Ok(())
    }

    /// Discovers all deployed services, including those that the console did not create.
    fn found(&self) -> anyhow::Result<Vec<DiscoveredService>>;

    /// Whether the service's processes are managed outside the console.
    fn kept_elsewhere(&self, id: &str) -> bool;

    /// The tail of a node's log.
    fn log(&self, id: &str, node: u64) -> anyhow::Result<String>;

    /// Returns notes for users on which plan limits and guarantees are enforced, for nodes that run
    /// as `containers` or else as processes.
    fn limits(&self, containers: bool) -> &'static [&'static str];

    /// A free port for a new service endpoint that is not among `taken`.
    fn port(&self, taken: &[u16]) -> anyhow::Result<u16>;

    /// The provider's support for services with shards, if it has any.
    fn sharding(&self) -> Option<&dyn Sharding> {
        None
    }
}

/// The parameters with which a service's nodes start.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeTemplate {
    /// The release's binary, or its image if the nodes are containers.
    pub program: String,
    /// The service's domain name; empty if it has none.
    pub name: String,
    /// The Docker hosts file; `None` if the nodes are processes.
    pub engines: Option<PathBuf>,
    /// The CPU limit per node, in percent of one core (0 = unlimited). `None` keeps the current
    /// limit.
    pub cpu_percent: Option<u64>,
    /// The disk limit per data node, in MiB (0 = unlimited). `None` keeps the current limit.
    pub disk_mib: Option<u64>,
}

/// A deployed service, which may be missing from the database.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiscoveredService {
    /// The service ID.
    pub id: String,
    /// The display name; empty if none was stored with the service.
    pub name: String,
    /// The cluster ID.
    pub cluster: String,
    /// The plan ID.
    pub plan: String,
    /// The port of the service endpoint.
    pub port: u16,
    /// A node's memory, MiB.
    pub memory_mib: u32,
    /// The binary or image that the nodes run.
    pub program: String,
    /// Whether the nodes are containers, in which case `program` is an image.
    pub containers: bool,
}

/// The position to which a service was restored or recovered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub struct RestorePoint {
    /// The index of the last restored log entry.
    pub index: u64,
    /// The time of that entry, in Unix milliseconds; 0 if unknown.
    pub time_ms: u64,
}

/// The deployed state of a service, as its provider reports it.
#[derive(Debug, Clone)]
pub struct Deployment {
    /// The cluster ID.
    pub cluster: String,
    /// The domain name in the service's certificates; empty if there is none.
    pub name: String,
    /// The certificate files for admin connections to the nodes.
    pub operator: Files,
    /// Whether the supervisor is running.
    pub supervised: bool,
    /// The ID of the plan with which nodes are currently started.
    pub plan: String,
    /// The memory with which data nodes are currently started, in MiB.
    pub memory_mib: u64,
    /// The binary or image with which nodes are currently started.
    pub program: String,
    /// The deployed nodes.
    pub nodes: Vec<DeployedNode>,
    /// The reachable Docker hosts; empty if the nodes are local processes.
    pub hosts: Vec<String>,
    /// The connection details, once they are known.
    pub connection: Option<Connection>,
}

impl Deployment {
    /// Whether the nodes are containers.
    pub fn is_of_containers(&self) -> bool {
        self.nodes.iter().any(|n| !n.host.is_empty())
    }
}

/// The deployed state of one node.
#[derive(Debug, Clone)]
pub struct DeployedNode {
    /// The node ID.
    pub id: u64,
    /// The client and peer addresses.
    pub address: Address,
    /// The `host:port` that is announced to clients.
    pub announced: String,
    /// Whether the node's process is running. Also true if the node could not be stopped because
    /// its host was unreachable.
    pub running: bool,
    /// Whether the node's disk has disappeared.
    pub lost: bool,
    /// Whether the node's disk was found to be corrupt.
    pub damaged: bool,
    /// Whether the node is a witness.
    pub witness: bool,
    /// The memory with which the node was started, in MiB.
    pub memory_mib: u64,
    /// The binary or image that the node runs.
    pub program: String,
    /// The node's Docker host; empty for a local process.
    pub host: String,
    /// When the host became unreachable, in Unix milliseconds; `None` while it responds.
    pub away_since_ms: Option<u64>,
}

/// Opens the [`Local`] provider, with one subdirectory of `dir` per service.
pub fn local(dir: PathBuf, config: &ProviderConfig) -> anyhow::Result<Arc<dyn Provider>> {
    Ok(Arc::new(Local::open(dir, config)?))
}
