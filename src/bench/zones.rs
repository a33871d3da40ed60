//! Measures write latency on three nodes whose links are delayed, as between availability zones.
//!
//! Each load is compared with a lone client just before it, whose writes take one round trip.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::json;

use pontoon_supervisor::{self as supervisor, certs};
use pontoon_term::{ExitStatus, Output, print, table};

use super::client::{Client, Target, tls_config};
use super::delay_proxy::DelayProxy;
use super::load::{Load, Shape};
use super::process::Process;
use super::stats::{Spread, ms, rate};
use super::workdir::WorkDir;
use super::workload::Workload;
use super::{fill, until};

/// Measure write latency on three nodes with delayed links between them
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pontoon bench zones
  pontoon bench zones --round-trip 10 --rate 5000 --output json")]
pub struct Args {
    /// Round-trip time added between the nodes, in milliseconds
    #[arg(long, value_name = "MS", default_value_t = 2, value_parser = clap::value_parser!(u64).range(0..=50))]
    round_trip: u64,
    /// Writes per second of the open-loop load
    #[arg(long, value_name = "N", default_value_t = 2000, value_parser = clap::value_parser!(u32).range(50..=1_000_000))]
    rate: u32,
    #[command(flatten)]
    data: fill::Wanted,
    /// Measured time of each run, in seconds
    #[arg(long, value_name = "S", default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=3600))]
    duration: u64,
    /// Number of runs of each load
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=101))]
    pairs: u64,
    #[command(flatten)]
    place: WorkDir,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

const NODES: [u64; 3] = [1, 2, 3];
const CONNECTIONS: usize = 50;
const START_TIMEOUT: Duration = Duration::from_secs(60);

pub async fn run(args: &Args) -> anyhow::Result<ExitStatus> {
    let scratch = args.place.scratch()?;
    let (primary, _nodes) = start(&scratch.path, Duration::from_millis(args.round_trip)).await?;
    fill::fill(&primary, "pontoon", args.data).await?;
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
            let run = Load::begin(primary.clone(), *shape, seed)?.done().await?;
            let p50 = run.from_send.value_at_quantile(0.5) as f64;
            progress!("{name}: {}/s, p50 {} ms", rate(run.rate()), ms(p50));
            runs.push((run.rate(), p50));
        }
    }
    ensure!(
        is_primary(&primary).await?,
        "the primary changed during the runs; run again on an idle machine"
    );
    let header = ["", "writes/s", "p50 ms", "ratio"];
    let (mut cells, mut rows) = (vec![header.map(String::from).to_vec()], Vec::new());
    for (name, _, runs) in &loads {
        let median =
            |of: fn(&(f64, f64)) -> f64| Spread::of(runs.iter().map(of)).map_or(0.0, |s| s.median);
        let pairs = runs
            .iter()
            .zip(&loads[0].2)
            .map(|(run, lone)| (run.1, lone.1));
        let ratio = Spread::of_ratios(pairs).context("no write was acknowledged")?;
        let (writes, p50) = (median(|run| run.0), median(|run| run.1));
        cells.push(vec![name.to_string(), rate(writes), ms(p50), ratio.text()]);
        rows.push(json!({ "load": name, "rate": writes, "p50_us": p50, "ratio": ratio.json() }));
    }
    print(
        args.output,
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

/// Starts nodes that reach each other through proxies, and returns the primary.
async fn start(
    dir: &Path,
    round_trip: Duration,
) -> anyhow::Result<(Target, Vec<(Process, DelayProxy)>)> {
    certs::complete(dir, "bench", &NODES, &[], certs::Renew::Ending)?;
    let (password, tls) = (certs::password(dir)?, tls_config(&dir.join("ca.pem"))?);
    let ports = supervisor::free_ports(2 * NODES.len())?;
    let addr = |at: u64| SocketAddr::from(([127, 0, 0, 1], ports[at as usize]));
    let (client, peer) = (|id| addr(2 * id - 2), |id| addr(2 * id - 1));
    let (mut members, mut proxies, mut nodes) = (Vec::new(), Vec::new(), Vec::new());
    for id in NODES {
        let proxy = DelayProxy::start(peer(id), round_trip).await?;
        let (peer, client) = (proxy.addr, client(id));
        members.push(format!(
            "{{ id = {id}, peer_addr = '{peer}', client_addr = '{client}' }}"
        ));
        proxies.push(proxy);
    }
    let (at, program) = (dir.display(), std::env::current_exe()?);
    for (id, proxy) in NODES.into_iter().zip(proxies) {
        let args = [
            "node".into(),
            "--cluster-id=bench".into(),
            "--memory-mib=2048".into(),
            format!("--node-id={id}"),
            format!("--bootstrap={}", id == NODES[0]),
            format!("--members=[{}]", members.join(", ")),
            format!("--client-addr={}", client(id)),
            format!("--peer-addr={}", peer(id)),
            format!("--data-dir={at}/data-{id}"),
            format!("--tls-cert={at}/server.pem"),
            format!("--tls-key={at}/server.key"),
            format!("--peer-cert={at}/node-{id}.pem"),
            format!("--peer-key={at}/node-{id}.key"),
            format!("--peer-ca={at}/ca.pem"),
            format!("--password-file={at}/{}", certs::PASSWORD),
        ];
        let printed = dir.join(format!("node-{id}.printed"));
        nodes.push((
            Process::begin("pontoon node", &program, &args, &printed)?,
            proxy,
        ));
    }
    let targets = &NODES.map(|id| Target {
        addr: client(id),
        tls: tls.clone(),
        password: password.clone(),
    });
    let primary = until("a primary", START_TIMEOUT, || {
        let all_run = nodes.iter_mut().try_for_each(|(node, _)| node.check());
        async move {
            all_run?;
            for target in targets {
                if is_primary(target).await.unwrap_or(false) {
                    return Ok(Some(target.clone()));
                }
            }
            Ok(None)
        }
    });
    Ok((primary.await?, nodes))
}

async fn is_primary(node: &Target) -> anyhow::Result<bool> {
    let mut client = Client::connect(node).await?;
    // Otherwise a standby would forward INFO to the primary.
    client.ask(&[b"READONLY"]).await?;
    Ok(client.info("role").await?.as_deref() == Some("master"))
}
