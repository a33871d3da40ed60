//! Measures cache miss ratios by replaying recorded key accesses (traces) against Pontoon and
//! Valkey.
//!
//! - Caches are compared with room for the same number of keys, not with the same memory, so that
//!   only their eviction policies differ.
//! - Nothing is timed, so all servers and repetitions of a trace run at once.
//!
//! `file` reads a trace, `replay` sends it, `sizer` finds each `maxmemory`, and `report` compares
//! the results.

mod file;
mod replay;
mod report;
mod sizer;

use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};
use futures_util::future::try_join_all;
use serde_json::json;

use pontoon_common::input::MIB;
use pontoon_term::{ExitStatus, print};

use self::file::{Format, Trace};
use self::replay::{Cache, Replay, Sizes};
use self::report::Report;
use super::client::Client;
use super::eviction::POLICIES;
use super::nodes::{Layout, Nodes};
use super::redis::Redis;
use super::valkey_args::ValkeyArgs;

/// Minimum cache capacity, in keys. A smaller cache cannot be sized accurately.
const CAPACITY_MIN: u64 = 200;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// Configuration overrides for the nodes. Dozens of nodes share one machine, so they get small
/// files and long election timeouts.
const NODE_SETTINGS: [(&str, &str); 4] = [
    ("log_segment_bytes", "4194304"),
    ("disk_ballast_mib", "0"),
    ("election_timeout_min_ms", "1000"),
    ("election_timeout_max_ms", "2000"),
];

/// Compare cache misses with Valkey's LRU and LFU by replaying access traces
///
/// Each request is a GET, followed by a SET if it misses. Further runs measure the error of the
/// estimated hit ratio at half and at twice the memory, and the loss of hit ratio after the primary
/// is killed halfway. A repetition needs six Pontoon nodes and two Valkey servers; all repetitions
/// run at once.
///
/// A result is invalid, and the exit code is 3, if the numbers of keys that the compared caches
/// held differ by more than 2 %.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pontoon bench traces web07.trace.xz orm-busy.trace.xz
  pontoon bench traces keys.txt --requests 100000 --output json
  pontoon bench traces keys.txt.gz --policy allkeys-lfu --capacity 5000")]
pub(crate) struct Args {
    /// Traces, optionally compressed with gzip, or with xz if that program is installed
    #[arg(value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
    /// Format of the traces [default: detected]
    #[arg(long, value_enum, ignore_case = true)]
    format: Option<Format>,
    /// Pontoon's eviction policy
    #[arg(long, default_value = "allkeys-s3fifo", value_parser = POLICIES, ignore_case = true)]
    policy: String,
    /// Number of keys that each cache has room for [default: a fifth of the distinct keys]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(CAPACITY_MIN..))]
    capacity: Option<u64>,
    /// Replay at most this many requests of each trace
    #[arg(long, value_name = "N", default_value_t = 600_000, value_parser = clap::value_parser!(u32).range(1..=100_000_000))]
    requests: u32,
    /// Requests per second to each server; higher rates are unfair to Valkey's LRU, whose clock
    /// counts whole seconds
    #[arg(long, value_name = "N", default_value_t = 1500, value_parser = clap::value_parser!(u32).range(10..=1_000_000))]
    rate: u32,
    /// Number of repetitions, each with new servers and different key names
    #[arg(long, alias = "pairs", value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=11))]
    repetitions: u64,
    #[command(flatten)]
    common: ValkeyArgs,
}

/// The cache configurations against which each repetition replays the trace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Side {
    ValkeyLru,
    ValkeyLfu,
    Pontoon,
    Half,
    Double,
    Failover,
}

impl Side {
    const ALL: [Side; 6] = [
        Side::ValkeyLru,
        Side::ValkeyLfu,
        Side::Pontoon,
        Side::Half,
        Side::Double,
        Side::Failover,
    ];

    fn name(self) -> &'static str {
        match self {
            Side::ValkeyLru => "valkey, LRU",
            Side::ValkeyLfu => "valkey, LFU",
            Side::Pontoon => "pontoon",
            Side::Half => "pontoon, half the memory",
            Side::Double => "pontoon, twice the memory",
            Side::Failover => "pontoon, failover",
        }
    }
}

/// Runs the benchmark.
pub(crate) async fn run(args: &Args) -> anyhow::Result<ExitStatus> {
    // Read all files first, so that a bad file is reported now and not after minutes of replaying.
    let mut traces = Vec::new();
    for path in &args.files {
        let context = || format!("cannot replay {}", path.display());
        let trace = Trace::read(path, args.format, args.requests as usize).with_context(context)?;
        let capacity = capacity(args.capacity, trace.distinct).with_context(context)?;
        traces.push((trace, Sizes::for_capacity(capacity)));
    }

    let version = {
        let scratch = args.common.io.scratch()?;
        let valkey = Redis::start_without_log(&args.common.valkey_server, &scratch.path).await?;
        valkey.version().await?
    };
    let mut reports = Vec::new();
    for (trace, sizes) in &traces {
        reports.push(measure(args, trace, *sizes).await?);
    }

    let text = || {
        let sections: Vec<String> = reports.iter().map(Report::text).collect();
        format!(
            "Pontoon with {} beside Valkey {version}\n\n{}",
            args.policy,
            sections.join("\n\n")
        )
    };
    print(args.common.io.output, text, || {
        json!({
            "valkey_version": version,
            "policy": args.policy,
            "rate": args.rate,
            "repetitions": args.repetitions,
            "traces": reports.iter().map(Report::json).collect::<Vec<_>>(),
        })
    });
    Ok(if reports.iter().all(Report::is_valid) {
        ExitStatus::Yes
    } else {
        ExitStatus::No
    })
}

