//! Compares Pontoon's throughput with that of Redis and Valkey. Each workload runs several times on
//! every server, and the order of the servers is reversed each time.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::ValueEnum;
use serde_json::{Value, json};

use pontoon_common::limits::{STORE_WINDOW_BYTES, STORE_WINDOW_FACTOR_MAX};
use pontoon_control::plan::Plan;
use pontoon_term::table;
use pontoon_term::{ExitStatus, print};

use super::client::{CIPHER, Target};
use super::cluster::{self, Pontoon};
use super::goal::Goal;
use super::load::{Load, Shape};
use super::redis::{self, Redis};
use super::stats::{Spread, ms, rate, rounded};
use super::syncs::SyncCounter;
use super::workdir::{IoArgs, Scratch};
use super::workload::Workload;
use super::{fill, noop_server, process};

/// The rate that the load generator must reach, as a multiple of the fastest server's rate.
const HEADROOM: f64 = 1.3;
/// The maximum size of the values in one pipeline, in bytes.
const BATCH_LEN_MAX: u64 = 16 * 1024 * 1024;

/// The options of the throughput comparison.
#[derive(Debug, clap::Args)]
pub(crate) struct CompareArgs {
    /// Pontoon's plan, which sets the number of nodes
    #[arg(long, value_enum, default_value = "hobbyist")]
    plan: Plan,
    #[command(flatten)]
    pontoon: cluster::ClusterArgs,
    /// Workloads to run
    #[arg(long, value_enum, value_delimiter = ',', default_values = ["set", "get"])]
    mix: Vec<Workload>,
    /// Pipeline depths: requests that a connection sends before it waits for replies
    #[arg(long, value_name = "N", value_delimiter = ',', default_values = ["1", "16"], value_parser = clap::value_parser!(u64).range(1..=1024))]
    pipeline: Vec<u64>,
    /// Number of connections
    #[arg(long, value_name = "N", default_value_t = 50, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    connections: u32,
    #[command(flatten)]
    data: fill::DataArgs,
    /// Measured time of each run, in seconds
    #[arg(long, value_name = "S", default_value_t = 60, value_parser = clap::value_parser!(u64).range(1..=3600))]
    duration: u64,
    /// Warm-up time before each run, in seconds
    #[arg(long, value_name = "S", default_value_t = 20, value_parser = clap::value_parser!(u64).range(0..=600))]
    warm_up: u64,
    /// Pairs of runs for each workload and pipeline depth
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=101))]
    pairs: u32,
    /// Redis setup to compare with
    #[arg(long, value_enum, default_value = "redis")]
    peer: Peer,
    /// Pontoon addresses to measure
    #[arg(long, value_enum, value_delimiter = ',', default_values = ["leader", "gateway"])]
    via: Vec<Via>,
    #[command(flatten)]
    io: IoArgs,
    /// Path of the redis-server binary
    #[arg(long, value_name = "PATH", default_value = redis::PROGRAM)]
    redis_server: PathBuf,
    /// Path of a valkey-server binary, to compare with both peers and with the better one
    #[arg(long, value_name = "PATH")]
    valkey_server: Option<PathBuf>,
}

/// The Redis setup to compare with.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Peer {
    /// One redis-server that syncs before it replies
    Redis,
    /// The same, with two asynchronous replicas
    RedisReplicas,
}

/// The address through which Pontoon is reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Via {
    /// The primary's own address
    Leader,
    /// The service endpoint
    Gateway,
}

/// The server that a run measures.
#[derive(Clone, Copy)]
enum Side {
    /// Redis or Valkey, given as an index into `Sides::peers`.
    Peer(usize),
    Pontoon(Via),
}

const PEER_NAMES: [&str; 2] = ["redis", "valkey"];

/// The results of one run. Latencies are in microseconds.
struct Run {
    rate: f64,
    p50: f64,
    p99: f64,
    p999: f64,
    kernel_syncs: Result<u64, String>,
    /// Number of log syncs during the run by Pontoon's own count: at the primary, and at all nodes.
    log_syncs: Option<(u64, u64)>,
    /// Number of bytes that Pontoon had not yet written to its store, at the start and at the end
    /// of the run.
    backlog: Option<(u64, u64)>,
    cpu_us: f64,
    generator_cpu: f64,
    replies: u64,
}

