//! The Redis side of a comparison: Redis or Valkey, with TLS only and, by default, an append-only
//! file that is synced before each reply.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};

use pontoon_supervisor::{self as supervisor, certs};

use super::client::{Client, Target, tls_config};
use super::process::{Process, unused_addr};

/// The default name of the server binary.
pub(crate) const PROGRAM: &str = "redis-server";

/// How long the server may take to start, or to finish rewriting its append-only file.
const READY_TIMEOUT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A running Redis or Valkey server.
pub(crate) struct Redis {
    dir: PathBuf,
    port: u16,
    target: Target,
    process: Process,
    replicas: Vec<Redis>,
}

impl Redis {
    /// Starts a server in `dir`, with the same kind of certificate as Pontoon, and waits until it
    /// is ready. If `primary` is given, the server is its asynchronous replica. A replica has no
    /// append-only file, so that it does not compete with the primary for the disk.
    pub(crate) async fn start(
        program: &Path,
        dir: &Path,
        primary: Option<&Redis>,
    ) -> anyhow::Result<Redis> {
        std::fs::create_dir_all(dir).with_context(|| dir.display().to_string())?;
        let tls_dir = primary.map_or(dir, |p| p.dir.as_path());
        certs::complete(tls_dir, "bench", &[], &[], certs::Renew::Ending)?;
        let password = certs::password(tls_dir)?;

        let addr = unused_addr()?;
        let port = addr.port();
        let text = config_text(dir, tls_dir, port, &password, primary.map(|p| p.port));
        supervisor::replace(&dir.join("redis.conf"), text.as_bytes(), false)?;
        let target = Target {
            addr,
            tls: tls_config(&tls_dir.join("ca.pem"))?,
            password,
        };

        let process = spawn_server(program, dir)?;
        let mut redis = Redis {
            dir: dir.to_path_buf(),
            port,
            target,
            process,
            replicas: Vec::new(),
        };

        redis.wait_ready().await?;
        if primary.is_some() {
            redis
                .wait_for_info("the initial replication", |field| {
                    (field == "master_link_status").then_some("up")
                })
                .await?;
        }
        Ok(redis)
    }

    /// Starts a server without persistence.
    pub(crate) async fn start_without_log(program: &Path, dir: &Path) -> anyhow::Result<Redis> {
        let redis = Redis::start(program, dir, None).await?;
        let mut client = Client::connect(&redis.target).await?;
        client.config_set("appendonly", "no").await?;
        Ok(redis)
    }

    /// Starts two asynchronous replicas, which stop with this server.
    pub(crate) async fn add_replicas(&mut self, program: &Path) -> anyhow::Result<()> {
        for name in ["replica-1", "replica-2"] {
            let replica = Redis::start(program, &self.dir.join(name), Some(self)).await?;
            self.replicas.push(replica);
        }
        Ok(())
    }

    /// Returns the process IDs of the server and its replicas.
    pub(crate) fn pids(&self) -> Vec<u32> {
        self.replicas.iter().chain([self]).map(Redis::pid).collect()
    }

    pub(crate) fn target(&self) -> &Target {
        &self.target
    }

    /// Kills the server and restarts it in the same directory, without waiting until it is ready.
    pub(crate) fn restart(&mut self, program: &Path) -> anyhow::Result<()> {
        self.process.kill();
        self.process = spawn_server(program, &self.dir)?;
        Ok(())
    }

    pub(crate) fn pid(&self) -> u32 {
        self.process.pid()
    }

    pub(crate) async fn version(&self) -> anyhow::Result<String> {
        let mut client = Client::connect(&self.target).await?;
        // Valkey also reports the Redis version that it is compatible with.
        let valkey = client.info("valkey_version").await?;
        let version = valkey.or(client.info("redis_version").await?);
        Ok(version.unwrap_or_else(|| "unknown".into()))
    }

