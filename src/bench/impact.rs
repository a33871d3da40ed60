//! Measures the impact of an operation on write latency at half of the cluster's peak rate,
//! compared with the same load just before.
//!
//! The two are measured in alternation and the median of the pairs is reported, because a single
//! stall of a disk or host sets the 99th percentile of whichever run it falls in.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;
use serde_json::{Value as Json, json};

use pontoon_control::plan::Plan;
use pontoon_term::Output;
use pontoon_term::table;

use super::client::Target;
use super::cluster::{self, Pontoon};
use super::fill;
use super::load::{Load, Measured, Shape};
use super::stats::{Spread, ms, rounded};
use super::workdir::{Scratch, WorkDir};
use super::workload::Workload;

/// Of the peak.
const SHARE: f64 = 0.5;
const WARM_UP: Duration = Duration::from_secs(3);
/// How long what is measured may take.
pub const OPERATION_TIMEOUT: Duration = Duration::from_secs(600);

/// The cluster, its data and the load.
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(flatten)]
    pontoon: cluster::Wanted,
    #[command(flatten)]
    pub data: fill::Wanted,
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
    place: WorkDir,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    pub output: Output,
}

/// A cluster's peak, and its latency at half of it.
pub struct HalfLoad {
    /// The cluster.
    pub pontoon: Pontoon,
    /// The node that was its primary when it was filled.
    pub leader: u64,
    /// Its folder.
    pub dir: PathBuf,
    /// Where all of that is.
    pub scratch: Scratch,
    target: Target,
    shape: Shape,
    peak: Measured,
}

/// The same load before something and while it goes on.
pub struct Pair {
    before: Measured,
    during: Measured,
}

impl Pair {
    /// The 99th percentiles during and before, microseconds.
    fn p99(&self) -> (f64, f64) {
        (self.during.percentile(99.0), self.before.percentile(99.0))
    }
}

/// How many times as long as before a write takes at the 99th percentile.
///
/// # Errors
/// Where nothing was answered before.
pub fn slower(pairs: &[Pair]) -> anyhow::Result<Spread> {
    Spread::of_ratios(pairs.iter().map(Pair::p99)).context("no write was acknowledged")
}

impl HalfLoad {
    /// Begins a cluster, fills it, and measures its peak.
    ///
    /// # Errors
    /// When it does not begin, or does not take the load.
    pub async fn measure(plan: Plan, args: &Args) -> anyhow::Result<HalfLoad> {
        let scratch = args.place.scratch()?;
        let dir = scratch.path.join("pontoon");
        let pontoon = Pontoon::start(&dir, plan, &args.pontoon).await?;
        let (leader, target) = pontoon.leader()?;
        let data = args.data;
        fill::fill(&target, "pontoon", data).await?;
        pontoon.settled().await?;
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
        let peak = Load::begin(target.clone(), shape, 1)?.done().await?;
        progress!("peak: {}", told(&peak));
        let shape = Shape {
            rate: Some(peak.rate() * SHARE),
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

    /// Measures the load by itself, then while `work` goes on; what that answers.
    ///
    /// # Errors
    /// When either fails.
    pub async fn pair<T>(
        &self,
        what: &str,
        work: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<(Pair, T)> {
        let before = Load::begin(self.target.clone(), self.shape, rand::random())?;
        let before = before.done().await?;
        progress!("before, {}", told(&before));
        let (during, answer) = self.during(what, work).await?;
        Ok((Pair { before, during }, answer))
    }

    /// Measures the load while `work` goes on; what that answers.
    ///
    /// # Errors
    /// When either fails.
    pub async fn during<T>(
        &self,
        what: &str,
        work: impl Future<Output = anyhow::Result<T>>,
    ) -> anyhow::Result<(Measured, T)> {
        let shape = Shape {
            duration: OPERATION_TIMEOUT,
            ..self.shape
        };
        let mut load = Load::begin(self.target.clone(), shape, rand::random())?;
        let began = load.began().await?;
        tokio::time::sleep_until((began + WARM_UP).into()).await;
        let answer = work.await?;
        load.finish();
        let load = load.done().await?;
        progress!("{what}, {}", told(&load));
        Ok((load, answer))
    }

    /// For people.
    pub fn table(&self, what: &str, pairs: &[Pair]) -> String {
        let row = |name: &str, m: &Measured| {
            let mut row = vec![name.to_string(), format!("{:.1}", m.seconds)];
            row.push(format!("{:.0}", m.rate()));
            row.extend([50.0, 99.0, 100.0].map(|percent| ms(m.percentile(percent))));
            row.push(format!("{:.0} %", m.stolen * 100.0));
            row
        };
        let head = ["", "s", "writes/s", "p50 ms", "p99 ms", "max ms", "stolen"];
        let mut rows = vec![head.map(String::from).to_vec(), row("peak", &self.peak)];
        for pair in pairs {
            rows.extend([row("before", &pair.before), row(what, &pair.during)]);
        }
        table(&rows)
    }

    /// For programs.
    pub fn json(&self, pairs: &[Pair], slower: Spread) -> Json {
        let pair = |p: &Pair| json!({ "before": json_of(&p.before), "during": json_of(&p.during) });
        let pairs: Vec<Json> = pairs.iter().map(pair).collect();
        json!({ "peak": json_of(&self.peak), "pairs": pairs, "p99_ratio": slower.json() })
    }
}

fn told(m: &Measured) -> String {
    format!(
        "{:.1} s: {:.0} writes/s, p50 {} ms, p99 {} ms, {:.0} % stolen",
        m.seconds,
        m.rate(),
        ms(m.percentile(50.0)),
        ms(m.percentile(99.0)),
        m.stolen * 100.0
    )
}

fn json_of(m: &Measured) -> Json {
    json!({
        "rate": m.rate(), "seconds": m.seconds, "p50_ms": m.percentile(50.0) / 1000.0,
        "p99_ms": m.percentile(99.0) / 1000.0, "max_ms": m.percentile(100.0) / 1000.0,
        "stolen": rounded(m.stolen),
    })
}
