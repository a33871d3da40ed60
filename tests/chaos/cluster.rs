//! The cluster under test: real processes under `pontoon dev`, which are inspected through
//! `service.json` and `pontoon admin`.
//!
//! Invariant: all processes are resumed and stopped at the end, even if a test fails.

use std::net::{SocketAddr, TcpListener, ToSocketAddrs};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use anyhow::{Context, anyhow, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde::Deserialize;

use crate::client::{Client, Target, request, tls_config};

/// The contents of `service.json`.
#[derive(Debug, Clone, Deserialize)]
pub(crate) struct Service {
    pub host: String,
    pub port: u16,
    pub password: String,
    pub ca: PathBuf,
    pub cluster_id: String,
    pub plan: String,
    /// The binary with which nodes are started. Empty means the supervisor's own binary.
    #[serde(default)]
    pub program: PathBuf,
    pub nodes: Vec<Node>,
}

/// A node's entry in `service.json`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub(crate) struct Node {
    pub id: u64,
    pub pid: Option<u32>,
    pub role: String,
    pub client_addr: SocketAddr,
    pub peer_addr: SocketAddr,
    pub dir: PathBuf,
    #[serde(default)]
    pub witness: bool,
    /// Whether the node found its data corrupt. The supervisor does not restart such a node.
    #[serde(default)]
    pub damaged: bool,
}

impl Service {
    /// Reads the current status of the cluster in `dir`.
    pub(crate) fn read(dir: &Path) -> anyhow::Result<Service> {
        let file = std::fs::read(dir.join("service.json"))?;
        Ok(serde_json::from_slice(&file)?)
    }

    /// The service endpoint, at its IPv4 address.
    pub(crate) fn endpoint(&self) -> anyhow::Result<Target> {
        let mut addrs = (self.host.as_str(), self.port).to_socket_addrs()?;
        let addr = addrs.find(SocketAddr::is_ipv4);
        self.target_at(addr.context("an address of the service")?)
    }

    /// Returns a connection target with the service's credentials at `addr`, such as a node's
    /// address.
    pub(crate) fn target_at(&self, addr: SocketAddr) -> anyhow::Result<Target> {
        Ok(Target {
            addr,
            password: self.password.clone(),
            tls: tls_config(&self.ca)?,
        })
    }
}

/// The options with which a cluster is started.
#[derive(Debug, Clone, Default)]
pub(crate) struct Setup {
    /// The plan; `None` is Premium.
    pub plan: Option<&'static str>,
    /// Configuration settings for every node, as `key=value`.
    pub settings: Vec<String>,
    /// The binary with which to start the nodes. `None` uses the supervisor's own binary.
    pub program: Option<PathBuf>,
    /// The name of the bug to inject. Both this and `failpoint` need the feature `planted-bugs`.
    pub bug: Option<&'static str>,
    pub failpoint: Option<&'static str>,
    /// Whether the nodes' own disks, if any, have write caches. That makes their syncs slower.
    pub has_write_caches: bool,
}

/// A running cluster.
pub(crate) struct Cluster {
    bin: PathBuf,
    pub dir: PathBuf,
    dev: Child,
    /// The ID of the node whose replacement was started most recently.
    pub leaving: AtomicU64,
}

