//! Compares this binary with another build of Pontoon, to find regressions.
//!
//! Each binary runs one node with the same keys. Restart time is measured before throughput,
//! because the preloaded values are verified after each restart, and the write workloads would
//! overwrite them.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;
use serde_json::json;

use pontoon_control::plan::Plan;
use pontoon_term::{ExitStatus, print};

use super::cluster::{self, Pontoon};
use super::pairs::{self, Row, Schedule, Server};
use super::stats::Spread;
use super::workdir::IoArgs;
use super::workload::Workload;
use super::{compare, fill, restart};

/// The number of keys whose values are verified after a restart.
const CHECKED_KEYS: u32 = 1000;

/// Compare throughput and restart time with another Pontoon binary, on one node each
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pontoon bench against ./pontoon-old
  pontoon bench against ./pontoon-old --mix get --pipeline 16 --pairs 3")]
pub(crate) struct Args {
    /// Path of the other binary
    binary: PathBuf,
    #[command(flatten)]
    pontoon: cluster::ClusterArgs,
    #[command(flatten)]
    data: fill::DataArgs,
    /// Workloads to run
    #[arg(long, value_enum, value_delimiter = ',', default_values = ["get", "set"])]
    mix: Vec<Workload>,
    /// Pipeline depths: requests that a connection sends before it waits for replies
    #[arg(long, value_name = "N", value_delimiter = ',', default_values = ["1", "16"], value_parser = clap::value_parser!(u64).range(1..=1024))]
    pipeline: Vec<u64>,
    #[command(flatten)]
    schedule: Schedule,
    /// Pause before each pair of kills, in seconds; the supervisor delays the restart of a node
    /// that exits twice within 30 s
    #[arg(long, value_name = "S", default_value_t = 31, value_parser = clap::value_parser!(u64).range(0..=600))]
    pause: u64,
    #[command(flatten)]
    io: IoArgs,
}

/// Runs the benchmark.
pub(crate) async fn run(args: &Args) -> anyhow::Result<ExitStatus> {
    compare::check_batch_len(&args.pipeline, args.data.value_size)?;

    let scratch = args.io.scratch()?;
    let dir = |name| scratch.path.join(name);
    let other =
        Pontoon::start_binary(&args.binary, &dir("other"), Plan::Hobbyist, &args.pontoon).await?;
    let ours = Pontoon::start(&dir("pontoon"), Plan::Hobbyist, &args.pontoon).await?;
    for (side, name) in [(&ours, "pontoon"), (&other, "other")] {
        fill::fill(&side.leader()?.1, name, args.data).await?;
        side.wait_settled().await?;
    }

    let [our_seconds, other_seconds] = measure_restarts(args, [&ours, &other]).await?;
    let both = our_seconds
        .iter()
        .copied()
        .zip(other_seconds.iter().copied());
    let ratio = Spread::of_ratios(both).context("no restart was measured")?;

    let mut servers = [&ours, &other].map(Server::Pontoon);
    let mut rows = Vec::new();
    for &mix in &args.mix {
        for &pipeline in &args.pipeline {
            let load = format!("{} pipeline {pipeline}", mix.name());
            let shape = args
                .schedule
                .shape(mix, pipeline, args.data.keys, args.data.value_size);
            rows.push(pairs::measure(load, &mut servers, shape, args.schedule.pairs).await?);
        }
    }

    let text = || {
        format!(
            "This binary beside {}: {} keys, values of {} bytes\n\n{}\n\n\
             Restart after kill -9: {our_seconds:.2?} s, other {other_seconds:.2?} s, time ratio {}",
            args.binary.display(),
            args.data.keys,
            args.data.value_size,
            pairs::table(&rows, "other"),
            ratio.text()
        )
    };
    print(args.io.output, text, || {
        json!({
            "keys": args.data.keys,
            "value_size": args.data.value_size,
            "rows": rows.iter().map(Row::json).collect::<Vec<_>>(),
            "restart": { "pontoon_s": our_seconds, "other_s": other_seconds, "ratio": ratio.json() },
        })
    });
    Ok(ExitStatus::Yes)
}

/// Restarts both servers in alternation. Returns each server's restart times, in seconds.
async fn measure_restarts(args: &Args, sides: [&Pontoon; 2]) -> anyhow::Result<[Vec<f64>; 2]> {
    let mut seconds = [Vec::new(), Vec::new()];
    for pair in 0..args.schedule.pairs {
        progress!("restart: pair {} of {}", pair + 1, args.schedule.pairs);
        tokio::time::sleep(Duration::from_secs(args.pause)).await;

        let values = restart::ExpectedValues::sample(args.data, CHECKED_KEYS, pair.into());
        for side in pairs::order(pair) {
            let (_, target) = sides[side].leader()?;
            seconds[side].push(restart::restart_pontoon(sides[side], &target, &values).await?);
        }
    }
    Ok(seconds)
}
