//! Measures the impact of an operation on write latency at half of the cluster's peak rate,
//! compared with the same load just before.
//!
//! Runs with and without the operation alternate, and the median ratio of the pairs is reported,
//! because a single stall of a disk or host sets the 99th percentile of whichever run it falls in.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;
use serde_json::{Value as Json, json};

use pontoon_control::plan::Plan;
use pontoon_term::table;

use super::client::Target;
use super::cluster::{self, Pontoon};
use super::fill;
use super::load::{Load, Measurement, Shape};
use super::stats::{Spread, ms, rounded};
use super::workdir::{IoArgs, Scratch};
use super::workload::Workload;

/// The measured load's rate, as a fraction of the peak rate.
const LOAD_FRACTION: f64 = 0.5;
const WARM_UP: Duration = Duration::from_secs(3);
/// How long the measured operation may take.
pub(crate) const OPERATION_TIMEOUT: Duration = Duration::from_secs(600);

/// The options for the cluster, its data and the load.
#[derive(Debug, clap::Args)]
pub(crate) struct ImpactArgs {
    #[command(flatten)]
    pontoon: cluster::ClusterArgs,
    #[command(flatten)]
    pub data: fill::DataArgs,
    /// Number of writing connections
    #[arg(long, value_name = "N", default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    connections: u32,
    /// Duration of the peak measurement and of each baseline, in seconds
    #[arg(long, value_name = "S", default_value_t = 20, value_parser = clap::value_parser!(u64).range(1..=600))]
    pub before: u64,
    /// Number of repetitions, each preceded by a baseline
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=100))]
    pub pairs: u64,
    #[command(flatten)]
    pub io: IoArgs,
}

/// A cluster with its data loaded, and a write load at half of its measured peak rate.
pub(crate) struct HalfLoad {
    pub pontoon: Pontoon,
    /// The ID of the primary at the time the data was loaded.
    pub leader: u64,
    /// The cluster's directory, inside `scratch`.
    pub dir: PathBuf,
    pub scratch: Scratch,
    target: Target,
    shape: Shape,
    peak: Measurement,
}

/// Two measurements of the same load: before an operation and during it.
pub(crate) struct Pair {
    before: Measurement,
    during: Measurement,
}

impl Pair {
    /// Returns the p99 latencies during and before the operation, in microseconds.
    fn p99(&self) -> (f64, f64) {
        (self.during.percentile(99.0), self.before.percentile(99.0))
    }
}

/// Divides each pair's p99 latency during the operation by its p99 before the operation. Returns
/// the median, minimum and maximum of these ratios.
pub(crate) fn p99_ratio(pairs: &[Pair]) -> anyhow::Result<Spread> {
    Spread::of_ratios(pairs.iter().map(Pair::p99)).context("no write was acknowledged")
}

impl HalfLoad {
    /// Starts a cluster, loads the data, and measures the peak write rate.
    pub(crate) async fn measure(plan: Plan, args: &ImpactArgs) -> anyhow::Result<HalfLoad> {
        let scratch = args.io.scratch()?;
        let dir = scratch.path.join("pontoon");
        let pontoon = Pontoon::start(&dir, plan, &args.pontoon).await?;
        let (leader, target) = pontoon.leader()?;
        let data = args.data;
        fill::fill(&target, "pontoon", data).await?;
        pontoon.wait_settled().await?;

        let shape = Shape {
            mix: Workload::Set,
            connections: args.connections as usize,
            pipeline: 1,
            value_size: data.value_size as usize,
            keys: data.keys,
            warm_up: WARM_UP,
            duration: Duration::from_secs(args.before),
            rate: None,
        };
        let peak = Load::start(target.clone(), shape, 1)?.wait().await?;
        progress!("peak: {}", summarize(&peak));

        let shape = Shape {
            rate: Some(peak.rate() * LOAD_FRACTION),
            ..shape
        };
        Ok(HalfLoad {
            pontoon,
            leader,
            dir,
            scratch,
            target,
            shape,
            peak,
        })
    }

    /// Measures the write load twice: first by itself, and then while `work` runs. Also returns the
    /// result of `work`.
    pub(crate) async fn pair<T>(
        &self,
        label: &str,
        work: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<(Pair, T)> {
        let before = Load::start(self.target.clone(), self.shape, rand::random())?;
        let before = before.wait().await?;
        progress!("before, {}", summarize(&before));
        let (during, result) = self.during(label, work).await?;
        Ok((Pair { before, during }, result))
    }

    /// Measures the load while `work` runs. Also returns the result of `work`.
    pub(crate) async fn during<T>(
        &self,
        label: &str,
        work: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<(Measurement, T)> {
        let shape = Shape {
            duration: OPERATION_TIMEOUT,
            ..self.shape
        };
        let mut load = Load::start(self.target.clone(), shape, rand::random())?;
        let started = load.wait_started().await?;
        tokio::time::sleep_until((started + WARM_UP).into()).await;

        let result = work.await?;
        load.finish();
        let load = load.wait().await?;
        progress!("{label}, {}", summarize(&load));
        Ok((load, result))
    }

    /// Formats the results as a table. `label` names the rows that were measured during the
    /// operation.
    pub(crate) fn table(&self, label: &str, pairs: &[Pair]) -> String {
        let row = |name: &str, measurement: &Measurement| {
            let mut row = vec![name.to_string(), format!("{:.1}", measurement.seconds)];
            row.push(format!("{:.0}", measurement.rate()));
            row.extend([50.0, 99.0, 100.0].map(|percent| ms(measurement.percentile(percent))));
            row.push(format!("{:.0} %", measurement.stolen * 100.0));
            row
        };

        let head = ["", "s", "writes/s", "p50 ms", "p99 ms", "max ms", "stolen"];
        let mut rows = vec![head.map(String::from).to_vec(), row("peak", &self.peak)];
        for pair in pairs {
            rows.extend([row("before", &pair.before), row(label, &pair.during)]);
        }
        table(&rows)
    }

    pub(crate) fn json(&self, pairs: &[Pair], p99_ratio: Spread) -> Json {
        let pair = |p: &Pair| json!({ "before": json_of(&p.before), "during": json_of(&p.during) });
        let pairs: Vec<Json> = pairs.iter().map(pair).collect();
        json!({ "peak": json_of(&self.peak), "pairs": pairs, "p99_ratio": p99_ratio.json() })
    }
}

fn summarize(measurement: &Measurement) -> String {
    format!(
        "{:.1} s: {:.0} writes/s, p50 {} ms, p99 {} ms, {:.0} % stolen",
        measurement.seconds,
        measurement.rate(),
        ms(measurement.percentile(50.0)),
        ms(measurement.percentile(99.0)),
        measurement.stolen * 100.0
    )
}

fn json_of(measurement: &Measurement) -> Json {
    json!({
        "rate": measurement.rate(), "seconds": measurement.seconds, "p50_ms": measurement.percentile(50.0) / 1000.0,
        "p99_ms": measurement.percentile(99.0) / 1000.0, "max_ms": measurement.percentile(100.0) / 1000.0,
        "stolen": rounded(measurement.stolen),
    })
}
