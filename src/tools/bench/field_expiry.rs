//! Measures expiring hash fields on Pontoon and on Valkey or Redis: their resident memory, and the
//! longest wait of other clients while they expire.
//!
//! Each run starts both servers empty, and only one server expires fields at a time. If all fields
//! are in one hash, that hash gets an extra field without expiry, so that a server cannot save work
//! by deleting the whole hash.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use serde_json::json;

use pontoon_common::clock::Clock;
use pontoon_control::plan::Plan;
use pontoon_term::{ExitStatus, print, table};

use super::client::{Client, Target, request};
use super::cluster::{self, Pontoon};
use super::probe::{self, Waits};
use super::process::resident;
use super::redis::Redis;
use super::stats::rounded;
use super::workdir::IoArgs;
use super::workload::{key, value_of};

/// Number of requests per pipeline when creating the fields or setting their expiry times.
const BATCH: u64 = 1000;
/// The expiry time of the fields while memory is measured, in the year 2100.
const DISTANT_MS: u64 = 4_102_444_800_000;
/// Duration of the baseline latency measurement, which runs before the first field expires.
const BASELINE: Duration = Duration::from_secs(5);
/// The pause between two requests of a client that measures latency.
const PROBE_INTERVAL: Duration = Duration::from_millis(1);
/// How often a server is asked how many fields have expired.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);
const EXPIRY_TIMEOUT: Duration = Duration::from_secs(600);

/// Compare memory and latency of expiring hash fields with Valkey
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pontoon bench field-expiry
  pontoon bench field-expiry --hash-size 10 --spread 10
  pontoon bench field-expiry --redis-server redis-server --output json")]
pub(crate) struct Args {
    /// Pontoon's plan; the primary is measured
    #[arg(long, value_enum, default_value = "hobbyist")]
    plan: Plan,
    #[command(flatten)]
    pontoon: cluster::ClusterArgs,
    /// Number of expiring 16-byte fields
    #[arg(long, value_name = "N", default_value_t = 1_000_000, value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    fields: u64,
    /// Fields per hash; 0 puts all in one hash
    #[arg(long, value_name = "N", default_value_t = 0)]
    hash_size: u64,
    /// Size of each random value, in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 100, value_parser = clap::value_parser!(u32).range(1..=4096))]
    value_size: u32,
    /// Seconds over which the fields expire; 0 = all at once
    #[arg(long, value_name = "S", default_value_t = 0, value_parser = clap::value_parser!(u64).range(0..=300))]
    spread: u64,
    /// Idle time before memory is measured, in seconds
    #[arg(long, value_name = "S", default_value_t = 20, value_parser = clap::value_parser!(u64).range(0..=600))]
    settle: u64,
    #[command(flatten)]
    io: IoArgs,
    /// Path of the server to compare with: Valkey 9, Redis 8 or later
    #[arg(
        long,
        alias = "valkey-server",
        value_name = "PATH",
        default_value = "valkey-server"
    )]
    redis_server: PathBuf,
}

/// The results of one server.
struct Side {
    side: &'static str,
    resident_bytes: u64,
    before: Waits,
    during: Waits,
    /// The time from the first expiry until the last field was deleted.
    expiry_s: f64,
}

/// Runs the benchmark.
pub(crate) async fn run(args: &Args) -> anyhow::Result<ExitStatus> {
    let scratch = args.io.scratch()?;
    let mut peer = Redis::start(&args.redis_server, &scratch.create_dir("peer")?, None).await?;
    let pontoon = Pontoon::start(&scratch.path.join("pontoon"), args.plan, &args.pontoon).await?;
    let (leader, primary) = pontoon.leader()?;
    let nodes = pontoon.status()?.nodes;
    let pid = nodes.iter().find(|n| n.id == leader).and_then(|n| n.pid);
    let servers = [
        ("peer", peer.target().clone(), peer.pid()),
        ("pontoon", primary, pid.context("the primary has stopped")?),
    ];

    let mut load_times = Vec::new();
    for (name, target, _) in &servers {
        progress!("{name}: loading {} fields", args.fields);
        let started = Instant::now();
        load(args, target).await?;
        load_times.push(started.elapsed());
    }

    peer.wait_settled().await?;
    pontoon.wait_settled().await?;
    progress!("idling for {} s", args.settle);
    tokio::time::sleep(Duration::from_secs(args.settle)).await;
    let memory = [resident(servers[0].2)?.0, resident(servers[1].2)?.0];

    let mut sides = Vec::new();
    for (n, (side, target, _)) in servers.iter().enumerate() {
        progress!("{side}: expiring the fields");
        // Schedule the first expiry far enough ahead to leave time for setting every field's expiry
        // and then measuring the baseline latency.
        let lead = 2 * (load_times[n] + BASELINE);
        let start = Instant::now() + lead;
        let start_ms = Clock::system().wall_ms();
        schedule_expiry(args, target, start_ms + lead.as_millis() as u64).await?;
        ensure!(
            Instant::now() + BASELINE < start,
            "setting the expiry times took too long; run again on an idle machine"
        );

        tokio::time::sleep_until((start - BASELINE).into()).await;
        // Stop the baseline measurement shortly before the first expiry, because the server's clock
        // (cluster time) can be slightly ahead of the local clock.
        let before = probe::during(target, PROBE_INTERVAL, async {
            tokio::time::sleep(BASELINE - PROGRESS_INTERVAL).await;
            Ok(())
        });
        let before = before.await?;
        let expiry = wait_all_expired(target, args.fields);
        let during = probe::during(target, PROBE_INTERVAL, expiry).await?;
        sides.push(Side {
            side,
            resident_bytes: memory[n],
            before,
            during,
            expiry_s: rounded(start.elapsed().as_secs_f64()),
        });
    }

    report(args, &sides);
    Ok(ExitStatus::Yes)
}

