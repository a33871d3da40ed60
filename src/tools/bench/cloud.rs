//! Compares Pontoon with Valkey, both set up like a typical cache deployment in a cloud.
//!
//! - Pontoon has three nodes with delayed links and slow log syncs. The benchmark fails unless each
//!   node's own statistics show the slow syncs.
//! - Valkey has two replicas and no persistence. Its replication links are not delayed, because
//!   Valkey replies without waiting for replicas, and the delay proxy would take CPU time from it.

use std::time::Duration;

use anyhow::ensure;
use clap::ValueEnum;
use serde_json::{Value, json};

use pontoon_supervisor as supervisor;
use pontoon_term::{ExitStatus, print, table};

use super::client::{Client, request};
use super::fill;
use super::goal::Goal;
use super::load::Shape;
use super::nodes::{Layout, Nodes};
use super::pairs::{self, Row, Schedule, Server};
use super::redis::Redis;
use super::stats::{Spread, ms};
use super::valkey_args::ValkeyArgs;
use super::workload::{TTL_SECONDS, Workload, key, long_key, value_of};

const DELAY_MS_MAX: f64 = 50.0;

/// Compare three nodes on slow links and disks with Valkey without persistence
///
/// Valkey has two asynchronous replicas. Values have a TTL. The time of a lone SET is compared, and
/// the rates of the other loads.
#[derive(Debug, clap::Args)]
#[command(
    mut_arg("keys", |keys| keys.default_value("100000").help("Number of keys that a load uses")),
    mut_arg("value_size", |size| size.default_value("224")),
    mut_arg("connections", |connections| connections.help("Number of clients of the set load")),
    after_help = "\
Examples:
  pontoon bench cloud
  pontoon bench cloud --durability sync --load lone,incr
  pontoon bench cloud --round-trip 2 --sync-delay 0.5 --output json"
)]
pub(crate) struct Args {
    /// Pontoon's durability mode
    #[arg(long, value_name = "MODE", default_value = "async", value_parser = ["async", "sync"], ignore_case = true)]
    durability: String,
    /// Round-trip time added between the nodes, in milliseconds
    #[arg(long, value_name = "MS", default_value = "1", value_parser = parse_delay)]
    round_trip: Duration,
    /// Time added to each sync of a node's log, in milliseconds
    #[arg(long, value_name = "MS", default_value = "1", value_parser = parse_delay)]
    sync_delay: Duration,
    /// Loads to run
    #[arg(long, value_enum, value_delimiter = ',', default_values = ["lone", "set", "get", "incr"], ignore_case = true)]
    load: Vec<CloudLoad>,
    /// Set a configuration key on every node, such as --set heartbeat_ms=50
    #[arg(long = "set", value_name = "KEY=VALUE", value_parser = supervisor::parse_setting)]
    settings: Vec<(String, String)>,
    #[command(flatten)]
    data: fill::DataArgs,
    #[command(flatten)]
    schedule: Schedule,
    #[command(flatten)]
    common: ValkeyArgs,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum CloudLoad {
    /// SET by one client
    Lone,
    /// SET by many clients
    Set,
    /// 80 % GET and 20 % SET, by 8 clients
    Get,
    /// INCR of ten keys, by 8 clients
    Incr,
}

impl CloudLoad {
    fn title_and_shape(self, args: &Args) -> (String, Shape) {
        let base = args
            .schedule
            .shape(Workload::SetTtl, 1, args.data.keys, args.data.value_size);
        let (commands, mix, connections) = match self {
            Self::Lone => ("SET", base.mix, 1),
            Self::Set => ("SET", base.mix, base.connections),
            Self::Get => ("80 % GET", Workload::Get80, 8),
            Self::Incr => ("INCR of ten keys", Workload::Incr10, 8),
        };

        let title = match connections {
            1 => format!("lone {commands}"),
            _ => format!("{commands}, {connections} clients"),
        };
        (
            title,
            Shape {
                mix,
                connections,
                ..base
            },
        )
    }

