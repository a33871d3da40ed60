//! Pontoon nodes without a supervisor or gateway, optionally with delayed links and a slow disk.
//!
//! Nothing restarts a node. Dropping the cluster kills its nodes, since their data is discarded.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::ensure;
use futures_util::future::try_join_all;

use pontoon_net::tls::peer::Credentials;
use pontoon_proto::LogStatusReply;
use pontoon_supervisor::{self as supervisor, certs};

use super::client::{Client, Target, tls_config};
use super::cluster::{READY_TIMEOUT, log_status};
use super::delay_proxy::DelayProxy;
use super::process::{Process, unused_addr};

const CLUSTER_ID: &str = "bench";
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long CONFIG SET is retried. A new cluster may refuse a setting until its members have agreed
/// on the cluster version.
const SETTING_TIMEOUT: Duration = Duration::from_secs(20);

/// The size, simulated delays and settings of a cluster.
pub(crate) struct Layout {
    pub nodes: u64,
    pub memory_mib: u64,
    /// The round-trip delay added to the links between the nodes; `None` connects them directly.
    pub round_trip: Option<Duration>,
    /// The time added to each sync of a log.
    pub sync_delay: Duration,
    /// Configuration keys and their values.
    pub settings: Vec<(String, String)>,
}

impl Default for Layout {
    fn default() -> Layout {
        Layout {
            nodes: 3,
            memory_mib: 2048,
            round_trip: None,
            sync_delay: Duration::ZERO,
            settings: Vec::new(),
        }
    }
}

struct Member {
    id: u64,
    target: Target,
    peer_addr: SocketAddr,
    proxy: Option<DelayProxy>,
}

impl Member {
    /// The member's entry in the configuration key `members`.
    fn toml(&self) -> String {
        let id = self.id;
        let peer = self
            .proxy
            .as_ref()
            .map_or(self.peer_addr, |proxy| proxy.addr);
        let client = self.target.addr;
        format!("{{ id = {id}, peer_addr = '{peer}', client_addr = '{client}' }}")
    }

    fn command(&self, binary: &Path, dir: &Path, members: &str, layout: &Layout) -> Command {
        let id = self.id;
        let mut command = Command::new(binary);
        command.args([
            "node".into(),
            "--unrestricted=true".into(),
            format!("--cluster-id={CLUSTER_ID}"),
            format!("--memory-mib={}", layout.memory_mib),
            format!("--node-id={id}"),
            format!("--bootstrap={}", id == 1),
            format!("--members=[{members}]"),
            format!("--client-addr={}", self.target.addr),
            format!("--peer-addr={}", self.peer_addr),
        ]);

        let at = dir.display();
        command.args([
            format!("--data-dir={at}/data-{id}"),
            format!("--tls-cert={at}/server.pem"),
            format!("--tls-key={at}/server.key"),
            format!("--peer-cert={at}/node-{id}.pem"),
            format!("--peer-key={at}/node-{id}.key"),
            format!("--peer-ca={at}/ca.pem"),
            format!("--password-file={at}/{}", certs::PASSWORD),
        ]);

        for (key, value) in &layout.settings {
            command.arg(format!("--{}={value}", key.replace('_', "-")));
        }
        let delay_us = layout.sync_delay.as_micros().to_string();
        command.env("PONTOON_BENCH_SYNC_DELAY_US", delay_us);
        command
    }

    async fn is_primary(&self) -> anyhow::Result<bool> {
        let mut client = Client::connect(&self.target).await?;
        // Without READONLY, a standby would forward INFO to the primary.
        client.ask(&[b"READONLY"]).await?;
        Ok(client.info("role").await?.as_deref() == Some("master"))
    }
}

/// A node whose directory is ready for its first start.
pub(crate) struct Prepared {
    member: Member,
    pub command: Command,
}

impl Prepared {
    pub(crate) fn password(&self) -> &str {
        &self.member.target.password
    }

    pub(crate) fn peer_addr(&self) -> SocketAddr {
        self.member.peer_addr
    }
}