impl Args {
    /// Returns the key of the hash that holds field number `field`.
    fn hash_of(&self, field: u64) -> Vec<u8> {
        format!("hash:{}", field.checked_div(self.hash_size).unwrap_or(0)).into_bytes()
    }

    /// Sends one request for each field.
    async fn for_each_field(
        &self,
        target: &Target,
        request_for: impl Fn(u64) -> Vec<u8>,
    ) -> anyhow::Result<()> {
        let mut client = Client::connect(target).await?;
        for first in (0..self.fields).step_by(BATCH as usize) {
            let end = (first + BATCH).min(self.fields);
            let requests: Vec<_> = (first..end).map(&request_for).collect();
            client.ask_many(&requests.concat(), end - first).await?;
        }
        Ok(())
    }
}

async fn load(args: &Args, target: &Target) -> anyhow::Result<()> {
    if args.hash_size == 0 {
        let mut client = Client::connect(target).await?;
        client
            .ask(&[b"HSET", &args.hash_of(0), b"kept", b"1"])
            .await?;
    }

    let at = DISTANT_MS.to_string();
    let hsetex = |n| {
        let hash = args.hash_of(n);
        let value = value_of(n, args.value_size as usize);
        request(&[
            b"HSETEX",
            &hash,
            b"PXAT",
            at.as_bytes(),
            b"FIELDS",
            b"1",
            &key(n),
            &value,
        ])
    };
    args.for_each_field(target, hsetex).await
}

/// Sets the fields' expiry times, spread over `--spread` seconds from the Unix time `start_ms`.
async fn schedule_expiry(args: &Args, target: &Target, start_ms: u64) -> anyhow::Result<()> {
    let hpexpireat = |n: u64| {
        // Multiplying by a large prime scatters the expiry times of the fields within one hash.
        let delay_ms = (n * 7919).checked_rem(args.spread * 1000).unwrap_or(0);
        let hash = args.hash_of(n);
        let at = (start_ms + delay_ms).to_string();
        request(&[
            b"HPEXPIREAT",
            &hash,
            at.as_bytes(),
            b"FIELDS",
            b"1",
            &key(n),
        ])
    };
    args.for_each_field(target, hpexpireat).await
}

/// Returns when the server has deleted `fields` expired fields.
async fn wait_all_expired(target: &Target, fields: u64) -> anyhow::Result<()> {
    let mut client = Client::connect(target).await?;
    let started = Instant::now();
    // Valkey and Pontoon call the counter `expired_fields`; Redis calls it `expired_subkeys`.
    let counter = match client.info("expired_fields").await? {
        Some(_) => "expired_fields",
        None => "expired_subkeys",
    };

    loop {
        tokio::time::sleep(PROGRESS_INTERVAL).await;
        let expired = client.info(counter).await?;
        let expired: u64 = expired.context("INFO counts no expired fields")?.parse()?;
        if expired >= fields {
            return Ok(());
        }
        ensure!(
            started.elapsed() < EXPIRY_TIMEOUT,
            "only {expired} of {fields} fields expired within {EXPIRY_TIMEOUT:?}"
        );
    }
}

fn report(args: &Args, sides: &[Side]) {
    let ratio = |side: &Side| side.resident_bytes as f64 / sides[0].resident_bytes as f64;
    let header = [
        "",
        "resident MiB",
        "ratio",
        "GET before",
        "GET during",
        "SET before",
        "SET during",
        "expiry s",
    ];
    let mut cells = vec![header.map(String::from).to_vec()];
    for side in sides {
        cells.push(vec![
            side.side.to_string(),
            format!("{:.1}", side.resident_bytes as f64 / 1_048_576.0),
            format!("{:.2}", ratio(side)),
            format!("{:.1}", side.before.get_ms),
            format!("{:.1}", side.during.get_ms),
            format!("{:.1}", side.before.set_ms),
            format!("{:.1}", side.during.set_ms),
            format!("{:.1}", side.expiry_s),
        ]);
    }

    let hashes = match args.hash_size {
        0 => 1,
        size => args.fields.div_ceil(size),
    };
    let text = || {
        format!(
            "Pontoon {} and {}: {} fields with values of {} bytes, hashes: {hashes}\n\
             Longest waits in ms, before and during expiry over {} s\n\n{}",
            args.plan.name(),
            args.redis_server.display(),
            args.fields,
            args.value_size,
            args.spread,
            table(&cells)
        )
    };

    let document = || {
        let waits = |w: &Waits| json!({ "get_ms": w.get_ms, "set_ms": w.set_ms });
        let side = |s: &Side| {
            json!({
                "side": s.side, "resident_bytes": s.resident_bytes, "expiry_s": s.expiry_s,
                "longest_before": waits(&s.before), "longest_during": waits(&s.during),
            })
        };
        json!({
            "plan": args.plan.name(), "fields": args.fields, "hashes": hashes,
            "value_size": args.value_size, "spread_s": args.spread,
            "memory_ratio": rounded(ratio(&sides[1])),
            "sides": sides.iter().map(side).collect::<Vec<_>>(),
        })
    };
    print(args.io.output, text, document);
}
