//! Starts one server of a comparison, and measures the CPU time that it spends on a row.
//!
//! A measurement starts and ends with a server that has nothing left to do, so it includes the
//! background work of its own row and of no other. Dropping a `Server` kills the process and
//! removes its files.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use rustix::process::Signal;
use tokio::net::TcpStream;

use pontoon_admin_client::grpc;
use pontoon_net::tls::peer::Credentials;
use pontoon_proto::Empty;
use pontoon_resp::{Value, put_request};
use pontoon_resp_client::info_field;

use super::cases::{Case, Data};
use super::traffic::Connections;
use crate::client::Client;
use crate::cluster::{ClusterArgs, READY_TIMEOUT};
use crate::process::{self, Process, unused_addr};
use crate::workdir::Scratch;
use crate::{cpu_clock, nodes, poll_until};

/// An append-only file without automatic saves and rewrites, which would be charged to whichever
/// row happened to be running. They have rows of their own.
pub(super) const APPEND_ONLY: &[&str] = &[
    "--appendonly",
    "yes",
    "--save",
    "",
    "--auto-aof-rewrite-percentage",
    "0",
];

/// The number of requests in a pipeline while the data of a row is being built.
const SETUP_PIPELINE: usize = 2000;
/// A longer append-only file is rewritten between two rows.
const APPEND_ONLY_LEN_MAX: u64 = 256 << 20;
/// The fields of INFO that are 0 unless background work is pending.
const PENDING_WORK: [&str; 6] = [
    "lazyfree_pending_objects",
    "rdb_bgsave_in_progress",
    "aof_rewrite_in_progress",
    "aof_rewrite_scheduled",
    "search_indexes_building",
    "search_backlog",
];
const QUIET_POLL_INTERVAL: Duration = Duration::from_millis(1);
const OVERHEAD_SAMPLES: usize = 9;

pub(super) type Connection = Client<TcpStream>;

/// A server's binary, and the way in which it is started.
#[derive(Debug, Clone)]
pub(super) enum Program {
    /// `pontoon server`.
    Server(PathBuf),
    /// `pontoon node`, as the only member of a cluster with `async` durability.
    Node(PathBuf, ClusterArgs),
    /// Valkey or Redis. A node needs a password, so its peer gets one too.
    Peer { binary: PathBuf, has_password: bool },
}

/// Where a server accepts connections without TLS.
#[derive(Debug, Clone)]
pub(super) struct Endpoint {
    addr: SocketAddr,
    password: String,
}

impl Endpoint {
    pub(super) async fn connect(&self) -> anyhow::Result<Connection> {
        Client::connect_plain(self.addr, &self.password).await
    }

    /// Connects and sends one request, whose reply shows that the server has accepted the client.
    pub(super) async fn connect_with(&self, request: &str) -> anyhow::Result<Connection> {
        let mut client = self.connect().await?;
        client.ask_many(&encode(&[request]), 1).await?;
        Ok(client)
    }
}

/// What a server has used, either since its start or for one row.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Usage {
    pub cpu: Duration,
    pub elapsed: Duration,
    pub written_bytes: u64,
}

impl Usage {
    pub(super) fn since(self, start: Usage) -> Usage {
        Usage {
            cpu: self.cpu.saturating_sub(start.cpu),
            elapsed: self.elapsed.saturating_sub(start.elapsed),
            written_bytes: self.written_bytes.saturating_sub(start.written_bytes),
        }
    }
}

/// A server that is not running, and its files.
pub(super) struct Stopped {
    command: Command,
    endpoint: Endpoint,
    /// The address and credentials of a node's admin service.
    admin: Option<(SocketAddr, Arc<Credentials>)>,
    dir: Scratch,
}