/// Creates the files of a cluster in `dir`. Returns its nodes, and the credentials of its admin.
pub(crate) async fn prepare(
    binary: &Path,
    dir: &Path,
    layout: &Layout,
) -> anyhow::Result<(Vec<Prepared>, Arc<Credentials>)> {
    let ids: Vec<u64> = (1..=layout.nodes).collect();
    certs::complete(dir, CLUSTER_ID, &ids, &[], certs::Renew::Ending)?;

    pontoon_common::data_dir::make_new(&dir.join("data-1"))?;

    let mut members = Vec::new();
    for id in ids {
        let target = Target {
            addr: unused_addr()?,
            tls: tls_config(&dir.join("ca.pem"))?,
            password: certs::password(dir)?,
        };
        let peer_addr = unused_addr()?;
        let proxy = match layout.round_trip {
            Some(round_trip) => Some(DelayProxy::start(peer_addr, round_trip).await?),
            None => None,
        };
        members.push(Member {
            id,
            target,
            peer_addr,
            proxy,
        });
    }

    let entries: Vec<String> = members.iter().map(Member::toml).collect();
    let nodes = members.into_iter().map(|member| Prepared {
        command: member.command(binary, dir, &entries.join(", "), layout),
        member,
    });
    let credentials = Credentials::open(CLUSTER_ID, supervisor::credentials(dir))?;
    Ok((nodes.collect(), credentials))
}

/// A running cluster.
pub(crate) struct Nodes {
    /// The running nodes. The first element is the most recently observed primary.
    running: Vec<(Member, Process)>,
    credentials: Arc<Credentials>,
}

impl Nodes {
    /// Starts a cluster in `dir` and waits for its primary.
    pub(crate) async fn start(dir: &Path, layout: &Layout) -> anyhow::Result<Nodes> {
        let (prepared, credentials) = prepare(&super::node_binary()?, dir, layout).await?;
        let mut nodes = Nodes {
            running: Vec::new(),
            credentials,
        };
        for mut node in prepared {
            let output_path = dir.join(format!("node-{}.printed", node.member.id));
            let process = Process::spawn("pontoon node", &mut node.command, &output_path)?;
            nodes.running.push((node.member, process));
        }

        nodes.find_primary().await?;
        Ok(nodes)
    }

    pub(crate) fn primary(&self) -> &Target {
        &self.running[0].0.target
    }

    pub(crate) fn pids(&self) -> Vec<u32> {
        self.running
            .iter()
            .map(|(_, process)| process.pid())
            .collect()
    }

    /// Waits until a node is the primary. Fails if any node has exited.
    pub(crate) async fn find_primary(&mut self) -> anyhow::Result<()> {
        let started = Instant::now();
        loop {
            for (_, process) in &mut self.running {
                process.check()?;
            }
            for index in 0..self.running.len() {
                if self.running[index].0.is_primary().await.unwrap_or(false) {
                    self.running.swap(0, index);
                    return Ok(());
                }
            }

            ensure!(
                started.elapsed() < READY_TIMEOUT,
                "Pontoon has no primary after {READY_TIMEOUT:?}"
            );
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Fails if the primary has changed. The old primary would have forwarded the benchmark's
    /// requests, which distorts the results.
    pub(crate) async fn check_primary(&mut self) -> anyhow::Result<()> {
        let before = self.primary().addr;
        self.find_primary().await?;
        ensure!(
            self.primary().addr == before,
            "the primary changed during the runs; run again on an idle machine"
        );
        Ok(())
    }

    /// Kills the primary and waits until a standby is promoted.
    pub(crate) async fn fail_over(&mut self) -> anyhow::Result<()> {
        self.find_primary().await?;
        self.running.remove(0).1.kill();
        self.find_primary().await
    }

    /// Runs CONFIG SET on the primary. Retries for up to `SETTING_TIMEOUT`, because a new cluster
    /// may refuse the setting at first.
    pub(crate) async fn config_set(&self, name: &str, value: &str) -> anyhow::Result<()> {
        let started = Instant::now();
        loop {
            let mut client = Client::connect(self.primary()).await?;
            let result = client.config_set(name, value).await;
            if result.is_ok() || started.elapsed() > SETTING_TIMEOUT {
                return result;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// The status of each node's log.
    pub(crate) async fn logs(&self) -> anyhow::Result<Vec<LogStatusReply>> {
        let requests = self.running.iter().map(|(member, _)| async move {
            log_status(&self.credentials, member.id, &member.peer_addr.to_string()).await
        });
        try_join_all(requests).await
    }

    /// Returns the largest number of bytes that any node has not yet written to its store.
    pub(crate) async fn backlog_bytes(&self) -> anyhow::Result<u64> {
        let logs = self.logs().await?;
        Ok(logs
            .iter()
            .map(|log| log.store_backlog_bytes)
            .fold(0, u64::max))
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        for (_, process) in &mut self.running {
            process.kill();
        }
    }
}
