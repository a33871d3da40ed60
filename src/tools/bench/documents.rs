//! Measures JSON documents and search indexes on one node. Each part starts an empty node, and
//! compares Pontoon with itself: with hashes, without an index build, with less data, or with SCAN.

mod articles;
mod growth;
mod latency;
mod members;
mod scan;

use std::time::Duration;

use clap::ValueEnum;
use serde_json::{Map, Value as Json};

use pontoon_control::plan::Plan;
use pontoon_term::{ExitStatus, print};

use super::client::{Client, Target};
use super::cluster::{ClusterArgs, Pontoon, READY_TIMEOUT};
use super::load::Shape;
use super::poll_until;
use super::workdir::IoArgs;
use super::workload::Workload;

const WARM_UP: Duration = Duration::from_millis(500);
/// The runs are shorter than the store's default flush interval. With this interval, a run still
/// includes the cost of storing its writes.
const FLUSH_SETTING: (&str, &str) = ("store_flush_interval_ms", "1000");

/// Measure JSON commands, index builds and searches
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pontoon bench documents
  pontoon bench documents --part members --pipeline 16 --duration 10 --pairs 5
  pontoon bench documents --part latency,growth --dimensions 384 --output json")]
pub(crate) struct Args {
    /// Parts to run [default: all]
    #[arg(long, value_enum, value_delimiter = ',')]
    part: Vec<Part>,
    /// Number of 1 kB documents, and of hashes, in the members part, and of strings in the scan part
    #[arg(long, value_name = "N", default_value_t = 100_000)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=10_000_000))]
    keys: u64,
    /// Pipeline depths in the members part
    #[arg(long, value_name = "N", value_delimiter = ',', default_value = "1,16")]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=1000))]
    pipeline: Vec<u64>,
    /// Idle time before resident memory is measured, in seconds
    #[arg(long, value_name = "S", default_value_t = 10)]
    #[arg(value_parser = clap::value_parser!(u64).range(0..=600))]
    settle: u64,
    /// Number of indexed documents; the growth part also indexes ten times as many
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    #[arg(value_parser = clap::value_parser!(u64).range(100..=1_000_000))]
    documents: u64,
    /// Dimensions of each indexed document's vector
    #[arg(long, value_name = "N", default_value_t = 32)]
    #[arg(value_parser = clap::value_parser!(u32).range(2..=4096))]
    dimensions: u32,
    /// GET requests per second in the latency part
    #[arg(long, value_name = "N", default_value_t = 5000)]
    #[arg(value_parser = clap::value_parser!(u32).range(100..=1_000_000))]
    rate: u32,
    /// Number of connections
    #[arg(long, value_name = "N", default_value_t = 50)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=10_000))]
    connections: u32,
    /// Measured time of each run, in seconds
    #[arg(long, value_name = "S", default_value_t = 2)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=3600))]
    duration: u64,
    /// Pairs of runs for each row
    #[arg(long, value_name = "N", default_value_t = 3)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=101))]
    pairs: u32,
    #[command(flatten)]
    pontoon: ClusterArgs,
    #[command(flatten)]
    io: IoArgs,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Part {
    /// JSON.GET and JSON.SET of one member beside HGET and HSET, and memory per document
    Members,
    /// GET's latency before and during an index build
    Latency,
    /// Build time, query time and index memory at two sizes
    Growth,
    /// A small index among many unrelated keys beside a client's SCAN, on a busy machine
    Scan,
}

/// The results of one part, in both output formats.
struct Report {
    text: String,
    json: Json,
}

impl Args {
    fn shape(&self, mix: Workload, pipeline: u64, keys: u64) -> Shape {
        Shape {
            mix,
            connections: self.connections as usize,
            pipeline,
            value_size: 0,
            keys,
            warm_up: WARM_UP,
            duration: Duration::from_secs(self.duration),
            rate: None,
        }
    }
}

/// Runs the benchmark.
pub(crate) async fn run(args: &Args) -> anyhow::Result<ExitStatus> {
    let parts = match args.part.as_slice() {
        [] => Part::value_variants(),
        chosen => chosen,
    };
    let mut options = args.pontoon.clone();
    let (setting, value) = FLUSH_SETTING;
    if options.settings.iter().all(|(name, _)| name != setting) {
        options.settings.push((setting.into(), value.into()));
    }

    let mut texts = Vec::new();
    let mut sections = Map::new();
    for part in parts {
        let scratch = args.io.scratch()?;
        let dir = scratch.path.join("pontoon");
        let pontoon = Pontoon::start(&dir, Plan::Hobbyist, &options).await?;
        wait_for_modules(&pontoon.leader()?.1).await?;

        let (name, report) = match part {
            Part::Members => ("members", members::run(args, &pontoon).await?),
            Part::Latency => ("latency", latency::run(args, &pontoon).await?),
            Part::Growth => ("growth", growth::run(args, &pontoon).await?),
            Part::Scan => ("scan", scan::run(args, &pontoon).await?),
        };
        texts.push(report.text);
        sections.insert(name.into(), report.json);
    }

    print(
        args.io.output,
        || texts.join("\n\n"),
        || Json::Object(sections),
    );
    Ok(ExitStatus::Yes)
}

/// Waits until a new cluster has reached the cluster version that the modules' commands need.
async fn wait_for_modules(target: &Target) -> anyhow::Result<()> {
    poll_until("FT._LIST to succeed", READY_TIMEOUT, || async {
        let mut client = Client::connect(target).await?;
        Ok(client.ask(&[b"FT._LIST"]).await.ok().map(drop))
    })
    .await
}