/// The servers under comparison and their work directory.
struct Sides {
    pontoon: Pontoon,
    peers: Vec<Redis>,
    scratch: Scratch,
}

/// Fails if the values of the deepest pipeline add up to more than `BATCH_LEN_MAX` bytes.
pub(crate) fn check_batch_len(pipelines: &[u64], value_size: u32) -> anyhow::Result<()> {
    let widest = pipelines.iter().max().copied().unwrap_or(1) * u64::from(value_size);
    ensure!(
        widest <= BATCH_LEN_MAX,
        "--pipeline times --value-size is {widest} bytes, but the limit is {BATCH_LEN_MAX}"
    );
    Ok(())
}

/// Runs the benchmark.
pub(crate) async fn run(args: &CompareArgs) -> anyhow::Result<ExitStatus> {
    check_batch_len(&args.pipeline, args.data.value_size)?;
    let scratch = args.io.scratch()?;

    let programs: Vec<_> = [&args.redis_server]
        .into_iter()
        .chain(&args.valkey_server)
        .collect();
    let runs = args.mix.len() * args.pipeline.len() * (programs.len() + args.via.len());
    let seconds = runs as u64 * u64::from(args.pairs) * (args.duration + args.warm_up);
    progress!(
        "this takes about {} min, plus the time to load the keys",
        seconds.div_ceil(60)
    );

    let mut peers = Vec::new();
    let mut versions = Vec::new();
    for (program, name) in programs.into_iter().zip(PEER_NAMES) {
        let mut peer = Redis::start(program, &scratch.create_dir(name)?, None).await?;
        if args.peer == Peer::RedisReplicas {
            peer.add_replicas(program).await?;
        }
        fill::fill(peer.target(), name, args.data).await?;
        versions.push(peer.version().await?);
        peers.push(peer);
    }

    let pontoon = Pontoon::start(&scratch.path.join("pontoon"), args.plan, &args.pontoon).await?;
    let mut sides = Sides {
        pontoon,
        peers,
        scratch,
    };
    let size = args.data.value_size as usize;
    let leader = sides.pontoon.leader()?.1;
    fill::fill(&leader, "pontoon", args.data).await?;

    let version = &versions[0];
    let valkey_version = versions.get(1);
    let valkey = valkey_version.map_or(String::new(), |v| format!(" and valkey-server {v}"));

    let mut text = Vec::new();
    let mut rows = Vec::new();
    let mut is_valid = true;
    for mix in &args.mix {
        for pipeline in &args.pipeline {
            let shape = Shape {
                mix: *mix,
                connections: args.connections as usize,
                pipeline: *pipeline,
                value_size: size,
                keys: args.data.keys,
                warm_up: Duration::from_secs(args.warm_up),
                duration: Duration::from_secs(args.duration),
                rate: None,
            };
            let (lines, doc, row_is_valid) = measure_row(args, &mut sides, shape).await?;
            text.push(lines);
            rows.push(doc);
            is_valid &= row_is_valid;
        }
    }

    print(
        args.io.output,
        || {
            format!(
                "Pontoon {} against redis-server {version}{valkey} ({}), {CIPHER}, {} connections, values of {} bytes, {} keys\n\n{}",
                args.plan.name(),
                peer_text(args.peer),
                args.connections,
                args.data.value_size,
                args.data.keys,
                text.join("\n\n"),
            )
        },
        || {
            json!({
                "plan": args.plan.name(), "unrestricted": args.pontoon.unrestricted,
                "redis_version": version, "valkey_version": valkey_version,
                "peer": peer_text(args.peer), "cipher": CIPHER,
                "connections": args.connections, "value_size": args.data.value_size, "keys": args.data.keys,
                "duration_s": args.duration, "warm_up_s": args.warm_up, "rows": rows, "sound": is_valid,
            })
        },
    );
    Ok(if is_valid {
        ExitStatus::Yes
    } else {
        ExitStatus::No
    })
}

