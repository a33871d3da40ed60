//! The Kvrocks side of a comparison: one server with TLS, which syncs each write before it replies.

use std::path::Path;

use anyhow::Context;

use pontoon_resp_client::info_field;
use pontoon_supervisor::certs;

use super::client::{Client, Target, tls_config};
use super::cluster::READY_TIMEOUT;
use super::poll_until;
use super::process::{Process, unused_addr};

/// The shares of the memory limit for the block cache and for one write buffer, in percent. The
/// defaults would exceed a small limit.
const CACHE_PERCENT: u64 = 45;
const WRITE_BUFFER_PERCENT: u64 = 5;

pub(crate) struct Kvrocks {
    pub target: Target,
    process: Process,
}

impl Kvrocks {
    /// Starts a server that is configured for `memory_mib` in `dir`, and waits until it is ready.
    pub(crate) async fn start(
        program: &Path,
        dir: &Path,
        memory_mib: u64,
    ) -> anyhow::Result<Kvrocks> {
        certs::complete(dir, "bench", &[], &[], certs::Renew::Ending)?;
        let target = Target {
            addr: unused_addr()?,
            tls: tls_config(&dir.join("ca.pem"))?,
            password: certs::password(dir)?,
        };
        let config = dir.join("kvrocks.conf");
        std::fs::write(&config, config_text(dir, &target, memory_mib)?)?;

        let args = ["-c".to_string(), config.display().to_string()];
        let mut process = Process::start("kvrocks", program, &args, &dir.join("printed"))?;
        let ready = poll_until("kvrocks", READY_TIMEOUT, || {
            let liveness = process.check();
            let target = &target;
            async move {
                liveness?;
                Ok(Client::connect(target).await.ok().map(drop))
            }
        });
        let advice = "the comparison needs Kvrocks with TLS, as from conda-forge; see --kvrocks";
        ready.await.context(advice)?;
        Ok(Kvrocks { target, process })
    }

    pub(crate) fn pid(&self) -> u32 {
        self.process.pid()
    }

    pub(crate) async fn version(&self) -> anyhow::Result<String> {
        self.info("kvrocks_version").await
    }

    /// Waits until no compaction is running.
    pub(crate) async fn wait_settled(&self) -> anyhow::Result<()> {
        poll_until("the compactions of kvrocks", 10 * READY_TIMEOUT, || async {
            tokio::time::sleep(std::time::Duration::from_millis(200)).await;
            Ok((self.info("num_running_compactions").await? == "0").then_some(()))
        })
        .await
    }

    async fn info(&self, field: &str) -> anyhow::Result<String> {
        let reply = Client::connect(&self.target).await?.ask(&[b"INFO"]).await?;
        info_field(&reply, field).with_context(|| format!("kvrocks does not report {field}"))
    }
}

fn config_text(dir: &Path, target: &Target, memory_mib: u64) -> anyhow::Result<String> {
    let dir = dir.display();
    let tls_port = target.addr.port();
    let password = &target.password;
    // The port without TLS cannot be turned off.
    let port = unused_addr()?.port();
    let cache_mib = memory_mib * CACHE_PERCENT / 100;
    let buffer_mib = (memory_mib * WRITE_BUFFER_PERCENT / 100).max(1);

    Ok(format!(
        "bind 127.0.0.1\nport {port}\ntls-port {tls_port}\ndir {dir}/data\nlog-dir stdout\n\
         tls-cert-file {dir}/server.pem\ntls-key-file {dir}/server.key\n\
         tls-ca-cert-file {dir}/ca.pem\ntls-auth-clients no\nrequirepass {password}\n\
         rocksdb.write_options.sync yes\nrocksdb.block_cache_size {cache_mib}\n\
         rocksdb.write_buffer_size {buffer_mib}\n"
    ))
}
