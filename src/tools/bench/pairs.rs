//! Runs the same load against two servers, one after the other, and repeats this pair of runs.
//! Reports the ratio of the two results in each pair. Two loads on one server are compared in the
//! same way.
//!
//! The servers take turns to go first, and no run starts while either has background work.

use std::time::Duration;

use anyhow::Context;
use serde_json::{Value, json};

use super::client::Target;
use super::cluster::{Pontoon, wait_settled};
use super::kvrocks::Kvrocks;
use super::load::{Load, Shape};
use super::nodes::Nodes;
use super::process::cpu_seconds;
use super::redis::Redis;
use super::stats::{Spread, ms, rate};
use super::workload::Workload;

/// The number and length of the runs.
#[derive(Debug, clap::Args)]
pub(crate) struct Schedule {
    /// Number of connections
    #[arg(long, value_name = "N", default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    connections: u32,
    /// Measured time of each run, in seconds
    #[arg(long, value_name = "S", default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=3600))]
    duration: u64,
    /// Warm-up time before each run, in seconds
    #[arg(long, value_name = "S", default_value_t = 2, value_parser = clap::value_parser!(u64).range(0..=600))]
    warm_up: u64,
    /// Pairs of runs for each row
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=101))]
    pub pairs: u32,
}

impl Schedule {
    pub(crate) fn shape(&self, mix: Workload, pipeline: u64, keys: u64, value_size: u32) -> Shape {
        Shape {
            mix,
            connections: self.connections as usize,
            pipeline,
            value_size: value_size as usize,
            keys,
            warm_up: Duration::from_secs(self.warm_up),
            duration: Duration::from_secs(self.duration),
            rate: None,
        }
    }
}

