//! Compares the time of Lua loops inside one EVAL with Redis, in alternating runs.
//!
//! Each loop returns a checksum of its work, on which both servers must agree.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use serde_json::json;

use pontoon_control::plan::Plan;
use pontoon_resp::Value;
use pontoon_term::{ExitStatus, print, table};

use super::client::{Client, Target};
use super::cluster::{self, Pontoon};
use super::redis::{self, Redis};
use super::stats::Spread;
use super::workdir::IoArgs;

/// Compare the speed of Lua scripts with Redis
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pontoon bench scripts
  pontoon bench scripts --iterations 100000 --duration 3 --output json")]
pub(crate) struct Args {
    #[command(flatten)]
    pontoon: cluster::ClusterArgs,
    /// Iterations of the loop in each EVAL
    #[arg(long, value_name = "N", default_value_t = 2000, value_parser = clap::value_parser!(u32).range(1..=500_000))]
    iterations: u32,
    /// Measured time of each run, in seconds
    #[arg(long, value_name = "S", default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=3600))]
    duration: u64,
    /// Pairs of runs for each loop
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=101))]
    pairs: u32,
    #[command(flatten)]
    io: IoArgs,
    /// Path of the redis-server binary
    #[arg(long, value_name = "PATH", default_value = redis::PROGRAM)]
    redis_server: PathBuf,
}

const SETUP: &str = "local n, value = 0, string.rep('v', 100)
    local job = {id = 12345, name = 'send-email', attempts = 3, delay = 1.5, tags = {'a', 'b'},
        data = {to = 'user@example.com', subject = 'Welcome', urgent = true}}";

/// The name and the body of each loop.
const LOOPS: [(&str, &str); 4] = [
    (
        "redis.call",
        "redis.call('SET', KEYS[1], value) n = n + #redis.call('GET', KEYS[1])",
    ),
    ("cjson", "n = n + cjson.decode(cjson.encode(job)).attempts"),
    (
        "cmsgpack",
        "n = n + cmsgpack.unpack(cmsgpack.pack(job)).attempts",
    ),
    (
        "strings",
        "local key = 'queue:emails:' .. i
        local name, id = string.match(key, '^%a+:(%a+):(%d+)$')
        n = n + #id + #string.gsub(key, ':', '/') + #string.sub(name, 2, 4)",
    ),
];

pub(crate) async fn run(args: &Args) -> anyhow::Result<ExitStatus> {
    let scratch = args.io.scratch()?;
    let mut redis = Redis::start(&args.redis_server, &scratch.create_dir("redis")?, None).await?;
    let dir = scratch.path.join("pontoon");
    let pontoon = Pontoon::start(&dir, Plan::Hobbyist, &args.pontoon).await?;
    let targets = [pontoon.gateway()?, redis.target().clone()];

    let header = ["", "pontoon us", "redis us", "ratio"];
    let mut cells = vec![header.map(String::from).to_vec()];
    let mut rows = Vec::new();
    for (name, body) in LOOPS {
        let script = format!(
            "{SETUP} for i = 1, {} do {body} end return n",
            args.iterations
        );

        let mut times = Vec::new();
        for pair in 0..args.pairs as usize {
            let mut runs = [(0.0, Value::Null), (0.0, Value::Null)];
            for side in [pair % 2, 1 - pair % 2] {
                redis.wait_settled().await?;
                runs[side] = measure(args, &targets[side], &script).await?;
            }

            let [(ours, our_sum), (theirs, their_sum)] = runs;
            ensure!(
                our_sum == their_sum,
                "{name}: Pontoon returned {our_sum:?}, but Redis {their_sum:?}"
            );
            progress!("{name}: pontoon {ours:.2} us, redis {theirs:.2} us");
            times.push((ours, theirs));
        }

        let spread = |of: fn(&(f64, f64)) -> f64| {
            Spread::of(times.iter().map(of)).context("nothing was measured")
        };
        let ours = spread(|t| t.0)?;
        let theirs = spread(|t| t.1)?;
        let ratio = spread(|t| t.0 / t.1)?;
        cells.push(vec![name.into(), ours.text(), theirs.text(), ratio.text()]);
        rows.push(json!({
            "loop": name, "pontoon_us": ours.json(), "redis_us": theirs.json(), "ratio": ratio.json(),
        }));
    }

    let version = redis.version().await?;
    let iterations = args.iterations;
    let title = format!("Time per iteration, {iterations} in each EVAL, against Redis {version}");
    print(
        args.io.output,
        || format!("{title}\n\n{}", table(&cells)),
        || json!({ "redis_version": version, "iterations": iterations, "rows": rows }),
    );
    Ok(ExitStatus::Yes)
}

/// Returns the microseconds per iteration, and the script's result.
async fn measure(args: &Args, target: &Target, script: &str) -> anyhow::Result<(f64, Value)> {
    let mut client = Client::connect(target).await?;
    let eval = [b"EVAL", script.as_bytes(), b"1", b"key"];
    let result = client.ask(&eval).await?;

    let started = Instant::now();
    let mut iterations = 0.0;
    while started.elapsed() < Duration::from_secs(args.duration) {
        client.ask(&eval).await?;
        iterations += f64::from(args.iterations);
    }
    Ok((started.elapsed().as_secs_f64() * 1e6 / iterations, result))
}