fn capacity(chosen: Option<u64>, distinct: u64) -> anyhow::Result<u64> {
    let capacity = chosen.unwrap_or(distinct / 5);
    ensure!(
        capacity >= CAPACITY_MIN,
        "the number of distinct keys is {distinct}, but at least {} are needed; use a longer trace \
         or raise --requests",
        5 * CAPACITY_MIN
    );
    ensure!(
        capacity < distinct,
        "all {distinct} distinct keys fit in a cache of {capacity}; lower --capacity"
    );
    Ok(capacity)
}

async fn measure<'a>(args: &Args, trace: &'a Trace, sizes: Sizes) -> anyhow::Result<Report<'a>> {
    let name = &trace.name;
    let scratch = args.common.io.scratch()?;

    // Find the right `maxmemory` on a separate node, so that the measured nodes start without any
    // access history.
    progress!("{name}: finding the memory for {} keys", sizes.capacity);
    let maxmemory = {
        let node = start_pontoon(args, &scratch.create_dir("calibration")?, 1, sizes).await?;
        replay::calibrate(node.primary(), sizes).await?
    };

    progress!("{name}: starting the servers");
    let runs =
        (0..args.repetitions).flat_map(|repetition| Side::ALL.map(|side| (repetition, side)));
    let starts = runs.clone().map(|(repetition, side)| {
        let dir = scratch.path.join(format!("{side:?}-{repetition}"));
        async move { start(args, &dir, side, sizes, maxmemory).await }
    });
    let mut caches = try_join_all(starts).await?;

    let replay = &Replay {
        keys: &trace.keys,
        sizes,
        rate: args.rate,
        sent: Cell::new(0),
    };
    let count = caches.len();
    let replays = runs
        .zip(&mut caches)
        .map(|((repetition, side), cache)| async move {
            let outcome = replay.run(cache, side, repetition).await;
            outcome.with_context(|| format!("{name}: {}", side.name()))
        });
    let mut replays = std::pin::pin!(try_join_all(replays));

    loop {
        let sent = replay.sent.get() / count;
        let total = trace.keys.len();
        let seconds = (total - sent) / args.rate as usize;
        progress!("{name}: {sent} of {total} requests, about {seconds} s left");

        if let Ok(outcomes) = tokio::time::timeout(PROGRESS_INTERVAL, &mut replays).await {
            return Ok(Report {
                trace,
                sizes,
                maxmemory,
                outcomes: outcomes?,
            });
        }
    }
}

async fn start(
    args: &Args,
    dir: &Path,
    side: Side,
    sizes: Sizes,
    maxmemory: u64,
) -> anyhow::Result<Cache> {
    let (count, maxmemory) = match side {
        Side::ValkeyLru => return start_valkey(args, dir, "allkeys-lru").await,
        Side::ValkeyLfu => return start_valkey(args, dir, "allkeys-lfu").await,
        Side::Pontoon => (1, maxmemory),
        Side::Half => (1, maxmemory / 2),
        Side::Double => (1, maxmemory * 2),
        Side::Failover => (3, maxmemory),
    };

    let nodes = start_pontoon(args, dir, count, sizes).await?;
    nodes
        .config_set("maxmemory", &maxmemory.to_string())
        .await?;
    Ok(Cache::Pontoon(nodes))
}

async fn start_pontoon(args: &Args, dir: &Path, nodes: u64, sizes: Sizes) -> anyhow::Result<Nodes> {
    let layout = Layout {
        nodes,
        memory_mib: 256 + 4 * sizes.capacity * sizes.bytes_per_key() / MIB,
        settings: NODE_SETTINGS
            .map(|(key, value)| (key.into(), value.into()))
            .to_vec(),
        ..Layout::default()
    };

    let nodes = Nodes::start(dir, &layout).await?;
    nodes.config_set("durability", "async").await?;
    nodes.config_set("maxmemory-policy", &args.policy).await?;
    Ok(nodes)
}

async fn start_valkey(args: &Args, dir: &Path, policy: &str) -> anyhow::Result<Cache> {
    let valkey = Redis::start_without_log(&args.common.valkey_server, dir).await?;
    let mut client = Client::connect(valkey.target()).await?;
    client.config_set("maxmemory-policy", policy).await?;
    // Run INFO once now. Valkey allocates a command's statistics on first use, which would evict
    // keys if it happened during the replay.
    client.info_number("used_memory").await?;
    Ok(Cache::Valkey(valkey))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cache_is_large_enough_to_size_and_small_enough_to_evict() {
        assert_eq!(capacity(None, 20_484).unwrap(), 4096);
        assert_eq!(capacity(Some(300), 500).unwrap(), 300);
        assert!(capacity(None, 999).is_err());
        assert!(capacity(Some(500), 500).is_err());
    }
}