    /// Waits until no rewrite of the append-only file is running or scheduled.
    pub(crate) async fn wait_settled(&mut self) -> anyhow::Result<()> {
        self.wait_for_info("the append-only file rewrite", |field| {
            ["aof_rewrite_in_progress", "aof_rewrite_scheduled"]
                .contains(&field)
                .then_some("0")
        })
        .await
    }

    async fn wait_ready(&mut self) -> anyhow::Result<()> {
        let started = Instant::now();
        loop {
            self.process.check()?;
            let ping = async { Client::connect(&self.target).await?.ask(&[b"PING"]).await };
            match ping.await {
                Ok(_) => return Ok(()),
                Err(why) if started.elapsed() > READY_TIMEOUT => {
                    return Err(why.context("redis-server is not responding"));
                }
                Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }

    /// Waits until the fields of INFO have their expected values. `expected` maps a field's name to
    /// its value, or to `None` to ignore the field.
    async fn wait_for_info(
        &mut self,
        what: &str,
        expected: impl Fn(&str) -> Option<&'static str>,
    ) -> anyhow::Result<()> {
        let started = Instant::now();
        let mut client = Client::connect(&self.target).await?;
        loop {
            self.process.check()?;
            let reply = client.ask(&[b"INFO"]).await?;
            let text = String::from_utf8_lossy(reply.as_bytes().unwrap_or_default()).into_owned();
            let matches = text
                .lines()
                .filter_map(|l| l.trim().split_once(':'))
                .filter_map(|(field, value)| Some(expected(field)? == value))
                .collect::<Vec<bool>>();

            ensure!(
                !matches.is_empty(),
                "redis-server's INFO does not report on {what}"
            );
            if matches.iter().all(|f| *f) {
                return Ok(());
            }
            if started.elapsed() > READY_TIMEOUT {
                bail!(
                    "redis-server: timed out after {} s waiting for {what}",
                    READY_TIMEOUT.as_secs()
                );
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}

fn spawn_server(program: &Path, dir: &Path) -> anyhow::Result<Process> {
    let args = [dir.join("redis.conf").display().to_string()];
    let is_valkey = program.ends_with("valkey-server");
    let name = if is_valkey { "valkey-server" } else { PROGRAM };
    let file_name = program.file_name().unwrap_or_default().to_string_lossy();
    Process::start(&file_name, program, &args, &dir.join("printed")).with_context(|| {
        format!(
            "the comparison needs {name}; install it (apt install {name}) or pass --{name} PATH"
        )
    })
}

/// Generates `redis.conf`. Settings that it omits, such as `io-threads` and the AOF rewrite
/// thresholds, keep their defaults.
fn config_text(
    dir: &Path,
    tls_dir: &Path,
    port: u16,
    password: &str,
    primary: Option<u16>,
) -> String {
    let dir = dir.display();
    let tls = tls_dir.display();
    let mut text = format!(
        "bind 127.0.0.1\nport 0\ntls-port {port}\ndaemonize no\ndir \"{dir}\"\n\
         tls-cert-file \"{tls}/server.pem\"\ntls-key-file \"{tls}/server.key\"\n\
         tls-ca-cert-file \"{tls}/ca.pem\"\ntls-auth-clients no\ntls-replication yes\n\
         requirepass {password}\nsave \"\"\nmaxclients 12000\nrepl-diskless-sync-delay 0\n"
    );
    text.push_str(&match primary {
        None => "appendonly yes\nappendfsync always\n".to_string(),
        Some(primary) => {
            format!("appendonly no\nreplicaof 127.0.0.1 {primary}\nmasterauth {password}\n")
        }
    });
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_primary_syncs_always_and_a_replica_keeps_no_log() {
        let dir = Path::new("/d");
        let primary = config_text(dir, dir, 1234, "pw", None);
        assert!(primary.contains("appendonly yes\nappendfsync always\n"));
        assert!(primary.contains("\nport 0\ntls-port 1234\n"));
        let replica = config_text(dir, dir, 1235, "pw", Some(1234));
        assert!(replica.contains("replicaof 127.0.0.1 1234\n"));
        assert!(!replica.contains("appendfsync"));
    }
}
