//! The Pontoon side of a comparison: a `pontoon dev` cluster of real processes.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, ensure};

use pontoon_admin_client::grpc;
use pontoon_control::plan::Plan;
use pontoon_net::tls::peer::Credentials;
use pontoon_proto::{Empty, LogStatusReply, NodeRequest};
use pontoon_supervisor::{self as supervisor, StatusFile};

use super::client::{Target, tls_config};
use super::poll_until;
use super::process::Process;

/// The options for the nodes of a cluster.
#[derive(Debug, Clone, clap::Args)]
pub(crate) struct ClusterArgs {
    /// Memory of each node, in MiB
    #[arg(long, value_name = "MB", default_value_t = 2048, value_parser = clap::value_parser!(u64).range(64..=1_048_576))]
    pub memory: u64,
    /// Allow the commands that a managed service restricts
    #[arg(long)]
    pub unrestricted: bool,
    /// Set a configuration key on every node, such as --set heartbeat_ms=50
    #[arg(long = "set", value_name = "KEY=VALUE", value_parser = supervisor::parse_setting)]
    pub settings: Vec<(String, String)>,
}

/// A running `pontoon dev` cluster.
pub(crate) struct Pontoon {
    dir: PathBuf,
    credentials: Arc<Credentials>,
    /// The supervisor. Dropping it shuts down the nodes and gateways.
    _process: Process,
}

/// Statistics of the nodes' logs and stores.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct LogStats {
    /// The number of log syncs at the primary since it started.
    pub leader_syncs: u64,
    /// The number of log syncs at all nodes.
    pub all_syncs: u64,
    /// The largest number of bytes that any node has not yet written to its store.
    pub backlog_bytes: u64,
}

/// Timeout for the cluster to become available, and for its stores to write their backlog.
pub(crate) const READY_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

impl Pontoon {
    /// Starts a cluster in `dir` and waits until it is healthy.
    pub(crate) async fn start(
        dir: &Path,
        plan: Plan,
        options: &ClusterArgs,
    ) -> anyhow::Result<Pontoon> {
        Pontoon::start_binary(&super::node_binary()?, dir, plan, options).await
    }

    /// Like [`Pontoon::start`], with another build of Pontoon.
    pub(crate) async fn start_binary(
        binary: &Path,
        dir: &Path,
        plan: Plan,
        options: &ClusterArgs,
    ) -> anyhow::Result<Pontoon> {
        let mut args = vec![
            "dev".to_string(),
            format!("--plan={}", plan.name()),
            format!("--dir={}", dir.display()),
            format!("--port={}", supervisor::free_ports(1)?[0]),
            format!("--memory={}", options.memory),
            "--bind=127.0.0.1".to_string(),
        ];
        if options.unrestricted {
            args.push("--unrestricted".into());
        }
        for (key, value) in &options.settings {
            args.push(format!("--set={key}={value}"));
        }

        let output_path = dir.with_extension("printed");
        let mut process = Process::start("pontoon dev", binary, &args, &output_path)?;
        wait_healthy(dir, Some(&mut process)).await?;

        let status = StatusFile::read(dir)?;
        let credentials = Credentials::open(&status.cluster_id, supervisor::credentials(dir))?;
        Ok(Pontoon {
            dir: dir.to_path_buf(),
            credentials,
            _process: process,
        })
    }

    /// Waits until one node is the primary and all others are running as standbys.
    pub(crate) async fn wait_healthy(&self) -> anyhow::Result<()> {
        wait_healthy(&self.dir, None).await
    }

    /// Reads the cluster's current status from the supervisor's status file.
    pub(crate) fn status(&self) -> anyhow::Result<StatusFile> {
        StatusFile::read(&self.dir)
    }

    /// Returns the address and credentials for connecting through the gateway.
    pub(crate) fn gateway(&self) -> anyhow::Result<Target> {
        let status = self.status()?;
        self.target(SocketAddr::from(([127, 0, 0, 1], status.port)), &status)
    }

    /// Returns the primary's node ID, and the address and credentials for connecting to it without
    /// the gateway.
    pub(crate) fn leader(&self) -> anyhow::Result<(u64, Target)> {
        let status = self.status()?;
        let node = status.nodes.iter().find(|n| n.role == "primary");
        let node = node.context("the Pontoon cluster has no primary")?;
        Ok((node.id, self.target(node.client_addr.parse()?, &status)?))
    }

    fn target(&self, addr: SocketAddr, status: &StatusFile) -> anyhow::Result<Target> {
        Ok(Target {
            addr,
            tls: tls_config(&status.ca)?,
            password: status.password.clone(),
        })
    }

    /// Returns the process IDs of the nodes, plus those of the gateways if `gateways` is true.
    pub(crate) fn pids(&self, gateways: bool) -> anyhow::Result<Vec<u32>> {
        let status = self.status()?;
        let nodes = status.nodes.iter().filter_map(|n| n.pid);
        let gateway_pids = status.gateways.iter().filter_map(|g| g.pid);
        Ok(nodes.chain(gateway_pids.filter(|_| gateways)).collect())
    }

