//! The Pontoon side of a comparison: a `pontoon dev` cluster of real processes.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, ensure};

use pontoon_admin_client::grpc;
use pontoon_control::plan::Plan;
use pontoon_net::tls::peer::Credentials;
use pontoon_proto::{Empty, LogStatusReply};
use pontoon_supervisor::{self as supervisor, StatusFile};

use super::client::{Target, tls_config};
use super::process::Process;

/// How the nodes of the cluster are to be.
#[derive(Debug, Clone, clap::Args)]
pub struct Wanted {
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

/// A cluster that runs.
pub struct Pontoon {
    dir: PathBuf,
    credentials: Arc<Credentials>,
    /// Stopped when this is dropped: it stops the nodes and gateways in order.
    _process: Process,
}

/// What the logs and stores say.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counts {
    /// fdatasyncs of the leader's log since its start.
    pub leader_syncs: u64,
    /// Of all nodes' logs.
    pub all_syncs: u64,
    /// Bytes that wait for the store, at the node where they are most.
    pub backlog_bytes: u64,
}

/// How long the cluster may take to serve, or its stores to catch up.
pub const READY_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

impl Pontoon {
    /// Starts a cluster in `dir` and waits until it serves.
    ///
    /// # Errors
    /// When it does not.
    pub async fn start(dir: &Path, plan: Plan, wanted: &Wanted) -> anyhow::Result<Pontoon> {
        Pontoon::start_binary(&std::env::current_exe()?, dir, plan, wanted).await
    }

    /// Like [`Pontoon::start`], with another build of Pontoon.
    pub async fn start_binary(
        binary: &Path,
        dir: &Path,
        plan: Plan,
        wanted: &Wanted,
    ) -> anyhow::Result<Pontoon> {
        let mut args = vec![
            "dev".to_string(),
            format!("--plan={}", plan.name()),
            format!("--dir={}", dir.display()),
            format!("--port={}", supervisor::free_ports(1)?[0]),
            format!("--memory={}", wanted.memory),
            "--bind=127.0.0.1".to_string(),
        ];
        if wanted.unrestricted {
            args.push("--unrestricted".into());
        }
        for (key, value) in &wanted.settings {
            args.push(format!("--set={key}={value}"));
        }
        let printed = dir.with_extension("printed");
        let mut process = Process::begin("pontoon dev", binary, &args, &printed)?;
        wait_whole(dir, Some(&mut process)).await?;
        let service = StatusFile::read(dir)?;
        let credentials = Credentials::open(&service.cluster_id, supervisor::credentials(dir))?;
        Ok(Pontoon {
            dir: dir.to_path_buf(),
            credentials,
            _process: process,
        })
    }

    /// Waits until every node runs, one as primary and the others as its standbys.
    ///
    /// # Errors
    /// When that takes too long.
    pub async fn whole(&self) -> anyhow::Result<()> {
        wait_whole(&self.dir, None).await
    }

    /// How the cluster is now.
    ///
    /// # Errors
    /// When its file cannot be read.
    pub fn service(&self) -> anyhow::Result<StatusFile> {
        StatusFile::read(&self.dir)
    }

    /// The stable address.
    ///
    /// # Errors
    /// When the cluster's files cannot be read.
    pub fn gateway(&self) -> anyhow::Result<Target> {
        let service = self.service()?;
        self.target(SocketAddr::from(([127, 0, 0, 1], service.port)), &service)
    }

    /// The leader's own address, and its id.
    ///
    /// # Errors
    /// When none leads.
    pub fn leader(&self) -> anyhow::Result<(u64, Target)> {
        let service = self.service()?;
        let node = service.nodes.iter().find(|n| n.role == "primary");
        let node = node.context("the Pontoon cluster has no primary")?;
        Ok((node.id, self.target(node.client_addr.parse()?, &service)?))
    }

