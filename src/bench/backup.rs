//! Measures write latency during full backups, at half of the peak write rate.
//!
//! The latency is compared with that of the same load just before. Backups are repeated for at
//! least as long as that baseline: a single backup takes seconds, so one stall of 100 ms would be
//! its 99th percentile. The last backup is verified at the end.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::Context;
use serde_json::Value as Json;

use pontoon_common::secret;
use pontoon_control::plan::Plan;
use pontoon_supervisor::self_exec::ours;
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
pub struct Args {
    /// Plan of the cluster
    #[arg(long, value_enum, default_value_t = Plan::Premium)]
    plan: Plan,
    /// Directory for the temporary archive [default: next to the data, on the same disk]
    #[arg(long, value_name = "DIR")]
    archive: Option<PathBuf>,
    #[command(flatten)]
    half: impact::Args,
}

/// How many times as long as before a write may take at the 99th percentile.
const SLOWER_MAX: f64 = 1.5;

/// Carries it out.
pub async fn run(args: &Args) -> anyhow::Result<ExitStatus> {
    let half = HalfLoad::measure(args.plan, &args.half).await?;
    let leader = half.leader;
    let keys = args.half.data.keys;
    let at = |name: &str| half.scratch.path.join(name);
    let path = |name: &str| at(name).display().to_string();
    let key = at("master.key");
    secret::write(&key, &hex::encode(rand::random::<[u8; 32]>()))?;
    let elsewhere = args.archive.as_deref().map(Scratch::within).transpose()?;
    let archive = elsewhere.as_ref().map_or(at("archive"), |s| s.path.clone());
    let store = [
        format!("--store={}", archive.display()),
        format!("--master-key={}", key.display()),
        "--output=json".to_string(),
    ];
    let of = [format!("--dir={}", half.dir.display())];
    let mut pairs = Vec::new();
    let mut count = 0_u32;
    for _ in 0..args.half.pairs {
        let taken = async {
            let until = Instant::now() + Duration::from_secs(args.half.before);
            while Instant::now() < until {
                backup("create", &store, &of).await?;
                count += 1;
            }
            Ok(())
        };
        pairs.push(half.pair("during backups", taken).await?.0);
    }
    let slower = impact::slower(&pairs)?;
    let service = half.pontoon.service()?.cluster_id;
    let leads = half.pontoon.leader()?.0;
    let proof = [
        format!("--service={service}"),
        format!("--scratch={}", path("scratch")),
    ];
    std::fs::create_dir_all(at("scratch"))?;
    let proven = backup("verify", &store, &proof).await?;
    print(
        args.half.output,
        || {
            format!(
                "Full backups at half of the peak write rate: {} keys, plan {}\n\
                 \n\
                 {}\n\
                 {count} backups; p99 ratio (during / before): {}; last backup verified: \
                 {proven}; primary before: node {leader}, after: node {leads}",
                keys,
                args.plan.name(),
                half.table("during backups", &pairs),
                slower.text()
            )
        },
        || {
            let mut all = half.json(&pairs, slower);
            all["keys"] = keys.into();
            all["plan"] = args.plan.name().into();
            all["backups"] = count.into();
            all["proven"] = proven.clone();
            all
        },
    );
    let good = slower.median <= SLOWER_MAX && leader == leads;
    Ok(if good {
        ExitStatus::Yes
    } else {
        ExitStatus::No
    })
}

/// What `pontoon backup` answers.
async fn backup(verb: &str, store: &[String], args: &[String]) -> anyhow::Result<Json> {
    let words = ["backup".to_string(), verb.to_string()];
    let all = [&words, store, args].concat();
    let said = ours(&all, impact::OPERATION_TIMEOUT).await;
    let said = said.with_context(|| format!("backup {verb}"))?;
    Ok(serde_json::from_slice(&said)?)
}