impl Stopped {
    /// Prepares a new directory in `parent`. A node ignores `flags`.
    pub(super) async fn new(
        program: &Program,
        flags: &[&str],
        parent: &Path,
    ) -> anyhow::Result<Stopped> {
        let dir = Scratch::within(parent)?;
        let addr = unused_addr()?;
        let mut password = String::new();
        let mut admin = None;

        let mut command;
        match program {
            Program::Server(binary) => {
                command = Command::new(binary);
                command.arg("server");
            }
            Program::Peer {
                binary,
                has_password,
            } => {
                command = Command::new(binary);
                if *has_password {
                    password = hex::encode(rand::random::<[u8; 16]>());
                    command.args(["--requirepass", &password]);
                }
            }
            Program::Node(binary, options) => {
                let mut layout = nodes::Layout {
                    nodes: 1,
                    memory_mib: options.memory,
                    settings: options.settings.clone(),
                    ..nodes::Layout::default()
                };
                if !layout.settings.iter().any(|(key, _)| key == "durability") {
                    layout.settings.push(("durability".into(), "async".into()));
                }
                layout
                    .settings
                    .push(("insecure_plaintext".into(), addr.to_string()));

                let (mut nodes, credentials) = nodes::prepare(binary, &dir.path, &layout).await?;
                let node = nodes.remove(0);
                password = node.password().into();
                admin = Some((node.peer_addr(), credentials));
                command = node.command;
            }
        }

        if admin.is_none() {
            command.args(["--bind", "127.0.0.1", "--port", &addr.port().to_string()]);
            command.arg("--dir").arg(&dir.path).args(flags);
        }
        let endpoint = Endpoint { addr, password };
        Ok(Stopped {
            command,
            endpoint,
            admin,
            dir,
        })
    }

    pub(super) fn dump_path(&self) -> PathBuf {
        self.dir.path.join("dump.rdb")
    }

    /// Starts the server, and waits until it has loaded its data.
    pub(super) async fn start(mut self) -> anyhow::Result<Server> {
        let name = self.command.get_program().display().to_string();
        let started = Instant::now();
        let mut process = Process::spawn(&name, &mut self.command, &self.dir.path.join("printed"))?;

        let client = loop {
            process.check()?;
            match self.endpoint.connect_with("DBSIZE").await {
                Ok(client) => break client,
                Err(error) if started.elapsed() > READY_TIMEOUT => {
                    return Err(error.context(format!("{name} did not start in time")));
                }
                // Each attempt costs the server some CPU time, so a long start gets fewer of them.
                Err(_) => tokio::time::sleep(crate::POLL_INTERVAL + started.elapsed() / 50).await,
            }
        };

        Ok(Server {
            process: KilledOnDrop(process),
            files: self,
            client,
            started,
            data: None,
        })
    }
}

/// A process whose data is discarded, so that a clean stop would only take time.
struct KilledOnDrop(Process);

impl Drop for KilledOnDrop {
    fn drop(&mut self) {
        self.0.kill();
    }
}

/// A running server.
pub(super) struct Server {
    // The process is declared first, so that it has exited when its files are removed.
    process: KilledOnDrop,
    files: Stopped,
    client: Connection,
    started: Instant,
    /// The data that the server holds, unless a row has changed it.
    data: Option<Data>,
}

impl Server {
    pub(super) async fn start(
        program: &Program,
        flags: &[&str],
        parent: &Path,
    ) -> anyhow::Result<Server> {
        Stopped::new(program, flags, parent).await?.start().await
    }

    /// Fails if the process has exited.
    pub(super) fn check(&mut self) -> anyhow::Result<()> {
        self.process.0.check()
    }

    /// Sends one request, whose arguments are separated by spaces.
    pub(super) async fn ask(&mut self, line: &str) -> anyhow::Result<Value> {
        let words: Vec<_> = line.split(' ').map(str::as_bytes).collect();
        self.client
            .ask(&words)
            .await
            .with_context(|| line.to_string())
    }

    async fn send(&mut self, lines: &[impl AsRef<str>]) -> anyhow::Result<()> {
        for part in lines.chunks(SETUP_PIPELINE) {
            self.client
                .ask_many(&encode(part), part.len() as u64)
                .await?;
        }
        Ok(())
    }

    /// Returns the product's name and version.
    pub(super) async fn version(&mut self) -> anyhow::Result<String> {
        let info = self.ask("INFO server").await?;
        let version = |name: &str| {
            let field = format!("{}_version", name.to_lowercase());
            Some(format!("{name} {}", info_field(&info, &field)?))
        };
        // The first two also report the version of Redis that they are compatible with.
        let version = ["Pontoon", "Valkey", "Redis"].into_iter().find_map(version);
        version.context("INFO reports no version")
    }