fn peer_text(peer: Peer) -> &'static str {
    match peer {
        Peer::Redis => "appendfsync always, save \"\"",
        Peer::RedisReplicas => {
            "appendfsync always, save \"\", two asynchronous replicas that keep no log"
        }
    }
}

/// Returns the target for Pontoon's throughput, as a ratio to the faster of Redis and Valkey.
/// Returns `None` if this setup and load have no target.
fn goal(args: &CompareArgs, shape: Shape) -> Option<Goal> {
    let ratio = match (args.plan, args.peer, shape.mix, shape.pipeline) {
        (Plan::Hobbyist, Peer::Redis, Workload::Set, 1) if shape.connections == 1 => 0.95,
        (Plan::Hobbyist, Peer::Redis, Workload::Set, 1) => 1.1,
        (Plan::Hobbyist, Peer::Redis, Workload::Get, 1) => 1.0,
        (Plan::Hobbyist, Peer::Redis, Workload::Set, 16) => 1.4,
        (Plan::Hobbyist, Peer::Redis, Workload::Get, 16) => 1.5,
        (Plan::Premium, Peer::RedisReplicas, Workload::Set, 1) => 1.0,
        (Plan::Premium, Peer::RedisReplicas, Workload::Set, 16) => 1.05,
        _ => return None,
    };
    Some(Goal::AtLeast(ratio))
}

