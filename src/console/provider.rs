//! The interface between the console and the infrastructure on which services run.
//!
//! **Invariants** for every implementation: each call can be repeated after the console was killed
//! in the middle of it, and no call makes a decision. Decisions belong to the planner.

mod applied_plan;
mod host;
mod local;
mod request;

use std::path::PathBuf;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use serde::Deserialize;

use pontoon_admin_client::Address;
use pontoon_control::model::{Connection, Service};
use pontoon_gateway::loading_responder::LoadingResponder;
use pontoon_net::tls::peer::Files;

use super::ProviderConfig;
use crate::catalog::Plan;

pub use local::Local;
pub use request::{ForkOptions, RestoreRequest, RestoreTo};

/// A place where services run.
pub trait Provider: Send + Sync {
    /// Begins all processes of a service, or takes over those that run. One that was never begun begins as `birth` has it.
    fn start<'a>(
        &'a self,
        service: &'a Service,
        birth: &'a NodeTemplate,
    ) -> BoxFuture<'a, anyhow::Result<()>>;
    /// Ends all of them; its data stays. Those of a host that does not answer are said to be running then, and may be.
    fn stop<'a>(&'a self, id: &'a str) -> BoxFuture<'a, anyhow::Result<()>>;
    /// Removes all that it has. It does not run.
    fn delete<'a>(&'a self, id: &'a str) -> BoxFuture<'a, anyhow::Result<()>>;
    /// Begins an empty node, a witness or one with data.
    fn add_node<'a>(&'a self, id: &'a str, witness: bool) -> BoxFuture<'a, anyhow::Result<()>>;
    /// What nodes are begun with from now on; those that run go on as they are, but for their share of the processors.
    fn set_plan<'a>(
        &'a self,
        service: &'a Service,
        birth: &'a NodeTemplate,
    ) -> BoxFuture<'a, anyhow::Result<()>>;
    /// Begins a node anew, as the plan has it.
    fn restart_node<'a>(&'a self, id: &'a str, node: u64) -> BoxFuture<'a, anyhow::Result<()>>;
    /// Ends a node that is no member and removes what it has.
    fn remove_node<'a>(&'a self, id: &'a str, node: u64) -> BoxFuture<'a, anyhow::Result<()>>;
    /// What is there of a service; none where nothing is.
    fn place(&self, id: &str) -> anyhow::Result<Option<Deployment>>;
    /// Creates a stopped service of one node from a backup.
    fn fork<'a>(
        &'a self,
        id: &'a str,
        request: &'a RestoreRequest,
        options: &'a ForkOptions,
    ) -> BoxFuture<'a, anyhow::Result<RestorePoint>> {
        let args = [request.to_args(), options.to_args()].concat();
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
    /// Has a service go on with what `node` alone has on its disk, whose log ends at `last`, under another cluster's name and the same
    /// address and password. Its processes have ended and are not begun.
    fn recover<'a>(
        &'a self,
        id: &'a str,
        node: u64,
        last: u64,
    ) -> BoxFuture<'a, anyhow::Result<RestorePoint>>;
    /// Answers clients at a service's address that it is being restored, until that is dropped. Its processes have ended.
    fn stand_in<'a>(&'a self, id: &'a str) -> BoxFuture<'a, anyhow::Result<LoadingResponder>>;
    /// How far the restore of a service has come that is under way, or its making from a backup, for people.
    fn restored_so_far(&self, id: &str) -> Option<String>;
    /// What clients are given as the service's password from now on; that it is accepted is the caller's to see to.
    fn set_password<'a>(
        &'a self,
        id: &'a str,
        password: &'a str,
    ) -> BoxFuture<'a, anyhow::Result<()>>;
    /// Keeps with a service what people call it, for a console whose database was lost.
    fn keep_name(&self, id: &str, name: &str) -> anyhow::Result<()>;
    /// The file that holds the copy of a service's users and settings, which
    /// [`Provider::restore_in_place`] and [`Provider::recover`] read. By default no copy is kept.
    fn rules_file(&self, _id: &str) -> Option<PathBuf> {
        None
    }
    /// The state of the service's supervisor and gateways; `None` if it has none.
    fn liveness(&self, _id: &str) -> Option<pontoon_supervisor::Liveness> {
        None
    }
    /// The nodes that must restart to apply a limit of the plan other than its memory.
    fn outdated_nodes(&self, _id: &str) -> Vec<u64> {
        Vec::new()
    }
    /// Returns the reason if nodes of `plan` cannot run here. By default every plan can.
    fn check_size(&self, _plan: &Plan, _containers: bool) -> Result<(), String> {
        Ok(())
    }
    /// The services that are there, whoever made them.
    fn found(&self) -> anyhow::Result<Vec<DiscoveredService>>;
    /// Whether something else begins and ends the processes of a service.
    fn kept_elsewhere(&self, id: &str) -> bool;
    /// The end of what a node wrote to its log.
    fn log(&self, id: &str, node: u64) -> anyhow::Result<String>;
    /// What of a plan it does not hold to, for people: where nodes are containers, or processes.
    fn limits(&self, containers: bool) -> &'static [&'static str];
    /// A port for a new service's stable address, beside those `taken`.
    fn port(&self, taken: &[u16]) -> anyhow::Result<u16>;
}

