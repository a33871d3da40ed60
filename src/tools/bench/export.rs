//! Measures write latency while a Redis replica gets its full copy, at half of the peak write rate.
//!
//! The latency is compared with that of the same load just before. The measurement lasts from
//! REPLICAOF until the replica has loaded the copy and has been sent the writes that were made
//! meanwhile. The replica runs on this machine and shares its cores.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};

use pontoon_control::plan::Plan;
use pontoon_term::{ExitStatus, print};

use super::client::{Client, Target};
use super::impact::{self, HalfLoad};
use super::redis::{self, Redis};

/// Measure write latency while a Redis replica gets a full copy of the data
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pontoon bench export --plan hobbyist --before 5 --pairs 3
  pontoon bench export --plan hobbyist --memory 3072 \\
      --keys 2100000 --value-size 1024 --pairs 1        2 GiB of data")]
pub(crate) struct Args {
    /// Plan of the cluster
    #[arg(long, value_enum, default_value_t = Plan::Premium)]
    plan: Plan,
    /// The replica: Redis 7.2 or later, or Valkey, built with TLS
    #[arg(long, value_name = "PATH", default_value = redis::PROGRAM)]
    redis_server: PathBuf,
    #[command(flatten)]
    impact: impact::ImpactArgs,
}

/// Maximum acceptable ratio of the p99 write latency during the full sync to the p99 before it.
const P99_RATIO_MAX: f64 = 2.0;
/// How often the replica's state is polled at the primary.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Runs the benchmark.
pub(crate) async fn run(args: &Args) -> anyhow::Result<ExitStatus> {
    let half_load = HalfLoad::measure(args.plan, &args.impact).await?;
    let (_, primary) = half_load.pontoon.leader()?;

    let mut pairs = Vec::new();
    let mut seconds = Vec::new();
    let mut copied = 0;
    let keys = count_keys(&primary).await?;
    for number in 0..args.impact.pairs {
        let dir = half_load.scratch.path.join(format!("replica-{number}"));
        let replica = Redis::start(&args.redis_server, &dir, None).await?;
        let sync = sync(&half_load, &primary, replica.target());
        let (pair, took) = half_load.pair("during the full sync", sync).await?;
        pairs.push(pair);
        seconds.push(took.as_secs_f64());

        copied = count_keys(replica.target()).await?;
        ensure!(
            copied == keys,
            "the replica has {copied} keys, but the primary has {keys}"
        );
    }

    let p99_ratio = impact::p99_ratio(&pairs)?;
    let leader_after = half_load.pontoon.leader()?.0;
    print(
        args.impact.io.output,
        || {
            format!(
                "Full sync to a replica at half of the peak write rate: {keys} keys, plan {}\n\
                 \n\
                 {}\n\
                 p99 ratio (during / before): {}; keys at the replica: {copied}",
                args.plan.name(),
                half_load.table("during the sync", &pairs),
                p99_ratio.text()
            )
        },
        || {
            let mut report = half_load.json(&pairs, p99_ratio);
            report["keys"] = keys.into();
            report["plan"] = args.plan.name().into();
            report["replica_keys"] = copied.into();
            report["sync_seconds"] = seconds.clone().into();
            report
        },
    );

    Ok(
        if p99_ratio.median <= P99_RATIO_MAX && half_load.leader == leader_after {
            ExitStatus::Yes
        } else {
            ExitStatus::No
        },
    )
}

async fn count_keys(server: &Target) -> anyhow::Result<i64> {
    let reply = Client::connect(server).await?.ask(&[b"DBSIZE"]).await?;
    reply.as_int().context("unexpected reply to DBSIZE")
}

/// Makes `replica` replicate from `primary`, and returns how long it took to catch up.
async fn sync(
    half_load: &HalfLoad,
    primary: &Target,
    replica: &Target,
) -> anyhow::Result<Duration> {
    let ca = half_load.dir.join("ca.pem").display().to_string();
    let mut client = Client::connect(replica).await?;
    // Make the replica load the RDB straight from the socket, so that it does not compete with the
    // primary for the disk.
    for (name, value) in [
        ("appendonly", "no"),
        ("repl-diskless-load", "on-empty-db"),
        ("masterauth", primary.password.as_str()),
        ("tls-ca-cert-file", ca.as_str()),
    ] {
        let name = name.as_bytes();
        let value = value.as_bytes();
        client.ask(&[b"CONFIG", b"SET", name, value]).await?;
    }

    let host = primary.addr.ip().to_string();
    let port = primary.addr.port().to_string();
    let started = Instant::now();
    client
        .ask(&[b"REPLICAOF", host.as_bytes(), port.as_bytes()])
        .await?;

    let port = format!(",port={},", replica.addr.port());
    let mut primary = Client::connect(primary).await?;
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let info = primary.ask(&[b"INFO", b"replication"]).await?;
        let info = String::from_utf8_lossy(info.as_bytes().unwrap_or_default());
        let line = info.lines().find(|line| line.contains(&port));
        if line.is_some_and(|line| !line.contains("backlog_bytes")) {
            return Ok(started.elapsed());
        }

        ensure!(
            started.elapsed() < impact::OPERATION_TIMEOUT,
            "the replica did not catch up within {} s: {}",
            impact::OPERATION_TIMEOUT.as_secs(),
            line.unwrap_or("it is not connected; it must be Redis 7.2 or later")
        );
    }
}
