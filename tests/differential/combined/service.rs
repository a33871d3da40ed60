//! The service as its operator sees it: the shards' nodes, ports and figures.

use std::path::PathBuf;
use std::process::{Command, Output};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};
use serde_json::Value;

use pontoon_resp::slot;

use super::client::{Interrupted, text};
use super::documented;
use crate::servers::{self, Servers};
use crate::wire::Conn;

pub(super) const SHARDS_MAX: u16 = 4;
/// How long a fault may take to have its effect, and the service to recover from it.
pub(super) const RECOVERY_TIMEOUT: Duration = Duration::from_secs(180);
/// How long an inspection waits for a shard, which may be hanging.
const INSPECTION_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Repeats `attempt` until it succeeds.
pub(super) fn wait_for<T>(
    what: &str,
    mut attempt: impl FnMut() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    loop {
        match attempt() {
            Err(_) if Instant::now() < deadline => std::thread::sleep(POLL_INTERVAL),
            result => return result.with_context(|| format!("timed out waiting for {what}")),
        }
    }
}

/// Returns a hash tag, with its braces, whose slot is wanted.
pub(super) fn find_tag(is_wanted: impl Fn(u16) -> bool) -> String {
    let mut tags = (0..u16::MAX).map(|number| format!("{{{number}}}"));
    tags.find(|tag| is_wanted(slot::of(tag.as_bytes())))
        .expect("a range of slots is wanted")
}

/// A hash tag that belongs to `shard` whenever the service has that shard.
pub(super) fn tag_of(shard: u16) -> String {
    find_tag(|slot| slot::shard_of(slot, SHARDS_MAX) == shard)
}

/// A hash tag with these owners in a service with two shards, and in one with more.
pub(super) fn tag_with_owners(owners: [u16; 2]) -> String {
    find_tag(|slot| [2, SHARDS_MAX].map(|count| slot::shard_of(slot, count)) == owners)
}

#[derive(Debug, PartialEq)]
pub(super) struct Node {
    pub id: u64,
    pub pid: i32,
    role: String,
}

pub(super) struct Service {
    dir: PathBuf,
    valkey_port: u16,
    /// How long a client waits for a reply or a message.
    pub timeout: Duration,
}

impl Service {
    pub(super) fn new(servers: &Servers, timeout: Duration) -> Service {
        Service {
            dir: servers.cluster_dir(),
            valkey_port: servers.redis_port,
            timeout,
        }
    }

    fn dir_of(&self, shard: u16) -> PathBuf {
        match shard {
            0 => self.dir.clone(),
            _ => self.dir.join(format!("shard-{shard}")),
        }
    }

    /// The number of shards, including those that are being added or removed.
    pub(super) fn count(&self) -> u16 {
        (1..SHARDS_MAX)
            .find(|shard| !self.dir_of(*shard).exists())
            .unwrap_or(SHARDS_MAX)
    }

    fn status(&self, shard: u16) -> anyhow::Result<Value> {
        let json = std::fs::read(self.dir_of(shard).join("service.json"))?;
        Ok(serde_json::from_slice(&json)?)
    }

    /// The running nodes of a shard, as its supervisor last saw them.
    pub(super) fn nodes(&self, shard: u16) -> anyhow::Result<Vec<Node>> {
        let parse = |node: &Value| {
            Some(Node {
                id: node["id"].as_u64()?,
                pid: node["pid"].as_i64()?.try_into().ok()?,
                role: node["role"].as_str()?.into(),
            })
        };
        let status = self.status(shard)?;
        let nodes = status["nodes"].as_array().context("no nodes")?;
        Ok(nodes.iter().filter_map(parse).collect())
    }

    pub(super) fn node(&self, shard: u16, role: &str) -> anyhow::Result<Node> {
        let found = self
            .nodes(shard)?
            .into_iter()
            .find(|node| node.role == role);
        found.with_context(|| format!("shard {shard} has no {role}"))
    }

    pub(super) fn primaries(&self) -> Vec<Option<Node>> {
        (0..self.count())
            .map(|shard| self.node(shard, "primary").ok())
            .collect()
    }

    pub(super) fn wait_until_healthy(&self) -> anyhow::Result<()> {
        wait_for("healthy shards", || {
            for shard in 0..self.count() {
                for role in ["primary", "standby", "witness"] {
                    self.node(shard, role)?;
                }
            }
            Ok(())
        })
    }

    /// Logs in at a shard's port. That of shard 0 is the service URI, which leads to any shard.
    pub(super) fn connect(&self, shard: u16, timeout: Duration) -> anyhow::Result<Conn> {
        let status = self.status(shard)?;
        let port = status["port"].as_u64().context("no port")?.try_into()?;
        let password = status["password"].as_str().context("no password")?;

        let mut conn = servers::connect_pontoon(&self.dir, port, timeout)?;
        // `Conn::call` would put the password into its error.
        conn.send(&["AUTH".into(), password.into()])?;
        let reply = conn.reply()?;
        if documented::is_refusal(&reply) {
            bail!(Interrupted(text(&reply)));
        }
        ensure!(reply.kind == b'+', "{reply:?}");
        Ok(conn)
    }

    /// Opens a connection that sees only this shard.
    pub(super) fn inspect(&self, shard: u16) -> anyhow::Result<Conn> {
        let mut conn = self.connect(shard, INSPECTION_TIMEOUT)?;
        let reply = conn.words(&["CLIENT", "CAPA", "SHARDS"])?;
        ensure!(reply.kind == b'+', "CLIENT CAPA: {reply:?}");
        Ok(conn)
    }

    pub(super) fn connect_valkey(&self) -> anyhow::Result<Conn> {
        servers::connect_redis(self.valkey_port, self.timeout)
    }

    /// Returns the number after `label` in a section of a shard's INFO, or 0 without that line.
    pub(super) fn figure(&self, shard: u16, section: &str, label: &str) -> anyhow::Result<u64> {
        let reply = self.inspect(shard)?.words(&["INFO", section])?;
        ensure!(reply.kind != b'-', "INFO: {reply:?}");

        let info = text(&reply);
        let values = info.lines().find_map(|line| line.strip_prefix(label));
        let value = values.and_then(|values| values.split(',').next());
        Ok(value.unwrap_or("0").parse()?)
    }

    /// Runs `pontoon` with these arguments on a shard's directory.
    fn output(&self, shard: u16, args: &str) -> anyhow::Result<Output> {
        let mut command = Command::new("timeout");
        command
            .arg("--foreground")
            .arg(RECOVERY_TIMEOUT.as_secs().to_string());
        command.arg(servers::binary()).args(args.split(' '));
        Ok(command.arg("--dir").arg(self.dir_of(shard)).output()?)
    }

    pub(super) fn manage(&self, shard: u16, args: &str) -> anyhow::Result<()> {
        let output = self.output(shard, args)?;
        ensure!(output.status.success(), "pontoon {args}: {output:?}");
        Ok(())
    }

    /// Checks that each standby has the data of its primary.
    pub(super) fn check_digests(&self) -> anyhow::Result<()> {
        for shard in 0..self.count() {
            let output = wait_for("the digests", || {
                let output = self.output(shard, "admin digest")?;
                // Any other exit code means that a node is lagging or unreachable.
                ensure!(matches!(output.status.code(), Some(0 | 3)), "{output:?}");
                Ok(output)
            })?;
            ensure!(
                output.status.success(),
                "the nodes of shard {shard} differ: {output:?}"
            );
        }
        Ok(())
    }
}
