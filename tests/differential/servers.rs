//! Starts Pontoon and the other server, and connects to both.
//!
//! Both are real processes on loopback, and are stopped when `Servers` is dropped.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::{TcpListener, TcpStream};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use rustls::{ClientConnection, StreamOwned};

use pontoon_net::tls;

use crate::pair::Pair;
use crate::peer::Peer;
use crate::wire::Conn;
use crate::{filler, known};

/// How long a server may take to start.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a reply may take.
pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// The two servers. Dropping this stops them.
pub(crate) struct Servers {
    pontoon: Child,
    redis: Child,
    dir: tempfile::TempDir,
    port: u16,
    pub redis_port: u16,
    /// Whether the test connects to a standby, which forwards each session to the primary.
    forwarded: bool,
    /// Whether Pontoon's memory is kept nearly full with the keys of `filler.rs`.
    pub nearly_full: bool,
    /// Number of times that each known difference in `later.rs` occurred, by its description.
    pub accepted: RefCell<BTreeMap<&'static str, u64>>,
}

impl Drop for Servers {
    fn drop(&mut self) {
        let stop = ["dev", "stop", "--dir"];
        let _ = Command::new(binary())
            .args(stop)
            .arg(self.cluster_dir())
            .output();
        for child in [&mut self.redis, &mut self.pontoon] {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

pub(crate) fn binary() -> PathBuf {
    let built = || {
        let this = std::env::current_exe().unwrap_or_default();
        this.with_file_name("pontoon")
    };
    std::env::var_os("PONTOON_BIN").map_or_else(built, PathBuf::from)
}

/// A free port outside the ephemeral range and the range that `pontoon dev` assigns to nodes, so
/// that it stays free until a server binds it. The next two ports are free too, for shards.
fn free_port(range: Range<u16>) -> anyhow::Result<u16> {
    let mut candidates = std::iter::repeat_with(|| rand::random_range(range.clone())).take(1_000);
    let is_free = |port| TcpListener::bind(("127.0.0.1", port)).is_ok();
    candidates
        .find(|port| (*port..port + 3).all(is_free))
        .context("a free port")
}

/// The client port of the first standby in service.json.
fn standby_port(service: &serde_json::Value) -> Option<u16> {
    let mut nodes = service["nodes"].as_array()?.iter();
    let standby = nodes.find(|node| node["role"] == "standby")?;
    standby["client_addr"]
        .as_str()?
        .rsplit(':')
        .next()?
        .parse()
        .ok()
}

fn connect_tcp(port: u16, timeout: Duration) -> anyhow::Result<TcpStream> {
    let tcp = TcpStream::connect(("127.0.0.1", port))?;
    tcp.set_nodelay(true)?;
    tcp.set_read_timeout(Some(timeout))?;
    Ok(tcp)
}

/// Connects to a port of the cluster in `dir`, without authenticating.
pub(crate) fn connect_pontoon(dir: &Path, port: u16, timeout: Duration) -> anyhow::Result<Conn> {
    let config = tls::trusting(tls::files::roots(&dir.join("ca.pem"))?)?;
    let tls = ClientConnection::new(Arc::new(config), "localhost".try_into()?)?;
    let stream = StreamOwned::new(tls, connect_tcp(port, timeout)?);
    Ok(Conn::new("pontoon", Box::new(stream)))
}

pub(crate) fn connect_redis(port: u16, timeout: Duration) -> anyhow::Result<Conn> {
    Ok(Conn::new("redis", Box::new(connect_tcp(port, timeout)?)))
}

impl Servers {
    pub(crate) fn start(
        redis_server: &Path,
        nodes: u8,
        forwarded: bool,
        nearly_full: bool,
    ) -> anyhow::Result<Servers> {
        let mut flags = vec!["--plan", if nodes == 1 { "hobbyist" } else { "premium" }];
        if nearly_full {
            flags.extend(["--memory", filler::MEMORY_MIB]);
        }
        let mut servers = Servers::spawn(redis_server, &flags)?;
        servers.forwarded = forwarded;
        servers.nearly_full = nearly_full;

        let mut pontoon = servers.connect(2).context("not started in time")?.pontoon;
        if nearly_full {
            filler::fill(&mut pontoon)?;
        }
        Ok(servers)
    }

    /// Starts both servers without waiting for them. The `flags` are for `pontoon dev`.
    pub(crate) fn spawn(redis_server: &Path, flags: &[&str]) -> anyhow::Result<Servers> {
        let dir = tempfile::tempdir()?;
        let port = free_port(5_000..6_990)?;
        let redis_port = free_port(3_650..5_000)?;

        let mut redis = Command::new(redis_server);
        redis.args([
            "--bind",
            "127.0.0.1",
            "--save",
            "",
            "--port",
            &redis_port.to_string(),
        ]);
        // Redis checks the timeouts of blocked clients only `hz` times per second.
        redis.args(["--hz", "500"]);
        for option in ["--enable-debug-command", "--enable-module-command"] {
            redis.args([option, "local"]);
        }

        let mut pontoon = Command::new(binary());
        pontoon.args(["dev", "--unrestricted", "--port", &port.to_string()]);
        pontoon.arg("--dir").arg(dir.path().join("p"));
        pontoon.args(flags);

        let quiet = |c: &mut Command| c.stdout(Stdio::null()).stderr(Stdio::null()).spawn();
        let redis = quiet(redis.current_dir(dir.path())).context("redis-server")?;
        let pontoon = quiet(&mut pontoon).context("pontoon");
        Ok(Servers {
            pontoon: pontoon?,
            redis,
            dir,
            port,
            redis_port,
            forwarded: false,
            nearly_full: false,
            accepted: RefCell::default(),
        })
    }

    pub(crate) fn cluster_dir(&self) -> PathBuf {
        self.dir.path().join("p")
    }

    /// Keeps the nodes' data and logs after the servers have stopped.
    pub(crate) fn keep_files(&mut self) {
        self.dir.disable_cleanup(true);
    }

    /// Makes Pontoon tiered, with the values of each command's keys on disk when it arrives.
    pub(crate) fn force_values_to_disk(&self) -> anyhow::Result<()> {
        let words = [
            "CONFIG",
            "SET",
            "tiered",
            "yes",
            "debug-cool-values",
            "always",
        ];
        let deadline = Instant::now() + START_TIMEOUT;
        // A new cluster refuses this until it has raised its version.
        loop {
            let reply = self.connect(2)?.pontoon.words(&words)?;
            if reply.kind == b'+' {
                return Ok(());
            }
            ensure!(Instant::now() < deadline, "not tiered: {reply:?}");
            std::thread::sleep(Duration::from_millis(100));
        }
    }

    /// Fails unless Pontoon still reads values from disk.
    pub(crate) fn check_reads_from_disk(&self) -> anyhow::Result<()> {
        let mut pontoon = self.connect(2)?.pontoon;
        for request in ["CONFIG RESETSTAT", "SET probe value", "GET probe"] {
            pontoon.words(&request.split(' ').collect::<Vec<_>>())?;
        }

        let info = pontoon.words(&["INFO", "tiering"])?.text;
        let info = String::from_utf8_lossy(&info);
        ensure!(
            info.contains("\ndisk_reads:1\r"),
            "no read from disk: {info}"
        );
        Ok(())
    }

    /// Like `try_connect`, but retries while the servers are starting or an election is in
    /// progress.
    pub(crate) fn connect(&self, resp: u8) -> anyhow::Result<Pair<'_>> {
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            match self.try_connect(resp) {
                Err(_) if Instant::now() < deadline => {
                    std::thread::sleep(Duration::from_millis(100))
                }
                connected => return connected,
            }
        }
    }

    /// Opens an authenticated connection to each server, with this RESP version.
    pub(crate) fn try_connect(&self, resp: u8) -> anyhow::Result<Pair<'_>> {
        let dir_path = self.cluster_dir();
        let service: serde_json::Value =
            serde_json::from_slice(&std::fs::read(dir_path.join("service.json"))?)?;
        let password = service["password"].as_str().context("no password")?;
        let port = if self.forwarded {
            standby_port(&service).context("no standby")?
        } else {
            self.port
        };
        let mut pontoon = connect_pontoon(&dir_path, port, REPLY_TIMEOUT)?;
        let reply = pontoon.words(&["AUTH", password])?;
        ensure!(reply.kind == b'+', "not let in: {reply:?}");

        let mut redis = connect_redis(self.redis_port, REPLY_TIMEOUT)?;
        for conn in [&mut pontoon, &mut redis] {
            let reply = conn.words(&["HELLO", &resp.to_string()])?;
            ensure!(reply.kind != b'-', "HELLO: {reply:?}");
        }

        if self.forwarded {
            // CLIENT INFO shows `fd=-1` for a forwarded session, because the primary does not hold
            // the client's socket.
            let info = pontoon.words(&["CLIENT", "INFO"])?;
            let is_forwarded = String::from_utf8_lossy(&info.text).contains(" fd=-1 ");
            ensure!(is_forwarded, "the session is not forwarded: {info:?}");
        }

        let info = redis.words(&["INFO", "server"])?.text;
        let peer = Peer::from_info(&String::from_utf8_lossy(&info))?;
        Ok(Pair {
            servers: self,
            pontoon,
            redis,
            peer,
            diverged: Cell::new(false),
            sorted_empty_string: Cell::new(false),
            readers: known::Readers::default(),
            resp,
        })
    }

    /// Whether all nodes have the same data.
    pub(crate) fn digests_agree(&self) -> anyhow::Result<bool> {
        let mut admin = Command::new(binary());
        admin
            .args(["admin", "digest", "--dir"])
            .arg(self.cluster_dir());

        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            let output = admin.output()?;
            print!("  {}", String::from_utf8_lossy(&output.stdout));
            // Exit code 0 means that the digests match, and 3 that they differ. Any other code
            // means that a node is lagging or unreachable, so retry.
            if matches!(output.status.code(), Some(0 | 3)) || Instant::now() >= deadline {
                return Ok(output.status.success());
            }
            std::thread::sleep(Duration::from_millis(100));
        }
    }
}
