//! Measures write latency on three nodes whose links are delayed, as between availability zones.
//!
//! The latency of each load is compared with that of a single client, measured just before. A
//! single client's write takes one round trip between the nodes.

use std::time::Duration;

use anyhow::Context;
use serde_json::json;

use pontoon_term::{ExitStatus, print, table};

use super::fill;
use super::goal::Goal;
use super::load::{Load, Shape};
use super::nodes::{Layout, Nodes};
use super::stats::{Spread, ms, rate};
use super::workdir::IoArgs;
use super::workload::Workload;

/// Measure write latency on three nodes with delayed links between them
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pontoon bench zones
  pontoon bench zones --round-trip 10 --rate 5000 --output json")]
pub(crate) struct Args {
    /// Round-trip time added between the nodes, in milliseconds
    #[arg(long, value_name = "MS", default_value_t = 2, value_parser = clap::value_parser!(u64).range(0..=50))]
    round_trip: u64,
    /// Writes per second of the open-loop load
    #[arg(long, value_name = "N", default_value_t = 2000, value_parser = clap::value_parser!(u32).range(50..=1_000_000))]
    rate: u32,
    #[command(flatten)]
    data: fill::DataArgs,
    /// Measured time of each run, in seconds
    #[arg(long, value_name = "S", default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=3600))]
    duration: u64,
    /// Number of runs of each load
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=101))]
    pairs: u64,
    #[command(flatten)]
    io: IoArgs,
}

const CONNECTIONS: usize = 50;
/// The latency target for each load in `run`, as the ratio of its p50 to a single client's p50.
const GOALS: [Option<Goal>; 3] = [None, Some(Goal::AtMost(1.2)), Some(Goal::AtMost(2.3))];

pub(crate) async fn run(args: &Args) -> anyhow::Result<ExitStatus> {
    let scratch = args.io.scratch()?;
    let layout = Layout {
        round_trip: Some(Duration::from_millis(args.round_trip)),
        ..Layout::default()
    };
    let mut nodes = Nodes::start(&scratch.path, &layout).await?;
    fill::fill(nodes.primary(), "pontoon", args.data).await?;
    // The primary may have changed while the keys were loaded, which does not affect the results.
    nodes.find_primary().await?;

    let shape = |connections, pipeline, rate| Shape {
        mix: Workload::Set,
        connections,
        pipeline,
        value_size: args.data.value_size as usize,
        keys: args.data.keys,
        warm_up: Duration::from_millis(500),
        duration: Duration::from_secs(args.duration),
        rate,
    };
    let mut loads = [
        ("one client", shape(1, 1, None)),
        ("open loop", shape(CONNECTIONS, 1, Some(args.rate.into()))),
        ("pipeline 16", shape(CONNECTIONS, 16, None)),
    ]
    .map(|(name, shape)| (name, shape, Vec::new()));

    for seed in 0..args.pairs {
        for (name, shape, runs) in &mut loads {
            let run = Load::start(nodes.primary().clone(), *shape, seed)?
                .wait()
                .await?;
            let p50 = run.from_send.value_at_quantile(0.5) as f64;
            progress!("{name}: {}/s, p50 {} ms", rate(run.rate()), ms(p50));
            runs.push((run.rate(), p50));
        }
    }
    nodes.check_primary().await?;

    let header = ["", "writes/s", "p50 ms", "ratio", "target"];
    let mut cells = vec![header.map(String::from).to_vec()];
    let mut rows = Vec::new();
    for ((name, _, runs), goal) in loads.iter().zip(GOALS) {
        let median =
            |of: fn(&(f64, f64)) -> f64| Spread::of(runs.iter().map(of)).map_or(0.0, |s| s.median);
        let pairs = runs
            .iter()
            .zip(&loads[0].2)
            .map(|(run, lone)| (run.1, lone.1));
        let ratio = Spread::of_ratios(pairs).context("no write was acknowledged")?;
        let writes = median(|run| run.0);
        let p50 = median(|run| run.1);

        let verdict = goal.map_or("-".into(), |goal| goal.text(ratio.median));
        cells.push(vec![
            name.to_string(),
            rate(writes),
            ms(p50),
            ratio.text(),
            verdict,
        ]);
        rows.push(json!({
            "load": name,
            "rate": writes,
            "p50_us": p50,
            "ratio": ratio.json(),
            "target": goal.map(|goal| goal.json(ratio.median)),
        }));
    }

    print(
        args.io.output,
        || {
            format!(
                "SET on three nodes {} ms apart\n\n{}",
                args.round_trip,
                table(&cells)
            )
        },
        || json!({ "round_trip_ms": args.round_trip, "rows": rows }),
    );
    Ok(ExitStatus::Yes)
}