    /// Collects log and store statistics from every node.
    pub(crate) async fn log_stats(&self) -> anyhow::Result<LogStats> {
        let mut log_stats = LogStats::default();
        for node in &self.status()?.nodes {
            let log = log_status(&self.credentials, node.id, &node.peer_addr).await?;
            log_stats.all_syncs += log.syncs;
            if node.role == "primary" {
                log_stats.leader_syncs = log.syncs;
            }
            log_stats.backlog_bytes = log_stats.backlog_bytes.max(log.store_backlog_bytes);
        }
        Ok(log_stats)
    }

    /// Connects to a node's admin port.
    pub(crate) async fn admin_client(&self, id: u64) -> anyhow::Result<grpc::Client> {
        let status = self.status()?;
        let node = status.nodes.iter().find(|n| n.id == id);
        let node = node.with_context(|| format!("there is no node {id}"))?;
        self.admin_client_at(id, &node.peer_addr).await
    }

    /// Connects to the admin port at `addr`, for a node that the supervisor does not manage.
    pub(crate) async fn admin_client_at(
        &self,
        id: u64,
        addr: &str,
    ) -> anyhow::Result<grpc::Client> {
        Ok(grpc::connect(&self.credentials, addr, Some(id), REQUEST_TIMEOUT).await?)
    }

    /// Makes a standby the primary. Returns the ID of the former primary.
    pub(crate) async fn switch_over(&self) -> anyhow::Result<u64> {
        let (former, _) = self.leader()?;
        let nodes = self.status()?.nodes;
        let standby = nodes.iter().find(|node| node.role == "standby");
        let id = standby.context("the Pontoon cluster has no standby")?.id;

        let mut admin = self.admin_client(former).await?;
        let transferred = admin.transfer(NodeRequest { id }).await;
        transferred.map_err(|status| anyhow!("node {former}: {}", status.message()))?;
        Ok(former)
    }

    /// Waits until the supervisor has noticed a change of primary.
    pub(crate) async fn wait_for_primary_other_than(&self, former: u64) -> anyhow::Result<()> {
        poll_until("a new primary", READY_TIMEOUT, || async {
            let has_changed = self.leader().is_ok_and(|(id, _)| id != former);
            Ok((has_changed && is_healthy(&self.status()?)).then_some(()))
        })
        .await
    }

    /// Waits until the nodes have written their buffered changes to their RocksDB stores.
    pub(crate) async fn wait_settled(&self) -> anyhow::Result<()> {
        wait_settled(async || Ok(self.log_stats().await?.backlog_bytes)).await
    }
}

/// Requests the status of a node's log at its peer address.
pub(crate) async fn log_status(
    credentials: &Arc<Credentials>,
    id: u64,
    addr: &str,
) -> anyhow::Result<LogStatusReply> {
    let mut client = grpc::connect(credentials, addr, Some(id), REQUEST_TIMEOUT).await?;
    match tokio::time::timeout(REQUEST_TIMEOUT, client.log_status(Empty {})).await {
        Ok(Ok(reply)) => Ok(reply.into_inner()),
        Ok(Err(status)) => Err(anyhow!("node {id}: {}", status.message())),
        Err(_) => Err(anyhow!("the request to node {id} timed out")),
    }
}

/// Waits until `backlog_bytes`, the amount of data not yet written to the stores, has dropped to
/// the level of an idle cluster.
pub(crate) async fn wait_settled(
    backlog_bytes: impl AsyncFn() -> anyhow::Result<u64>,
) -> anyhow::Result<()> {
    let started = Instant::now();
    while backlog_bytes().await? > IDLE_BACKLOG_BYTES {
        ensure!(
            started.elapsed() < READY_TIMEOUT,
            "Pontoon's store still has a backlog after {} s",
            READY_TIMEOUT.as_secs()
        );
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    Ok(())
}

/// The largest store backlog that counts as idle, in bytes. Even an idle cluster logs a few entries
/// between two flushes.
const IDLE_BACKLOG_BYTES: u64 = 64 * 1024;

async fn wait_healthy(dir: &Path, mut process: Option<&mut Process>) -> anyhow::Result<()> {
    let started = Instant::now();
    loop {
        if let Some(process) = &mut process {
            process.check()?;
        }
        if StatusFile::read(dir).is_ok_and(|s| is_healthy(&s)) {
            return Ok(());
        }

        ensure!(
            started.elapsed() < READY_TIMEOUT,
            "Pontoon is not ready after {} s; see the logs in {}/node-*/log",
            READY_TIMEOUT.as_secs(),
            dir.display()
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn is_healthy(status: &StatusFile) -> bool {
    let role = |name: &str| status.nodes.iter().filter(|n| n.role == name).count();
    status.running
        && status.nodes.iter().all(|n| n.pid.is_some())
        && role("primary") == 1
        && role("standby") == status.nodes.len() - 1
}