/// How a service's nodes are begun.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct NodeTemplate {
    /// Their program, or their image where they are containers, as in the catalog.
    pub program: String,
    /// The service's domain name; empty is none.
    pub name: String,
    /// The file of the engines that they are containers of; none, they are processes.
    pub engines: Option<PathBuf>,
    /// The processor time of one, % of one processor; 0 is no bound; none, they keep what they have.
    pub cpu_percent: Option<u64>,
    /// The disk of one with data, MiB; 0 is no bound; none, they keep what they have.
    pub disk_mib: Option<u64>,
}

/// A service that is there.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiscoveredService {
    /// Its id.
    pub id: String,
    /// What people call it; empty where that was not kept with it.
    pub name: String,
    /// Its cluster's id.
    pub cluster: String,
    /// Its plan.
    pub plan: String,
    /// The port of its stable address.
    pub port: u16,
    /// A node's memory, MiB.
    pub memory_mib: u32,
    /// The program of its nodes, as in the catalog.
    pub program: String,
    /// Whether they are containers, and that is an image.
    pub containers: bool,
}

/// What was made from a backup, or from a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub struct RestorePoint {
    /// The last log index in it.
    pub index: u64,
    /// Its time, Unix milliseconds; 0 where it is not known.
    pub time_ms: u64,
}

/// A service where it runs.
#[derive(Debug, Clone)]
pub struct Deployment {
    /// Its cluster's id.
    pub cluster: String,
    /// The domain name in its certificates; empty is none.
    pub name: String,
    /// An operator's certificate for it.
    pub operator: Files,
    /// Whether its processes are kept running.
    pub supervised: bool,
    /// The plan that it was last given.
    pub plan: String,
    /// And a node's memory, MiB.
    pub memory_mib: u64,
    /// And the program of its nodes, as in the catalog.
    pub program: String,
    /// Its nodes there.
    pub nodes: Vec<DeployedNode>,
    /// The hosts that its nodes can be containers of and that answer; none where they are processes of this machine.
    pub hosts: Vec<String>,
    /// How clients connect, once that is known.
    pub connection: Option<Connection>,
}

impl Deployment {
    /// Whether its nodes are containers.
    pub fn is_of_containers(&self) -> bool {
        self.nodes.iter().any(|n| !n.host.is_empty())
    }
}

/// A node where it runs.
#[derive(Debug, Clone)]
pub struct DeployedNode {
    /// Its id.
    pub id: u64,
    /// Where it listens.
    pub address: Address,
    /// `host:port` that clients are told of it.
    pub announced: String,
    /// Whether its process runs, or may, at a host that did not answer when it was to end.
    pub running: bool,
    /// Whether the disk that it once had is gone.
    pub lost: bool,
    /// Whether its disk is there and was found damaged.
    pub damaged: bool,
    /// Whether it keeps the log alone.
    pub witness: bool,
    /// The memory that it runs with, MiB.
    pub memory_mib: u64,
    /// The program that it runs, as in the catalog.
    pub program: String,
    /// The host that it is a container of; empty where it is a process of this machine.
    pub host: String,
    /// Since when that host does not answer, Unix milliseconds, if it does not.
    pub away_since_ms: Option<u64>,
}

/// The provider of this machine's processes, and of containers that processes of this machine stand for, in `dir`.
pub fn local(dir: PathBuf, ground: &ProviderConfig) -> anyhow::Result<Arc<dyn Provider>> {
    Ok(Arc::new(Local::open(dir, ground)?))
}