    /// Returns the metric by which this load is judged: the metric's name, the ratio of Pontoon's
    /// result to Valkey's, and the target for that ratio with `async` durability.
    fn headline(self, row: &Row) -> (&'static str, Spread, Goal) {
        match self {
            Self::Lone => ("p50", row.p50_ratio, Goal::AtMost(1.25)),
            _ => ("rate", row.ratio, Goal::AtLeast(0.9)),
        }
    }
}

fn parse_delay(text: &str) -> anyhow::Result<Duration> {
    let lower = text.trim().to_lowercase();
    let number = lower.strip_suffix("ms").unwrap_or(&lower);
    let millis = number.trim().parse().unwrap_or(f64::NAN);
    ensure!(
        (0.0..=DELAY_MS_MAX).contains(&millis),
        "use 0 to {DELAY_MS_MAX} milliseconds, such as 1 or 0.5"
    );
    Ok(Duration::from_micros((millis * 1000.0).round() as u64))
}

/// Runs the benchmark.
pub(crate) async fn run(args: &Args) -> anyhow::Result<ExitStatus> {
    let scratch = args.common.io.scratch()?;
    let program = &args.common.valkey_server;
    let mut valkey = Redis::start_without_log(program, &scratch.create_dir("valkey")?).await?;
    valkey.add_replicas(program).await?;

    let layout = Layout {
        round_trip: Some(args.round_trip),
        sync_delay: args.sync_delay,
        settings: args.settings.clone(),
        ..Layout::default()
    };
    let mut nodes = Nodes::start(&scratch.create_dir("pontoon")?, &layout).await?;
    nodes.config_set("durability", &args.durability).await?;

    let set = |number| fill_request(number, args.data.value_size as usize);
    fill::fill_with(valkey.target(), "valkey", 2 * args.data.keys, &set).await?;
    fill::fill_with(nodes.primary(), "pontoon", 2 * args.data.keys, &set).await?;
    // The primary may have changed while the keys were loaded, which does not affect the results.
    nodes.find_primary().await?;

    let mut rows = Vec::new();
    for load in &args.load {
        let (title, shape) = load.title_and_shape(args);
        let mut servers = [Server::Nodes(&nodes), Server::Peer(&mut valkey)];
        rows.push(pairs::measure(title, &mut servers, shape, args.schedule.pairs).await?);
        nodes.check_primary().await?;
    }

    let logs = nodes.logs().await?;
    let sync_p50_us = logs.iter().map(|log| log.sync_p50_us).min().unwrap_or(0);
    check_sync_delay(Duration::from_micros(sync_p50_us), args.sync_delay)?;

    let mut client = Client::connect(nodes.primary()).await?;
    let report = Report {
        rows,
        valkey_version: valkey.version().await?,
        sync_p50_us,
        async_replies: client.info_number("async_replies").await?,
        async_waits: client.info_number("async_waits").await?,
    };
    print(
        args.common.io.output,
        || report.text(args),
        || report.json(args),
    );
    Ok(ExitStatus::Yes)
}

/// Builds the SET request that preloads one key. Even numbers create the keys of the SET loads, and
/// odd numbers create the keys of the GET load.
fn fill_request(number: u64, value_size: usize) -> Vec<u8> {
    let key: &[u8] = if number.is_multiple_of(2) {
        &long_key(number / 2)
    } else {
        &key(number / 2)
    };
    request(&[
        b"SET",
        key,
        &value_of(number, value_size),
        b"EX",
        TTL_SECONDS,
    ])
}

fn check_sync_delay(median: Duration, delay: Duration) -> anyhow::Result<()> {
    ensure!(
        median >= delay,
        "--sync-delay of {delay:?} is not in effect: a node's median sync took {median:?}"
    );
    Ok(())
}

struct Report {
    /// One row of results for each load in `Args::load`, in the same order.
    rows: Vec<Row>,
    valkey_version: String,
    /// The lowest of the nodes' median log sync times, in microseconds.
    sync_p50_us: u64,
    async_replies: u64,
    async_waits: u64,
}

impl Report {
    fn text(&self, args: &Args) -> String {
        let durability = args.durability.to_lowercase();
        let mut headlines = Vec::new();
        for (load, row) in args.load.iter().zip(&self.rows) {
            let (figure, ratio, goal) = load.headline(row);
            let mut line = vec![row.load.clone(), format!("{figure} / valkey"), ratio.text()];
            if durability == "async" {
                line.push(format!("target {}", goal.text(ratio.median)));
            }
            headlines.push(line);
        }

        format!(
            "Three nodes {:?} apart, durability {durability}, {:?} added to each log sync (measured \
             p50: {} ms)\n\
             Valkey {} with two replicas and no persistence; values of {} bytes with a TTL\n\n\
             {}\n\n{}",
            args.round_trip,
            args.sync_delay,
            ms(self.sync_p50_us as f64),
            self.valkey_version,
            args.data.value_size,
            pairs::table(&self.rows, "valkey"),
            table(&headlines),
        )
    }

    fn json(&self, args: &Args) -> Value {
        let durability = args.durability.to_lowercase();
        let mut rows = Vec::new();
        for (load, row) in args.load.iter().zip(&self.rows) {
            let (_, ratio, goal) = load.headline(row);
            let mut json = row.json();
            json["target"] = json!((durability == "async").then(|| goal.json(ratio.median)));
            rows.push(json);
        }

        json!({
            "valkey_version": self.valkey_version,
            "durability": durability,
            "round_trip_us": args.round_trip.as_micros(),
            "sync_delay_us": args.sync_delay.as_micros(),
            "sync_p50_us": self.sync_p50_us,
            "async_replies": self.async_replies,
            "async_waits": self.async_waits,
            "keys": args.data.keys,
            "value_size": args.data.value_size,
            "rows": rows,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_are_milliseconds_within_a_limit() {
        for (text, micros) in [("0", 0), ("0.5", 500), (" 2 MS", 2000), ("50ms", 50_000)] {
            assert_eq!(parse_delay(text).unwrap().as_micros(), micros);
        }
        for text in ["", "-1", "51", "nan", "inf", "1s"] {
            assert!(parse_delay(text).is_err(), "{text}");
        }
    }

    #[test]
    fn syncs_that_are_faster_than_the_delay_fail_the_run() {
        let delay = Duration::from_millis(1);
        assert!(check_sync_delay(Duration::from_micros(1200), delay).is_ok());
        assert!(check_sync_delay(Duration::from_micros(200), delay).is_err());
    }
}
