//! Compares the resident memory of Redis, the primary and the standbys, with the same keys in one
//! run.
//!
//! "Settled" is the memory of a process after its store has written everything and an idle period
//! has passed. "Peak" is its maximum at any time, including while the keys were loaded.
//! "Private" is the settled memory without mapped files.

use std::path::PathBuf;
use std::time::Duration;

use serde_json::json;

use pontoon_control::plan::Plan;
use pontoon_term::table;
use pontoon_term::{ExitStatus, print};

use super::cluster::{self, Pontoon};
use super::process::{private, resident};
use super::redis::{self, Redis};
use super::stats::rounded;
use super::workdir::IoArgs;
use super::{client::Client, fill};

/// Compare resident memory with Redis
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pontoon bench memory
  pontoon bench memory --kind hashes --plan hobbyist
  pontoon bench memory --keys 100000 --plan premium --output json")]
pub(crate) struct Args {
    /// Pontoon's plan; standbys are measured too
    #[arg(long, value_enum, default_value = "premium")]
    plan: Plan,
    #[command(flatten)]
    pontoon: cluster::ClusterArgs,
    #[command(flatten)]
    data: fill::DataArgs,
    /// Data type in which to store the keys and values
    #[arg(long, value_enum, default_value = "strings")]
    kind: fill::Kind,
    /// Idle time before memory is measured, in seconds
    #[arg(long, value_name = "S", default_value_t = 20, value_parser = clap::value_parser!(u64).range(0..=600))]
    settle: u64,
    #[command(flatten)]
    io: IoArgs,
    /// Path of the redis-server binary
    #[arg(long, value_name = "PATH", default_value = redis::PROGRAM)]
    redis_server: PathBuf,
}

/// The memory use of one process, in bytes.
struct Side {
    name: String,
    empty: u64,
    settled: u64,
    peak: u64,
    private: u64,
}

/// Runs the benchmark.
pub(crate) async fn run(args: &Args) -> anyhow::Result<ExitStatus> {
    let scratch = args.io.scratch()?;
    let mut redis = Redis::start(&args.redis_server, &scratch.create_dir("redis")?, None).await?;
    let dir = scratch.path.join("pontoon");
    let pontoon = Pontoon::start(&dir, args.plan, &args.pontoon).await?;

    let mut processes = vec![("redis".to_string(), redis.pid())];
    for node in pontoon.status()?.nodes {
        let name = format!("pontoon, {} (node {})", node.role, node.id);
        processes.extend(node.pid.map(|pid| (name, pid)));
    }
    let empty = processes.iter().map(|(_, pid)| resident(*pid));
    let empty = empty.collect::<anyhow::Result<Vec<_>>>()?;

    for (target, name) in [(redis.target(), "redis"), (&pontoon.leader()?.1, "pontoon")] {
        fill::fill_as(args.kind, target, name, args.data).await?;
    }
    redis.wait_settled().await?;
    pontoon.wait_settled().await?;
    progress!("idling for {} s", args.settle);
    tokio::time::sleep(Duration::from_secs(args.settle)).await;

    let mut sides = Vec::new();
    for ((name, pid), (empty, _)) in processes.into_iter().zip(empty) {
        let (settled, peak) = resident(pid)?;
        sides.push(Side {
            name,
            empty,
            settled,
            peak,
            private: private(pid)?,
        });
    }

    let keys = Client::connect(&pontoon.gateway()?)
        .await?
        .ask(&[b"DBSIZE"])
        .await?;
    anyhow::ensure!(
        keys == pontoon_resp::Value::Int(args.kind.keys(args.data).cast_signed()),
        "Pontoon holds {keys:?} instead of {} keys",
        args.kind.keys(args.data)
    );

    let version = redis.version().await?;
    let reference = (sides[0].settled, sides[0].peak);
    let ratio = |a: u64, b: u64| a as f64 / b as f64;
    let mib = |bytes: u64| format!("{:.1}", bytes as f64 / 1_048_576.0);
    let mut cells = vec![
        [
            "",
            "empty MiB",
            "settled MiB",
            "ratio",
            "peak MiB",
            "ratio",
            "bytes/key",
            "private MiB",
            "ratio",
        ]
        .map(String::from)
        .to_vec(),
    ];

    let mut docs = Vec::new();
    for side in &sides {
        let settled = ratio(side.settled, reference.0);
        let peak = ratio(side.peak, reference.1);
        let private = ratio(side.private, sides[0].private);
        let per_key = side.settled.saturating_sub(side.empty) / args.data.keys;
        cells.push(vec![
            side.name.clone(),
            mib(side.empty),
            mib(side.settled),
            format!("{settled:.2}"),
            mib(side.peak),
            format!("{peak:.2}"),
            per_key.to_string(),
            mib(side.private),
            format!("{private:.2}"),
        ]);
        docs.push(json!({
            "side": side.name, "empty_bytes": side.empty, "settled_bytes": side.settled, "peak_bytes": side.peak,
            "settled_ratio": rounded(settled), "peak_ratio": rounded(peak), "bytes_per_key": per_key,
            "private_bytes": side.private, "private_ratio": rounded(private),
        }));
    }

    print(
        args.io.output,
        || {
            format!(
                "Resident memory, Pontoon {} and redis-server {version}, {:?}, {} keys of 16 bytes, values of {} random bytes\n\n{}",
                args.plan.name(),
                args.kind,
                args.data.keys,
                args.data.value_size,
                table(&cells)
            )
        },
        || {
            json!({
                "plan": args.plan.name(), "kind": format!("{:?}", args.kind).to_lowercase(), "redis_version": version, "keys": args.data.keys, "value_size": args.data.value_size,
                "settle_s": args.settle, "sides": docs,
            })
        },
    );
    Ok(ExitStatus::Yes)
}