    fn target(&self, addr: SocketAddr, service: &StatusFile) -> anyhow::Result<Target> {
        Ok(Target {
            addr,
            tls: tls_config(&service.ca)?,
            password: service.password.clone(),
        })
    }

    /// The pids of nodes, and of gateways where `gateways` says so.
    ///
    /// # Errors
    /// When the cluster's file cannot be read.
    pub fn pids(&self, gateways: bool) -> anyhow::Result<Vec<u32>> {
        let service = self.service()?;
        let nodes = service.nodes.iter().filter_map(|n| n.pid);
        let gateway_pids = service.gateways.iter().filter_map(|g| g.pid);
        Ok(nodes.chain(gateway_pids.filter(|_| gateways)).collect())
    }

    /// Asks every node for its log and store.
    ///
    /// # Errors
    /// When one does not answer.
    pub async fn counts(&self) -> anyhow::Result<Counts> {
        let mut counts = Counts::default();
        for node in &self.service()?.nodes {
            let log = log_status(&self.credentials, node.id, &node.peer_addr).await?;
            counts.all_syncs += log.syncs;
            if node.role == "primary" {
                counts.leader_syncs = log.syncs;
            }
            counts.backlog_bytes = counts.backlog_bytes.max(log.store_backlog_bytes);
        }
        Ok(counts)
    }

    /// Speaks to a node as its operator.
    ///
    /// # Errors
    /// When it does not answer.
    pub async fn operator(&self, id: u64) -> anyhow::Result<grpc::Client> {
        let service = self.service()?;
        let node = service.nodes.iter().find(|n| n.id == id);
        let node = node.with_context(|| format!("there is no node {id}"))?;
        self.operator_at(id, &node.peer_addr).await
    }

    /// The same at a peer address, for a node that `pontoon dev` does not know.
    ///
    /// # Errors
    /// When it does not answer.
    pub async fn operator_at(&self, id: u64, addr: &str) -> anyhow::Result<grpc::Client> {
        Ok(grpc::connect(&self.credentials, addr, Some(id), REQUEST_TIMEOUT).await?)
    }

    /// Waits until the stores have written everything.
    ///
    /// # Errors
    /// When a node does not answer, or that takes too long.
    pub async fn settled(&self) -> anyhow::Result<()> {
        wait_settled(async || Ok(self.counts().await?.backlog_bytes)).await
    }
}

/// Requests the status of a node's log at its peer address.
pub async fn log_status(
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

/// Waits until the backlog of the stores is that of an idle cluster.
pub async fn wait_settled(
    backlog_bytes: impl AsyncFn() -> anyhow::Result<u64>,
) -> anyhow::Result<()> {
    let started = Instant::now();
    while backlog_bytes().await? > BACKLOG_SETTLED {
        ensure!(
            started.elapsed() < READY_TIMEOUT,
            "Pontoon's store still has a backlog after {} s",
            READY_TIMEOUT.as_secs()
        );
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    Ok(())
}

/// What an idle cluster's marks leave in the backlog between two flushes, bytes.
const BACKLOG_SETTLED: u64 = 64 * 1024;

async fn wait_whole(dir: &Path, mut process: Option<&mut Process>) -> anyhow::Result<()> {
    let began = Instant::now();
    loop {
        if let Some(process) = &mut process {
            process.check()?;
        }
        if StatusFile::read(dir).is_ok_and(|s| serves(&s)) {
            return Ok(());
        }
        ensure!(
            began.elapsed() < READY_TIMEOUT,
            "Pontoon is not ready after {} s; see the logs in {}/node-*/log",
            READY_TIMEOUT.as_secs(),
            dir.display()
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn serves(service: &StatusFile) -> bool {
    let role = |name: &str| service.nodes.iter().filter(|n| n.role == name).count();
    service.running
        && service.nodes.iter().all(|n| n.pid.is_some())
        && role("primary") == 1
        && role("standby") == service.nodes.len() - 1
}
