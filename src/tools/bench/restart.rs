//! Measures the time from kill -9 until a server returns correct values for random keys again.
//!
//! Both servers keep their data on the same disk and get the same requests. Pontoon's node is
//! restarted by its supervisor, so its time includes the supervisor's reaction time. Redis is
//! restarted immediately by the benchmark.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use rustix::process::Signal;
use serde_json::json;

use pontoon_control::plan::Plan;
use pontoon_resp::Value;
use pontoon_term::table;
use pontoon_term::{ExitStatus, print};

use super::client::{Client, Target, request};
use super::cluster::{self, Pontoon};
use super::redis::{self, Redis};
use super::stats::Spread;
use super::workdir::IoArgs;
use super::workload::{Random, key, value_of};
use super::{fill, process};

/// Compare recovery time after kill -9 with Redis, on one node each
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pontoon bench restart
  pontoon bench restart --keys 100000 --output json")]
pub(crate) struct Args {
    #[command(flatten)]
    pontoon: cluster::ClusterArgs,
    #[command(flatten)]
    data: fill::DataArgs,
    /// Number of random keys that must return their values
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    gets: u32,
    /// Number of kills of each server
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    runs: u32,
    /// Pause between kills, in seconds; the supervisor delays the restart of a node that exits
    /// twice within 30 s
    #[arg(long, value_name = "S", default_value_t = 31, value_parser = clap::value_parser!(u64).range(0..=600))]
    pause: u64,
    #[command(flatten)]
    io: IoArgs,
    /// Path of the redis-server binary
    #[arg(long, value_name = "PATH", default_value = redis::PROGRAM)]
    redis_server: PathBuf,
}

/// How long a server may take to recover.
const RESTART_TIMEOUT: Duration = Duration::from_secs(600);
const RETRY_DELAY: Duration = Duration::from_millis(5);

/// Runs the benchmark.
pub(crate) async fn run(args: &Args) -> anyhow::Result<ExitStatus> {
    let scratch = args.io.scratch()?;
    let mut redis = Redis::start(&args.redis_server, &scratch.create_dir("redis")?, None).await?;
    let dir = scratch.path.join("pontoon");
    let pontoon = Pontoon::start(&dir, Plan::Hobbyist, &args.pontoon).await?;
    fill::fill(redis.target(), "redis", args.data).await?;
    let (_, target) = pontoon.leader()?;
    fill::fill(&target, "pontoon", args.data).await?;
    let version = redis.version().await?;

    let mut ours = Vec::new();
    let mut theirs = Vec::new();
    for run in 0..args.runs {
        let expected = ExpectedValues::sample(args.data, args.gets, u64::from(run));
        redis.wait_settled().await?;
        pontoon.wait_settled().await?;

        let seconds = restart_redis(&mut redis, &args.redis_server, &expected).await?;
        progress!("run {} of {}: redis {seconds:.2} s", run + 1, args.runs);
        theirs.push(seconds);

        tokio::time::sleep(Duration::from_secs(args.pause)).await;
        let seconds = restart_pontoon(&pontoon, &target, &expected).await?;
        progress!("run {} of {}: pontoon {seconds:.2} s", run + 1, args.runs);
        ours.push(seconds);
    }

    let ratio = Spread::of_ratios(ours.iter().copied().zip(theirs.iter().copied()));
    let ratio = ratio.context("nothing was measured")?;
    let rows = [("redis", &theirs), ("pontoon", &ours)].map(|(name, seconds)| {
        let s = Spread::of(seconds.iter().copied()).map_or(String::new(), |s| s.text());
        vec![name.to_string(), s]
    });
    let cells: Vec<Vec<String>> = std::iter::once(vec![String::new(), "seconds".into()])
        .chain(rows)
        .collect();

    print(
        args.io.output,
        || {
            format!(
                "Time from kill -9 until {} random GETs succeed: one Pontoon node and \
                 redis-server {version} with an append-only file, {} keys, values of {} bytes, \
                 {} runs\n\
                 \n\
                 {}\n\
                 ratio {}",
                args.gets,
                args.data.keys,
                args.data.value_size,
                args.runs,
                table(&cells),
                ratio.text()
            )
        },
        || {
            json!({
                "redis_version": version, "keys": args.data.keys, "value_size": args.data.value_size, "gets": args.gets,
                "redis_s": theirs, "pontoon_s": ours, "ratio": ratio.json(),
            })
        },
    );
    Ok(ExitStatus::Yes)
}

/// GET requests for random keys, and the values that they must return after a restart.
pub(crate) struct ExpectedValues {
    requests: Vec<u8>,
    values: Vec<Vec<u8>>,
}

impl ExpectedValues {
    pub(crate) fn sample(data: fill::DataArgs, gets: u32, seed: u64) -> ExpectedValues {
        let mut random = Random::new(seed);
        let mut requests = Vec::new();
        let mut values = Vec::new();
        for _ in 0..gets {
            let number = random.below(data.keys);
            requests.extend_from_slice(&request(&[b"GET", &key(number)]));
            values.push(value_of(number, data.value_size as usize));
        }
        ExpectedValues { requests, values }
    }

    /// Repeats the GETs until none returns an error, and returns the seconds since `started`. Fails
    /// if a value is wrong at that point, because a server must not serve partially loaded data.
    async fn wait_until_served(&self, target: &Target, started: Instant) -> anyhow::Result<f64> {
        loop {
            let attempt = async {
                let mut client = Client::connect(target).await?;
                client.answers(&self.requests, self.values.len()).await
            };
            if let Ok(replies) = attempt.await
                && !replies.iter().any(|a| matches!(a, Value::Error(_)))
            {
                let same = |(a, v): (&Value, &Vec<u8>)| a.as_bytes() == Some(v.as_slice());
                let correct = replies
                    .iter()
                    .zip(&self.values)
                    .filter(|p| same(*p))
                    .count();
                ensure!(
                    correct == self.values.len(),
                    "only {correct} of {} values are correct",
                    self.values.len()
                );
                return Ok(started.elapsed().as_secs_f64());
            }

            ensure!(
                started.elapsed() < RESTART_TIMEOUT,
                "the server returned no values within {} s",
                RESTART_TIMEOUT.as_secs()
            );
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

async fn restart_redis(
    redis: &mut Redis,
    program: &Path,
    expected: &ExpectedValues,
) -> anyhow::Result<f64> {
    let started = Instant::now();
    redis.restart(program)?;
    expected.wait_until_served(redis.target(), started).await
}

/// Kills the nodes, and returns the seconds until they serve the `expected` values again.
pub(crate) async fn restart_pontoon(
    pontoon: &Pontoon,
    target: &Target,
    expected: &ExpectedValues,
) -> anyhow::Result<f64> {
    let pids = pontoon.pids(false)?;
    let started = Instant::now();
    for pid in &pids {
        process::signal_pid(*pid, Signal::KILL);
    }

    let seconds = expected.wait_until_served(target, started).await?;
    pontoon.wait_healthy().await?;
    ensure!(
        pontoon.pids(false)? != pids,
        "the killed node was not restarted, so the measurement is invalid"
    );
    Ok(seconds)
}
