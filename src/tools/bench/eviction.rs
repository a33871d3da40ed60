//! Compares the rate of writes into a full cache with Valkey's.
//!
//! Both servers have the same `maxmemory`, and are filled until they evict keys before the first
//! run. Every write adds a new key with a TTL. New servers are started for each eviction policy.

use std::time::{Duration, Instant};

use anyhow::ensure;
use serde_json::json;

use pontoon_control::plan::Plan;
use pontoon_term::{ExitStatus, print};

use super::client::{Client, Target};
use super::cluster::{self, Pontoon};
use super::load::{Load, Shape};
use super::pairs::{self, Row, Schedule, Server};
use super::redis::Redis;
use super::valkey_args::ValkeyArgs;
use super::workload::Workload;

/// Number of keys to choose from. It is so large that practically every write creates a new key.
const KEYS: u64 = 1_000_000_000_000;
const FILL_TIMEOUT: Duration = Duration::from_secs(3600);
pub(crate) const POLICIES: [&str; 9] = [
    "allkeys-lru",
    "allkeys-lfu",
    "allkeys-s3fifo",
    "allkeys-random",
    "volatile-lru",
    "volatile-lfu",
    "volatile-s3fifo",
    "volatile-random",
    "volatile-ttl",
];

/// Compare SET with a TTL into a full cache with Valkey, on one node each
#[derive(Debug, clap::Args)]
#[command(mut_arg("memory", |memory| memory.default_value("256")), after_help = "\
Examples:
  pontoon bench eviction
  pontoon bench eviction --policy allkeys-lfu --memory 1024 --output json")]
pub(crate) struct Args {
    #[command(flatten)]
    pontoon: cluster::ClusterArgs,
    /// Eviction policies to measure; Valkey uses LRU in place of S3-FIFO
    #[arg(long, value_delimiter = ',', default_values = ["allkeys-lru", "volatile-lru"], value_parser = POLICIES)]
    policy: Vec<String>,
    /// Requests that a connection sends before it waits for replies
    #[arg(long, value_name = "N", default_value_t = 16, value_parser = clap::value_parser!(u64).range(1..=1024))]
    pipeline: u64,
    /// Size of each random value, in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 224, value_parser = clap::value_parser!(u32).range(1..=16_384))]
    value_size: u32,
    #[command(flatten)]
    schedule: Schedule,
    #[command(flatten)]
    common: ValkeyArgs,
}

/// Runs the benchmark.
pub(crate) async fn run(args: &Args) -> anyhow::Result<ExitStatus> {
    let mut rows = Vec::new();
    let mut version = String::new();
    for policy in &args.policy {
        let scratch = args.common.io.scratch()?;
        let mut peer = Redis::start(
            &args.common.valkey_server,
            &scratch.create_dir("peer")?,
            None,
        )
        .await?;
        version = peer.version().await?;

        let mut options = args.pontoon.clone();
        options
            .settings
            .push(("maxmemory_policy".into(), policy.clone()));
        let pontoon =
            Pontoon::start(&scratch.path.join("pontoon"), Plan::Hobbyist, &options).await?;
        rows.push(measure(args, policy, &pontoon, &mut peer).await?);
    }

    let text = || {
        format!(
            "SET with a TTL into a full {} MiB plan, beside Valkey {version} with appendfsync \
             always: keys of 36 bytes, values of {}, pipelines of {}\n\n{}",
            args.pontoon.memory,
            args.value_size,
            args.pipeline,
            pairs::table(&rows, "valkey")
        )
    };
    print(args.common.io.output, text, || {
        json!({
            "valkey_version": version,
            "memory_mib": args.pontoon.memory,
            "value_size": args.value_size,
            "pipeline": args.pipeline,
            "rows": rows.iter().map(Row::json).collect::<Vec<_>>(),
        })
    });
    Ok(ExitStatus::Yes)
}

async fn measure(
    args: &Args,
    policy: &str,
    pontoon: &Pontoon,
    peer: &mut Redis,
) -> anyhow::Result<Row> {
    let mut ours = Client::connect(&pontoon.leader()?.1).await?;
    let maxmemory = ours.info_number("maxmemory").await?.to_string();
    let mut theirs = Client::connect(peer.target()).await?;
    theirs.config_set("maxmemory", &maxmemory).await?;
    theirs
        .config_set("maxmemory-policy", &policy.replace("s3fifo", "lru"))
        .await?;

    progress!("{policy}: filling both servers");
    let shape = args
        .schedule
        .shape(Workload::SetTtl, args.pipeline, KEYS, args.value_size);
    let mut servers = [Server::Pontoon(pontoon), Server::Peer(peer)];
    for server in &servers {
        fill(&server.target()?, shape).await?;
    }
    pairs::measure(policy.into(), &mut servers, shape, args.schedule.pairs).await
}

/// Writes new keys until the server reaches `maxmemory` and starts evicting.
async fn fill(target: &Target, shape: Shape) -> anyhow::Result<()> {
    let burst = Shape {
        pipeline: 32,
        warm_up: Duration::ZERO,
        duration: Duration::from_secs(1),
        ..shape
    };
    let started = Instant::now();
    let mut client = Client::connect(target).await?;

    while client.info_number("evicted_keys").await? == 0 {
        ensure!(
            started.elapsed() < FILL_TIMEOUT,
            "the server is not full after {FILL_TIMEOUT:?}; lower --memory"
        );
        Load::start(target.clone(), burst, rand::random())?
            .wait()
            .await?;
    }
    Ok(())
}