/// Measures one workload on every server. Returns the report as text and as JSON, and whether the
/// result is valid: the load generator was fast enough, and Pontoon's store kept up.
async fn measure_row(
    args: &CompareArgs,
    sides: &mut Sides,
    shape: Shape,
) -> anyhow::Result<(String, Value, bool)> {
    let title = format!("{} pipeline {}", shape.mix.name(), shape.pipeline);
    let mut series: Vec<(Side, Vec<Run>)> = vec![(Side::Peer(0), Vec::new())];
    series.extend(args.via.iter().map(|v| (Side::Pontoon(*v), Vec::new())));
    series.extend((1..sides.peers.len()).map(|peer| (Side::Peer(peer), Vec::new())));

    // Measure the load generator's maximum rate again before each pair of runs, because the
    // machine's speed drifts.
    let mut limits = Vec::new();
    for pair in 0..args.pairs {
        let limit = noop_server::generator_limit(shape).await?.rate();
        progress!(
            "{title}: the load generator reaches {}/s against a no-op server",
            rate(limit)
        );
        limits.push(limit);

        let mut order: Vec<usize> = (0..series.len()).collect();
        if pair % 2 == 1 {
            order.reverse();
        }
        for index in order {
            let (side, runs) = &mut series[index];
            let run = measure(sides, *side, shape, u64::from(pair) + 1)
                .await
                .with_context(|| format!("{title}, {}", side_name(*side)))?;
            progress!(
                "{title}: pair {} of {}: {} {}/s, p99 {} ms",
                pair + 1,
                args.pairs,
                side_name(*side),
                rate(run.rate),
                ms(run.p99)
            );
            runs.push(run);
        }
    }

    let fastest = (0..limits.len()).map(|pair| {
        let rates = series.iter().map(|(_, runs)| runs[pair].rate);
        rates.fold(1.0, f64::max)
    });
    let headroom = Spread::of_ratios(limits.iter().copied().zip(fastest));
    let headroom = headroom.map_or(0.0, |s| s.median);
    let limit = Spread::of(limits).map_or(0.0, |s| s.median);

    let mut problems = Vec::new();
    if headroom < HEADROOM {
        problems.push(format!(
            "the load generator's headroom is {headroom:.2}, below {HEADROOM}"
        ));
    }
    let backlogs = series
        .iter()
        .flat_map(|(_, runs)| runs)
        .filter_map(|r| r.backlog);
    if backlogs
        .clone()
        .any(|(a, b)| b > a + (STORE_WINDOW_FACTOR_MAX * STORE_WINDOW_BYTES) as u64)
    {
        problems.push("the store's backlog grew by more than one write buffer".to_string());
    }

    let mut cells = vec![
        [
            "",
            "rate/s",
            "ratio",
            "p50 ms",
            "p99 ms",
            "p99 ratio",
            "syncs/1000",
            "CPU us",
        ]
        .map(String::from)
        .to_vec(),
    ];
    let mut docs = Vec::new();
    let redis = &series[0].1;
    let (better_name, better) = better_peer(&series);
    let mut verdicts = String::new();

    for (side, runs) in &series {
        let is_compared = !matches!(side, Side::Peer(0));
        let ratio =
            |of: fn(&Run) -> f64| Spread::of_ratios(runs.iter().map(of).zip(redis.iter().map(of)));
        let median =
            |of: fn(&Run) -> f64| Spread::of(runs.iter().map(of)).map_or(0.0, |s| s.median);
        let ratios = ratio(|r| r.rate);
        let p99_ratios = ratio(|r| r.p99);
        let syncs = Spread::of(
            runs.iter()
                .filter_map(|r| Some(per_thousand(*r.kernel_syncs.as_ref().ok()?, r.replies))),
        );

        let shown = |s: Option<Spread>| s.map_or("-".to_string(), |s| s.text());
        cells.push(vec![
            side_name(*side).to_string(),
            rate(median(|r| r.rate)),
            shown(ratios.filter(|_| is_compared)),
            ms(median(|r| r.p50)),
            ms(median(|r| r.p99)),
            shown(p99_ratios.filter(|_| is_compared)),
            syncs.map_or("-".to_string(), |s| format!("{:.1}", s.median)),
            format!("{:.1}", median(|r| r.cpu_us)),
        ]);

        let figures: [fn(&Run) -> f64; 3] = [|r| r.rate, |r| r.p99, |r| r.p999];
        let to_better =
            figures.map(|of| Spread::of_ratios(runs.iter().map(of).zip(better.iter().map(of))));
        let mut target = Value::Null;
        if matches!(side, Side::Pontoon(_)) {
            let name = side_name(*side);
            let [rate, p99, p999] = to_better.map(shown);
            verdicts +=
                &format!("\n  {name} / {better_name}: rate {rate}, p99 {p99}, p99.9 {p999}");
            if let Some((goal, ratio)) = goal(args, shape).zip(to_better[0]) {
                verdicts += &format!("\n    target for the rate, {}", goal.text(ratio.median));
                target = goal.json(ratio.median);
            }
        }

        let [to_rate, to_p99, to_p999] = to_better.map(|s| s.map(|s| s.json()));
        docs.push(json!({
            "to_better_peer": { "peer": better_name, "rate": to_rate, "p99": to_p99, "p999": to_p999 },
            "side": side_name(*side), "rate": rounded(median(|r| r.rate)), "ratio": ratios.map(|s| s.json()),
            "p50_us": median(|r| r.p50), "p99_us": median(|r| r.p99), "p99_ratio": p99_ratios.map(|s| s.json()),
            "target": target,
            "runs": runs.iter().map(run_json).collect::<Vec<_>>(),
        }));
    }

    let sync_count_error = series
        .iter()
        .flat_map(|(_, runs)| runs)
        .find_map(|r| r.kernel_syncs.as_ref().err());
    let mut lines = format!(
        "{title}\n{}{verdicts}\n  load generator: {}/s against a no-op server, headroom {headroom:.2}",
        table(&cells),
        rate(limit)
    );
    if let Some(why) = sync_count_error {
        lines.push_str(&format!("\n  syncs were not counted: {why}"));
    }
    for why in &problems {
        lines.push_str(&format!("\n  INVALID: {why}"));
    }

    let doc = json!({
        "mix": shape.mix.name(), "pipeline": shape.pipeline, "sides": docs, "generator_rate": rounded(limit),
        "headroom": rounded(headroom), "wrong": problems,
    });
    Ok((lines, doc, problems.is_empty()))
}