/// A running server of any kind.
pub(crate) enum Server<'a> {
    Pontoon(&'a Pontoon),
    Nodes(&'a Nodes),
    Peer(&'a mut Redis),
    Kvrocks(&'a Kvrocks),
}

impl Server<'_> {
    pub(crate) fn target(&self) -> anyhow::Result<Target> {
        match self {
            Server::Pontoon(pontoon) => Ok(pontoon.leader()?.1),
            Server::Nodes(nodes) => Ok(nodes.primary().clone()),
            Server::Peer(peer) => Ok(peer.target().clone()),
            Server::Kvrocks(peer) => Ok(peer.target.clone()),
        }
    }

    pub(crate) fn pids(&self) -> anyhow::Result<Vec<u32>> {
        match self {
            Server::Pontoon(pontoon) => pontoon.pids(false),
            Server::Nodes(nodes) => Ok(nodes.pids()),
            Server::Peer(peer) => Ok(peer.pids()),
            Server::Kvrocks(peer) => Ok(vec![peer.pid()]),
        }
    }

    /// Waits for background work to finish: store writes in Pontoon, or a rewrite of the
    /// append-only file in Redis or Valkey.
    pub(crate) async fn wait_settled(&mut self) -> anyhow::Result<()> {
        match self {
            Server::Pontoon(pontoon) => pontoon.wait_settled().await,
            Server::Nodes(nodes) => wait_settled(async || nodes.backlog_bytes().await).await,
            Server::Peer(peer) => peer.wait_settled().await,
            Server::Kvrocks(peer) => peer.wait_settled().await,
        }
    }
}

struct Run {
    rate: f64,
    p50_us: f64,
    p99_us: f64,
    /// The server's CPU time for each reply.
    cpu_us: f64,
}

/// The results of running one load on both servers: one row of the report.
pub(crate) struct Row {
    pub load: String,
    /// The median results of this Pontoon binary (first) and of the other server (second).
    medians: [Run; 2],
    /// This binary's throughput divided by the other server's.
    pub ratio: Spread,
    pub p50_ratio: Spread,
}

impl Row {
    pub(crate) fn json(&self) -> Value {
        let [ours, other] = self.medians.each_ref().map(|run| {
            json!({
                "rate": run.rate.round(),
                "p50_us": run.p50_us,
                "p99_us": run.p99_us,
                "cpu_us": run.cpu_us,
            })
        });
        json!({
            "load": self.load,
            "pontoon": ours,
            "other": other,
            "ratio": self.ratio.json(),
            "p50_ratio": self.p50_ratio.json(),
        })
    }
}

/// Returns the indexes of the two servers in the order in which they run. The order alternates from
/// one pair of runs to the next.
pub(crate) fn order(pair: u32) -> [usize; 2] {
    if pair.is_multiple_of(2) {
        [0, 1]
    } else {
        [1, 0]
    }
}

/// Runs the load `pairs` times on each server, and compares the first server with the second.
pub(crate) async fn measure(
    load: String,
    servers: &mut [Server<'_>; 2],
    shape: Shape,
    pairs: u32,
) -> anyhow::Result<Row> {
    measure_beside(load, servers, (shape, None), pairs).await
}

/// Like [`measure`], with a second, unmeasured load on the first server during its runs.
pub(crate) async fn measure_beside(
    load: String,
    servers: &mut [Server<'_>; 2],
    (shape, beside): (Shape, Option<Shape>),
    pairs: u32,
) -> anyhow::Result<Row> {
    let mut runs = [Vec::new(), Vec::new()];
    for pair in 0..pairs {
        progress!("{load}: pair {} of {pairs}", pair + 1);
        for side in order(pair) {
            for server in servers.iter_mut() {
                server.wait_settled().await?;
            }

            let start = |shape| Load::start(servers[0].target()?, shape, rand::random());
            let other = beside.filter(|_| side == 0).map(start).transpose()?;
            runs[side].push(run(&servers[side], shape, pair.into()).await?);
            if let Some(other) = other {
                other.wait().await?;
            }
        }
    }

    summarize(load, runs)
}

/// Runs each load `pairs` times on one server, and compares the first load with the second.
pub(crate) async fn compare_loads(
    name: String,
    server: &mut Server<'_>,
    shapes: [Shape; 2],
    pairs: u32,
) -> anyhow::Result<Row> {
    let mut runs = [Vec::new(), Vec::new()];
    for pair in 0..pairs {
        progress!("{name}: pair {} of {pairs}", pair + 1);
        // A repeated seed would write values that the keys already have.
        let seed = rand::random();
        for side in order(pair) {
            server.wait_settled().await?;
            runs[side].push(run(server, shapes[side], seed).await?);
        }
    }

    summarize(name, runs)
}

fn summarize(load: String, runs: [Vec<Run>; 2]) -> anyhow::Result<Row> {
    let ratio_of = |figure: fn(&Run) -> f64| {
        let [ours, others] = runs.each_ref().map(|runs| runs.iter().map(figure));
        Spread::of_ratios(ours.zip(others)).context("a run received no replies")
    };
    let ratio = ratio_of(|run| run.rate)?;
    let p50_ratio = ratio_of(|run| run.p50_us)?;

    let medians = runs.map(|runs| {
        let median =
            |of: fn(&Run) -> f64| Spread::of(runs.iter().map(of)).map_or(0.0, |s| s.median);
        Run {
            rate: median(|run| run.rate),
            p50_us: median(|run| run.p50_us),
            p99_us: median(|run| run.p99_us),
            cpu_us: median(|run| run.cpu_us),
        }
    });
    Ok(Row {
        load,
        medians,
        ratio,
        p50_ratio,
    })
}

async fn run(server: &Server<'_>, shape: Shape, seed: u64) -> anyhow::Result<Run> {
    let pids = server.pids()?;
    let mut load = Load::start(server.target()?, shape, seed)?;
    let warm = load.wait_started().await? + shape.warm_up;
    tokio::time::sleep_until(warm.into()).await;

    let cpu_before = cpu_seconds(&pids);
    let measured = load.wait().await?;
    Ok(Run {
        rate: measured.rate(),
        p50_us: measured.percentile(50.0),
        p99_us: measured.percentile(99.0),
        cpu_us: (cpu_seconds(&pids) - cpu_before) * 1e6 / measured.replies.max(1) as f64,
    })
}

/// Formats the rows as a table that shows each of this binary's results beside the other server's.
/// `other` is the heading of the other server's columns.
pub(crate) fn table(rows: &[Row], other: &str) -> String {
    let header = [
        "", "rate/s", other, "ratio", "p50 ms", other, "p99 ms", other, "CPU us", other,
    ];
    let mut cells = vec![header.map(String::from).to_vec()];
    for row in rows {
        let mut line = vec![row.load.clone()];
        line.extend(row.medians.iter().map(|run| rate(run.rate)));
        line.push(row.ratio.text());
        line.extend(row.medians.iter().map(|run| ms(run.p50_us)));
        line.extend(row.medians.iter().map(|run| ms(run.p99_us)));
        line.extend(row.medians.iter().map(|run| format!("{:.1}", run.cpu_us)));
        cells.push(line);
    }
    pontoon_term::table(&cells)
}