/// The memory of each node.
pub(crate) const MEMORY_MIB: u64 = 256;
/// How long a cluster may take to become healthy, or to stop.
const READY_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Polls `ready` until it returns a value. Fails after `timeout`.
pub(crate) fn wait_for<T>(
    what: &str,
    timeout: Duration,
    mut ready: impl FnMut() -> Option<T>,
) -> anyhow::Result<T> {
    let deadline = Instant::now() + timeout;
    loop {
        if let Some(found) = ready() {
            return Ok(found);
        }
        ensure!(
            Instant::now() < deadline,
            "{what}: not within {} s",
            timeout.as_secs()
        );
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Repeats `attempt` until it succeeds. After `timeout`, fails with the last attempt's error.
pub(crate) fn retry<T>(
    what: &str,
    timeout: Duration,
    mut attempt: impl FnMut() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let mut last = String::new();
    let done = wait_for(what, timeout, || {
        attempt().map_err(|e| last = format!("{e:#}")).ok()
    });
    done.map_err(|timed_out| anyhow::anyhow!("{timed_out}: {last}"))
}

impl Cluster {
    /// Starts a cluster in `dir` and waits until it is healthy.
    ///
    /// # Errors
    /// Fails if the cluster does not become healthy in time. If a node is not ready, the error
    /// includes the last lines of the logs.
    pub(crate) fn start(bin: &Path, dir: &Path, setup: &Setup) -> anyhow::Result<Cluster> {
        // Avoid the ephemeral ports and those that `pontoon dev` assigns to nodes, so that the port
        // stays free until the gateway binds it.
        let mut candidates =
            std::iter::repeat_with(|| rand::random_range(3_650..7_000_u16)).take(1_000);
        let port = candidates.find(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok());
        let port = port.context("a free port")?;

        let log = std::fs::File::create(dir.join("dev.log"))?;
        let mut command = Command::new(bin);
        command
            .args(["dev", "--plan", setup.plan.unwrap_or("premium")])
            .args(["--memory", &MEMORY_MIB.to_string(), "--dir"])
            .arg(dir)
            .arg(format!("--port={port}"))
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .env_remove("PONTOON_PLANTED_BUG")
            .env_remove("PONTOON_STAGED_MISHAP");

        for setting in &setup.settings {
            command.arg(format!("--set={setting}"));
        }
        if let Some(program) = &setup.program {
            command.arg("--program").arg(program);
        }
        if let Some(bug) = setup.bug {
            command.env("PONTOON_PLANTED_BUG", bug);
        }
        if let Some(failpoint) = setup.failpoint {
            command.env("PONTOON_STAGED_MISHAP", failpoint);
        }

        let dev = command.spawn().with_context(|| bin.display().to_string())?;
        let cluster = Cluster {
            bin: bin.to_path_buf(),
            dir: dir.to_path_buf(),
            dev,
            leaving: AtomicU64::new(0),
        };
        cluster.wait_healthy()?;
        Ok(cluster)
    }

    /// Reads `service.json`.
    pub(crate) fn service(&self) -> anyhow::Result<Service> {
        Service::read(&self.dir)
    }

    /// Returns the address and credentials for connecting through the gateway.
    pub(crate) fn endpoint(&self) -> anyhow::Result<Target> {
        self.service()?.endpoint()
    }

    /// Returns each node's ID, with the address and credentials for connecting to it without the
    /// gateway.
    pub(crate) fn direct(&self) -> anyhow::Result<Vec<(u64, Target)>> {
        let service = self.service()?;
        let target = |n: &Node| Ok((n.id, service.target_at(n.client_addr)?));
        service.nodes.iter().map(target).collect()
    }

    /// The running primary, if there is one.
    pub(crate) fn primary(&self) -> Option<Node> {
        let nodes = self.service().ok()?.nodes;
        nodes
            .into_iter()
            .find(|n| n.role == "primary" && n.pid.is_some())
    }

    /// Waits until one node is the primary, all others follow it, and the service endpoint is
    /// available. Returns the nodes.
    pub(crate) fn wait_healthy(&self) -> anyhow::Result<Vec<Node>> {
        let healthy_nodes = || {
            let nodes = self.service().ok()?.nodes;
            let count = |role| {
                nodes
                    .iter()
                    .filter(|n| n.role == role && n.pid.is_some())
                    .count()
            };
            let others = count("standby") + count("witness");
            (count("primary") == 1 && others + 1 == nodes.len()).then_some(nodes)
        };

        let nodes = wait_for("a whole cluster", READY_TIMEOUT, healthy_nodes).map_err(|e| {
            let nodes = self.service().map(|s| s.nodes);
            anyhow!("{e:#}; it is {nodes:?}; {}", self.last_lines())
        })?;

        wait_for("an answer at the stable address", READY_TIMEOUT, || {
            let target = self.endpoint().ok()?;
            let mut client = Client::connect(&target, Duration::from_secs(2)).ok()?;
            let replies = client.call(&[request([b"GET", b"ready"])]).ok()?;
            replies[0].as_error().is_none().then_some(())
        })?;
        Ok(nodes)
    }

    /// Waits until the primary is a different process than `old`: either another node, or the same
    /// node after a restart.
    pub(crate) fn wait_other_primary(&self, old: &Node, timeout: Duration) -> anyhow::Result<Node> {
        let other = || {
            self.primary()
                .filter(|n| (n.id, n.pid) != (old.id, old.pid))
        };
        wait_for("another primary", timeout, other)
    }

    /// Runs `pontoon admin` and parses its JSON output. Exit code 3 is not treated as an error: it
    /// means that the command ran but its answer is "no", for example because digests differ.
    pub(crate) fn admin(&self, args: &[&str]) -> anyhow::Result<serde_json::Value> {
        self.run("admin", args)
    }

    /// Like [`Cluster::admin`], for `pontoon dev`.
    pub(crate) fn dev(&self, args: &[&str]) -> anyhow::Result<serde_json::Value> {
        self.run("dev", args)
    }

    /// The offset of a node's wall clock from ours in seconds, rounded to whole minutes.
    pub(crate) fn clock_skew(&self, node: u64) -> anyhow::Result<i64> {
        let status = self.admin(&["status", "--timeout-ms", "1000"])?;
        let nodes = status["nodes"].as_array().context("nodes")?;
        let entry = nodes.iter().find(|n| n["id"] == node);
        let theirs = entry.and_then(|n| n["wall_ms"].as_i64());
        let theirs = theirs.context("its time")?;
        let ours = std::time::UNIX_EPOCH.elapsed()?.as_millis() as i64;
        Ok((theirs - ours + 30_000).div_euclid(60_000) * 60)
    }

    /// Renews all certificates of the cluster.
    pub(crate) fn renew_certificates(&self) -> anyhow::Result<()> {
        let id = self.service()?.cluster_id;
        self.run("certs", &["--cluster-id", &id, "--renew"])
            .map(drop)
    }

    fn run(&self, command: &str, args: &[&str]) -> anyhow::Result<serde_json::Value> {
        let run = Command::new(&self.bin)
            .arg(command)
            .args(args)
            .arg("--dir")
            .arg(&self.dir)
            .args(["--output", "json"])
            .output()?;

        let text = String::from_utf8_lossy(&run.stdout);
        match run.status.code() {
            Some(0 | 3) => Ok(serde_json::from_str(&text)?),
            _ => bail!(
                "pontoon {command} {args:?}: {}{}",
                text.trim(),
                String::from_utf8_lossy(&run.stderr).trim()
            ),
        }
    }

    /// The supervisor's process ID.
    pub(crate) fn supervisor(&self) -> u32 {
        self.dev.id()
    }

    /// The last lines of the supervisor's and the nodes' logs, for error messages.
    pub(crate) fn last_lines(&self) -> String {
        let mut text = String::new();
        let mut files = vec![self.dir.join("dev.log")];
        for id in 1..=3 {
            files.push(self.dir.join(format!("node-{id}/log/node.log")));
        }

        for file in files {
            let content = std::fs::read_to_string(&file).unwrap_or_default();
            let lines: Vec<&str> = content.lines().collect();
            text.push_str(&format!("\n--- {}\n", file.display()));
            text.push_str(&lines[lines.len().saturating_sub(12)..].join("\n"));
        }
        text
    }

    /// Shuts the cluster down cleanly.
    pub(crate) fn stop(mut self) -> anyhow::Result<()> {
        signal(self.dev.id(), Signal::TERM);
        let exited = wait_for("the end of pontoon dev", READY_TIMEOUT, || {
            self.dev.try_wait().ok()?
        });
        exited.map(drop)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if matches!(self.dev.try_wait(), Ok(Some(_))) {
            return;
        }

        signal(self.dev.id(), Signal::CONT);
        if let Ok(service) = self.service() {
            for pid in service.nodes.iter().filter_map(|n| n.pid) {
                signal(pid, Signal::CONT);
            }
        }

        signal(self.dev.id(), Signal::TERM);
        if wait_for("the end", Duration::from_secs(30), || {
            self.dev.try_wait().ok()?
        })
        .is_err()
        {
            let _ = self.dev.kill();
            let _ = self.dev.wait();
        }
    }
}

/// Sends a signal to a process of the cluster, and ignores a process that has exited.
pub(crate) fn signal(pid: u32, signal: Signal) {
    if let Some(pid) = i32::try_from(pid).ok().and_then(Pid::from_raw) {
        let _ = kill_process(pid, signal);
    }
}

/// Suspends a process, and waits until all of its threads have stopped.
pub(crate) fn suspend(pid: u32) -> anyhow::Result<()> {
    signal(pid, Signal::STOP);
    let is_stopped = |task: std::io::Result<std::fs::DirEntry>| {
        let stat = std::fs::read_to_string(task.ok()?.path().join("stat")).ok()?;
        let state = stat.rsplit_once(')')?.1.trim_start().chars().next()?;
        (!"RSD".contains(state)).then_some(())
    };
    wait_for("a standstill", Duration::from_secs(5), || {
        let tasks = std::fs::read_dir(format!("/proc/{pid}/task")).ok()?;
        tasks.map(is_stopped).collect::<Option<()>>()
    })
}

/// Whether a process has exited, even if it has not been reaped yet.
pub(crate) fn has_exited(pid: u32) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    match stat.rsplit_once(')') {
        Some((_, rest)) => rest.trim_start().starts_with('Z'),
        None => true,
    }
}