/// Returns the name and the runs of the peer (Redis or Valkey) with the highest median rate.
fn better_peer(series: &[(Side, Vec<Run>)]) -> (&'static str, &[Run]) {
    let median = |runs: &[Run]| Spread::of(runs.iter().map(|r| r.rate)).map_or(0.0, |s| s.median);
    let peers = series
        .iter()
        .filter(|(side, _)| matches!(side, Side::Peer(_)));
    let better = peers.max_by(|a, b| median(&a.1).total_cmp(&median(&b.1)));
    let (side, runs) = better.unwrap_or(&series[0]);
    (side_name(*side), runs)
}

fn side_name(side: Side) -> &'static str {
    match side {
        Side::Peer(peer) => PEER_NAMES[peer],
        Side::Pontoon(Via::Leader) => "pontoon, leader",
        Side::Pontoon(Via::Gateway) => "pontoon, gateway",
    }
}

fn per_thousand(count: u64, replies: u64) -> f64 {
    count as f64 * 1000.0 / replies.max(1) as f64
}

fn run_json(r: &Run) -> Value {
    json!({
        "rate": rounded(r.rate), "p50_us": r.p50, "p99_us": r.p99, "p999_us": r.p999, "replies": r.replies,
        "syncs": r.kernel_syncs.as_ref().ok(), "log_syncs_leader": r.log_syncs.map(|s| s.0),
        "log_syncs_all": r.log_syncs.map(|s| s.1), "backlog_start": r.backlog.map(|b| b.0),
        "backlog_end": r.backlog.map(|b| b.1), "server_cpu_us_per_reply": rounded(r.cpu_us),
        "generator_cpu": rounded(r.generator_cpu),
    })
}

/// Waits until no server has background work, and then measures one run against `side`.
async fn measure(sides: &mut Sides, side: Side, shape: Shape, seed: u64) -> anyhow::Result<Run> {
    for peer in &mut sides.peers {
        peer.wait_settled().await?;
    }
    sides.pontoon.wait_settled().await?;

    let (target, pids): (Target, Vec<u32>) = match side {
        Side::Peer(peer) => (sides.peers[peer].target().clone(), sides.peers[peer].pids()),
        Side::Pontoon(Via::Leader) => (sides.pontoon.leader()?.1, sides.pontoon.pids(false)?),
        Side::Pontoon(Via::Gateway) => (sides.pontoon.gateway()?, sides.pontoon.pids(true)?),
    };
    let is_pontoon = matches!(side, Side::Pontoon(_));

    let mut load = Load::start(target, shape, seed)?;
    let from = load.wait_started().await? + shape.warm_up;
    tokio::time::sleep_until(from.into()).await;

    let sync_counter = SyncCounter::start(&pids, &sides.scratch.path);
    let cpu = process::cpu_seconds(&pids);
    let before = if is_pontoon {
        Some(sides.pontoon.log_stats().await?)
    } else {
        None
    };

    tokio::time::sleep_until((from + shape.duration).into()).await;
    let cpu = process::cpu_seconds(&pids) - cpu;
    let after = if is_pontoon {
        Some(sides.pontoon.log_stats().await?)
    } else {
        None
    };
    let kernel_syncs = sync_counter
        .and_then(SyncCounter::stop)
        .map_err(|e| format!("{e:#}"));

    let measured = load.wait().await?;
    let both = before.zip(after);
    Ok(Run {
        rate: measured.rate(),
        p50: measured.percentile(50.0),
        p99: measured.percentile(99.0),
        p999: measured.percentile(99.9),
        kernel_syncs,
        log_syncs: both.map(|(a, b)| {
            (
                b.leader_syncs.saturating_sub(a.leader_syncs),
                b.all_syncs.saturating_sub(a.all_syncs),
            )
        }),
        backlog: both.map(|(a, b)| (a.backlog_bytes, b.backlog_bytes)),
        cpu_us: cpu * 1e6 / measured.replies.max(1) as f64,
        generator_cpu: measured.generator_cpu,
        replies: measured.replies,
    })
}
