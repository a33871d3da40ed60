//! Measures write latency during full backups, at half of the peak write rate.
//!
//! The baseline is the latency of the same load just before the backups. Backups are repeated for
//! at least the duration of the baseline run. A single backup takes only seconds, so one stall of
//! 100 ms would determine the 99th percentile. The last backup is verified at the end.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Context;
use serde_json::Value as Json;

use pontoon_common::secret;
use pontoon_control::plan::Plan;
use pontoon_term::{ExitStatus, print};

use super::impact::{self, HalfLoad};
use super::workdir::Scratch;

/// Measure write latency during full backups, and verify the last backup
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pontoon bench backup
  pontoon bench backup --plan hobbyist --before 5 --pairs 3 --output json
  pontoon bench backup --archive /dev/shm        keep the archive off the data disk")]
pub(crate) struct Args {
    /// Plan of the cluster
    #[arg(long, value_enum, default_value_t = Plan::Premium)]
    plan: Plan,
    /// Directory for the temporary archive [default: next to the data, on the same disk]
    #[arg(long, value_name = "DIR")]
    archive: Option<PathBuf>,
    #[command(flatten)]
    impact: impact::ImpactArgs,
}

/// Maximum acceptable ratio of the p99 write latency during backups to the p99 before them.
const P99_RATIO_MAX: f64 = 1.5;

/// Runs the benchmark.
pub(crate) async fn run(args: &Args) -> anyhow::Result<ExitStatus> {
    let half_load = HalfLoad::measure(args.plan, &args.impact).await?;
    let leader = half_load.leader;
    let keys = args.impact.data.keys;

    let scratch_path = |name: &str| half_load.scratch.path.join(name);
    let path = |name: &str| scratch_path(name).display().to_string();
    let key = scratch_path("master.key");
    secret::write(&key, &hex::encode(rand::random::<[u8; 32]>()))?;
    let archive_dir = args.archive.as_deref().map(Scratch::within).transpose()?;
    let archive = archive_dir
        .as_ref()
        .map_or(scratch_path("archive"), |s| s.path.clone());
    let store = [
        format!("--store={}", archive.display()),
        format!("--master-key={}", key.display()),
        "--output=json".to_string(),
    ];
    let create_args = [format!("--dir={}", half_load.dir.display())];

    let mut pairs = Vec::new();
    let mut count = 0_u32;
    for _ in 0..args.impact.pairs {
        let backups = async {
            let until = Instant::now() + Duration::from_secs(args.impact.before);
            while Instant::now() < until {
                run_backup_command("create", &store, &create_args).await?;
                count += 1;
            }
            Ok(())
        };
        pairs.push(half_load.pair("during backups", backups).await?.0);
    }
    let p99_ratio = impact::p99_ratio(&pairs)?;

    let service = half_load.pontoon.status()?.cluster_id;
    let leader_after = half_load.pontoon.leader()?.0;
    let verify_args = [
        format!("--service={service}"),
        format!("--scratch={}", path("scratch")),
    ];
    std::fs::create_dir_all(scratch_path("scratch"))?;
    let verification = run_backup_command("verify", &store, &verify_args).await?;

    print(
        args.impact.io.output,
        || {
            format!(
                "Full backups at half of the peak write rate: {} keys, plan {}\n\
                 \n\
                 {}\n\
                 {count} backups; p99 ratio (during / before): {}; last backup verified: \
                 {verification}; primary before: node {leader}, after: node {leader_after}",
                keys,
                args.plan.name(),
                half_load.table("during backups", &pairs),
                p99_ratio.text()
            )
        },
        || {
            let mut report = half_load.json(&pairs, p99_ratio);
            report["keys"] = keys.into();
            report["plan"] = args.plan.name().into();
            report["backups"] = count.into();
            report["proven"] = verification.clone();
            report
        },
    );

    let passed = p99_ratio.median <= P99_RATIO_MAX && leader == leader_after;
    Ok(if passed {
        ExitStatus::Yes
    } else {
        ExitStatus::No
    })
}

/// Runs `pontoon backup VERB` and parses its JSON output.
pub(crate) async fn run_backup_command(
    verb: &str,
    store: &[String],
    args: &[String],
) -> anyhow::Result<Json> {
    let words = ["backup".to_string(), verb.to_string()];
    let all = [&words, store, args].concat();
    let stdout = super::run_pontoon(&all).await;
    let stdout = stdout.with_context(|| format!("backup {verb}"))?;
    Ok(serde_json::from_slice(&stdout)?)
}
