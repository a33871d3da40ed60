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
pub struct Args {
    /// Plan of the cluster
    #[arg(long, value_enum, default_value_t = Plan::Premium)]
    plan: Plan,
    /// The replica: Redis 7.2 or later, or Valkey, built with TLS
    #[arg(long, value_name = "PATH", default_value = redis::PROGRAM)]
    redis_server: PathBuf,
    #[command(flatten)]
    half: impact::Args,
}

/// How many times as long as before a write may take at the 99th percentile.
const SLOWER_MAX: f64 = 2.0;
/// How often the primary is asked about its replica.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Carries it out.
pub async fn run(args: &Args) -> anyhow::Result<ExitStatus> {
    let half = HalfLoad::measure(args.plan, &args.half).await?;
    let (_, primary) = half.pontoon.leader()?;
    let mut pairs = Vec::new();
    let mut seconds = Vec::new();
    let mut copied = 0;
    let keys = count(&primary).await?;
    for number in 0..args.half.pairs {
        let dir = half.scratch.path.join(format!("replica-{number}"));
        let replica = Redis::start(&args.redis_server, &dir, None).await?;
        let sync = sync(&half, &primary, replica.target());
        let (pair, took) = half.pair("during the full sync", sync).await?;
        pairs.push(pair);
        seconds.push(took.as_secs_f64());
        copied = count(replica.target()).await?;
        ensure!(
            copied == keys,
            "the replica has {copied} keys, but the primary has {keys}"
        );
    }
    let slower = impact::slower(&pairs)?;
    let leads = half.pontoon.leader()?.0;
    print(
        args.half.output,
        || {
            format!(
                "Full sync to a replica at half of the peak write rate: {keys} keys, plan {}\n\
                 \n\
                 {}\n\
                 p99 ratio (during / before): {}; keys at the replica: {copied}",
                args.plan.name(),
                half.table("during the sync", &pairs),
                slower.text()
            )
        },
        || {
            let mut all = half.json(&pairs, slower);
            all["keys"] = keys.into();
            all["plan"] = args.plan.name().into();
            all["replica_keys"] = copied.into();
            all["sync_seconds"] = seconds.clone().into();
            all
        },
    );
    Ok(if slower.median <= SLOWER_MAX && half.leader == leads {
        ExitStatus::Yes
    } else {
        ExitStatus::No
    })
}

async fn count(server: &Target) -> anyhow::Result<i64> {
    let reply = Client::connect(server).await?.ask(&[b"DBSIZE"]).await?;
    reply.as_int().context("unexpected reply to DBSIZE")
}

/// Makes the server a replica, and returns how long it took to catch up.
async fn sync(half: &HalfLoad, primary: &Target, replica: &Target) -> anyhow::Result<Duration> {
    let ca = half.dir.join("ca.pem").display().to_string();
    let mut client = Client::connect(replica).await?;
    // The copy is loaded from the socket, so that the replica does not use the primary's disk.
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
    let began = Instant::now();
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
            return Ok(began.elapsed());
        }
        ensure!(
            began.elapsed() < impact::OPERATION_TIMEOUT,
            "the replica did not catch up within {} s: {}",
            impact::OPERATION_TIMEOUT.as_secs(),
            line.unwrap_or("it is not connected; it must be Redis 7.2 or later")
        );
    }
}