    pub(super) async fn supports(&mut self, case: &Case) -> anyhow::Result<bool> {
        let mut names = Vec::from_iter(case.requests.commands().iter().map(|spec| spec.full_name));
        if case.data.value == "index" {
            names.push("ft.create");
        }
        let reply = self
            .ask(&format!("COMMAND INFO {}", names.join(" ")))
            .await?;
        let mut entries = reply
            .as_slice()
            .context("COMMAND INFO returned no array")?
            .iter();
        Ok(entries.all(|entry| entry.as_slice().is_some()))
    }

    /// Returns a numeric field of the section of INFO about persistence, or 0 if there is none.
    pub(super) async fn persistence(&mut self, field: &str) -> anyhow::Result<u64> {
        let text = info_field(&self.ask("INFO persistence").await?, field);
        Ok(text.map_or(Ok(0), |text| text.parse())?)
    }

    pub(super) async fn open<'a>(&self, case: &'a Case) -> anyhow::Result<Connections<'a>> {
        Connections::open(case, self.files.endpoint.clone()).await
    }

    /// Builds the data of a row, unless the server still holds it, and runs the row's setup.
    /// Returns the value of `{reply}`.
    pub(super) async fn prepare(
        &mut self,
        case: &Case,
        lines: &[String],
    ) -> anyhow::Result<Vec<u8>> {
        let is_reused = self.data.take() == Some(case.data);
        if !is_reused {
            self.send(&[
                "CONFIG SET notify-keyspace-events ",
                "CONFIG SET maxmemory-policy noeviction",
                "FUNCTION FLUSH SYNC",
                "FLUSHALL SYNC",
            ])
            .await?;
            if self.persistence("aof_current_size").await? > APPEND_ONLY_LEN_MAX {
                self.ask("BGREWRITEAOF").await?;
                self.settle().await?;
            }
            self.send(lines).await?;
            self.settle().await?;
        }

        let mut reply = Vec::new();
        for request in case.setup.expand(case.call(0, b"")) {
            let words: Vec<_> = request.iter().map(Vec::as_slice).collect();
            reply = last_element(&self.client.ask(&words).await?);
        }

        if !is_reused || case.setup.request_count() > 0 {
            self.flush().await?;
        }
        Ok(reply)
    }

    /// Measures a row for which the server has been prepared.
    pub(super) async fn measure(&mut self, case: &Case, reply: &[u8]) -> anyhow::Result<Usage> {
        let is_read_only = case.is_read_only();
        let mut connections = self.open(case).await?;
        let usage = self
            .measure_work(!is_read_only, connections.run(reply))
            .await?;
        self.data = is_read_only.then_some(case.data);
        Ok(usage)
    }

    /// Returns the CPU time that a measurement takes without any calls.
    pub(super) async fn overhead(&mut self, writes: bool) -> anyhow::Result<Duration> {
        let mut samples = Vec::new();
        for _ in 0..OVERHEAD_SAMPLES {
            samples.push(self.measure_work(writes, async { Ok(()) }).await?.cpu);
        }
        samples.sort();
        Ok(samples[OVERHEAD_SAMPLES / 2])
    }

    async fn measure_work(
        &mut self,
        writes: bool,
        work: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<Usage> {
        let start = self.settle().await?;
        work.await?;
        if writes {
            self.flush().await?;
        }
        Ok(self.settle().await?.since(start))
    }

    /// Makes the server do now what it would do with recent writes later: sync its append-only
    /// file, or sync its log and update its store.
    pub(super) async fn flush(&mut self) -> anyhow::Result<()> {
        let Some((addr, credentials)) = self.files.admin.clone() else {
            self.send(&["CONFIG SET appendfsync always", "INCR flushes"])
                .await?;
            return self.send(&["CONFIG SET appendfsync everysec"]).await;
        };

        // A snapshot needs at least one committed entry that is newer than the previous snapshot.
        self.send(&["INCR flushes", "SAVE"]).await?;
        let mut admin = grpc::connect(&credentials, &addr.to_string(), None, READY_TIMEOUT).await?;
        admin.snapshot(Empty {}).await?;
        Ok(())
    }

    /// Waits until the server has no background work. Returns its usage, without that of children.
    pub(super) async fn settle(&mut self) -> anyhow::Result<Usage> {
        let started = Instant::now();
        loop {
            let info = self.ask("INFO memory persistence search").await?;
            let is_pending =
                |field: &&str| info_field(&info, field).is_some_and(|text| text != "0");
            let Some(field) = PENDING_WORK.into_iter().find(is_pending) else {
                break;
            };
            ensure!(started.elapsed() < READY_TIMEOUT, "{field} stays above 0");
            tokio::time::sleep(QUIET_POLL_INTERVAL + started.elapsed() / 5).await;
        }

        // The threads are inspected one after the other, so one of them could hand work to another
        // unnoticed. The clock would show that.
        loop {
            let usage = self.usage()?;
            if !process::is_busy(self.process.0.pid()) && self.usage()?.cpu == usage.cpu {
                return Ok(usage);
            }
            ensure!(
                started.elapsed() < READY_TIMEOUT,
                "the server never becomes idle"
            );
            tokio::time::sleep(QUIET_POLL_INTERVAL).await;
        }
    }

    /// Returns the usage since the start, without the CPU time of children.
    pub(super) fn usage(&self) -> anyhow::Result<Usage> {
        let pid = self.process.0.pid();
        Ok(Usage {
            cpu: cpu_clock::of_process(pid)?,
            elapsed: self.started.elapsed(),
            written_bytes: process::written_bytes(pid)?,
        })
    }

    /// Kills the server once it is idle. Returns its usage until then, with the CPU time of its
    /// children, which the kernel reports precisely only after an exit.
    pub(super) async fn kill(mut self) -> anyhow::Result<(Usage, Stopped)> {
        let mut usage = self.settle().await?;
        self.process.0.signal(Signal::KILL);
        let total = self.wait_for_exit().await?;
        usage.cpu += total.saturating_sub(cpu_clock::of_process(self.process.0.pid())?);

        drop(self.process);
        Ok((usage, self.files))
    }

    /// Makes the server save and exit. Returns its usage, with the CPU time of its children.
    pub(super) async fn shut_down(mut self) -> anyhow::Result<(Usage, Stopped)> {
        let mut usage = self.usage()?;

        // The server replies only if it cannot stop. Otherwise it closes the connection.
        if let Ok(reply) = self.client.answers(&encode(&["SHUTDOWN SAVE"]), 1).await {
            anyhow::bail!("SHUTDOWN SAVE failed: {reply:?}");
        }
        usage.cpu = self.wait_for_exit().await?;
        usage.elapsed = self.started.elapsed();

        // `/proc` no longer shows the writes of a process that has exited.
        drop(self.process);
        usage.written_bytes += std::fs::metadata(self.files.dump_path())
            .context("dump.rdb")?
            .len();
        Ok((usage, self.files))
    }

    async fn wait_for_exit(&self) -> anyhow::Result<Duration> {
        let pid = self.process.0.pid();
        let poll = async || Ok(cpu_clock::with_children_at_exit(pid)?);
        poll_until("the server to exit", READY_TIMEOUT, poll).await
    }
}

/// Encodes requests whose arguments are separated by spaces.
pub(super) fn encode(lines: &[impl AsRef<str>]) -> Vec<u8> {
    let mut requests = Vec::new();
    for line in lines {
        put_request(&mut requests, &Vec::from_iter(line.as_ref().split(' ')));
    }
    requests
}

/// Returns a reply, or the last element of an array, as an argument for another request.
pub(super) fn last_element(reply: &Value) -> Vec<u8> {
    match reply {
        Value::Array(elements) => elements.last().map(last_element).unwrap_or_default(),
        Value::Int(number) => number.to_string().into_bytes(),
        _ => reply.as_bytes().unwrap_or_default().to_vec(),
    }
}
