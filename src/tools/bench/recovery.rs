//! Times a backup, its verification, a restore and the snapshot for a new node on an idle service,
//! relative to copying and syncing as many bytes on the same disk.
//!
//! Values are random and do not compress. Every step, the copy included, finds its input in the
//! page cache if the machine has the memory.

use std::fs::File;
use std::io::{Read, Write};
use std::path::Path;
use std::time::Instant;

use anyhow::{Context, anyhow};
use serde_json::{Value, json};

use pontoon_common::secret;
use pontoon_control::plan::Plan;
use pontoon_proto::{Empty, NodeRequest};
use pontoon_term::{ExitStatus, print, table};

use super::backup::run_backup_command;
use super::cluster::{ClusterArgs, Pontoon};
use super::fill::{self, DataArgs};
use super::goal::Goal;
use super::impact::OPERATION_TIMEOUT;
use super::process::unused_addr;
use super::stats::{Spread, rounded};
use super::workdir::{IoArgs, Scratch};
use super::workload::value_of;
use super::{join, poll_until};

const STEPS: [&str; 5] = ["copy", "backup", "verification", "restore", "new node"];
/// The target for each step, as a multiple of the copy's time.
const GOALS: [Option<f64>; STEPS.len()] = [None, Some(3.5), Some(4.0), Some(4.0), Some(4.0)];
const VALUE_SIZE: u32 = 1024;
const MIB: usize = 1 << 20;

/// Time a backup, its verification, a restore and a new node's snapshot, relative to a plain copy
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pontoon bench recovery --dir /var/tmp
  pontoon bench recovery --data 256 --rounds 3 --output json")]
pub(crate) struct Args {
    #[command(flatten)]
    pontoon: ClusterArgs,
    /// Size of the values together, in MiB
    #[arg(long, value_name = "MB", default_value_t = 1024, value_parser = clap::value_parser!(u64).range(16..=65_536))]
    data: u64,
    /// Number of times that each step runs
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=101))]
    rounds: u64,
    #[command(flatten)]
    io: IoArgs,
}

/// Runs the benchmark.
pub(crate) async fn run(args: &Args) -> anyhow::Result<ExitStatus> {
    let scratch = args.io.scratch()?;
    let dir = scratch.path.join("pontoon");
    let mut options = args.pontoon.clone();
    // The log is purged only once it has several segments.
    let segment_bytes = (args.data << 20) / 16;
    options.settings.push((
        "log_segment_bytes".into(),
        segment_bytes.min(64 << 20).to_string(),
    ));
    let pontoon = Pontoon::start(&dir, Plan::Hobbyist, &options).await?;

    let data = DataArgs {
        keys: (args.data << 20) / u64::from(VALUE_SIZE),
        value_size: VALUE_SIZE,
    };
    fill::fill(&pontoon.leader()?.1, "pontoon", data).await?;
    pontoon.wait_settled().await?;
    purge_log(&pontoon).await?;
    let original = scratch.path.join("original");
    write_random(&original, args.data)?;

    let mut rounds = Vec::new();
    for round in 0..args.rounds {
        let work = Scratch::on_disk(&scratch.path)?;
        let copy = timed(async { copy_and_sync(&original, &work.path.join("copy")) }).await?;
        let [backup, verification, restore] = back_up(args, &pontoon, &dir, &work.path).await?;
        let new_node = add_node(&pontoon, &dir, 2 + round).await?;

        let seconds = [copy, backup, verification, restore, new_node];
        progress!("round {} of {}: {seconds:.1?} s", round + 1, args.rounds);
        rounds.push(seconds);
    }
    report(args, &rounds)
}

fn report(args: &Args, rounds: &[[f64; STEPS.len()]]) -> anyhow::Result<ExitStatus> {
    let mut cells = vec![
        ["", "seconds", "÷ copy", "target"]
            .map(String::from)
            .to_vec(),
    ];
    let mut rows: Vec<Value> = Vec::new();
    for (at, step) in STEPS.into_iter().enumerate() {
        let seconds = Spread::of(rounds.iter().map(|round| round[at]));
        let ratio = Spread::of_ratios(rounds.iter().map(|round| (round[at], round[0])));
        let (seconds, ratio) = seconds.zip(ratio).context("nothing was measured")?;

        let goal = GOALS[at].map(Goal::AtMost);
        let verdict = goal.map(|goal| goal.text(ratio.median)).unwrap_or_default();
        cells.push(vec![step.into(), seconds.text(), ratio.text(), verdict]);
        rows.push(json!({
            "step": step,
            "seconds": rounded(seconds.median),
            "ratio": ratio.json(),
            "target": goal.map(|goal| goal.json(ratio.median)),
        }));
    }

    print(
        args.io.output,
        || {
            format!(
                "Recovery of {} MiB on an idle service\n\n{}",
                args.data,
                table(&cells)
            )
        },
        || json!({ "data_mib": args.data, "rows": rows }),
    );
    Ok(ExitStatus::Yes)
}

async fn timed<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<f64> {
    let started = Instant::now();
    work.await?;
    Ok(started.elapsed().as_secs_f64())
}

fn write_random(path: &Path, mib: u64) -> anyhow::Result<()> {
    let mut file = File::create(path)?;
    for number in 0..mib {
        file.write_all(&value_of(number, MIB))?;
    }
    Ok(file.sync_all()?)
}

/// Copies by reading and writing, because the file system might otherwise share the blocks.
fn copy_and_sync(from: &Path, to: &Path) -> anyhow::Result<()> {
    let mut from = File::open(from)?;
    let mut to = File::create(to)?;
    let mut buffer = vec![0; MIB];
    loop {
        match from.read(&mut buffer)? {
            0 => return Ok(to.sync_all()?),
            len => to.write_all(&buffer[..len])?,
        }
    }
}

/// Makes sure that a new node needs a snapshot.
async fn purge_log(pontoon: &Pontoon) -> anyhow::Result<()> {
    let admin = pontoon.admin_client(pontoon.leader()?.0).await?;
    admin.clone().snapshot(Empty {}).await?;
    poll_until("the log to be purged", OPERATION_TIMEOUT, || async {
        let log = admin.clone().log_status(Empty {}).await?;
        Ok((log.into_inner().purged > 0).then_some(()))
    })
    .await
}

/// Returns the seconds that a backup, its verification and a restore take.
async fn back_up(
    args: &Args,
    pontoon: &Pontoon,
    dir: &Path,
    work: &Path,
) -> anyhow::Result<[f64; 3]> {
    let flag = |name: &str, file: &str| format!("--{name}={}", work.join(file).display());
    secret::write(&work.join("key"), &hex::encode(rand::random::<[u8; 32]>()))?;
    let store = [
        flag("store", "archive"),
        flag("master-key", "key"),
        "--output=json".into(),
    ];
    let service = format!("--service={}", pontoon.status()?.cluster_id);

    let create = [format!("--dir={}", dir.display())];
    let verify = [service.clone(), flag("scratch", "scratch")];
    let memory = format!("--memory={}", args.pontoon.memory);
    let port = format!("--port={}", unused_addr()?.port());
    let restore = [service, flag("to", "restored"), memory, port];
    Ok([
        timed(run_backup_command("create", &store, &create)).await?,
        timed(run_backup_command("verify", &store, &verify)).await?,
        timed(run_backup_command("restore", &store, &restore)).await?,
    ])
}

/// Returns the seconds until a new node has all data, and removes that node again.
async fn add_node(pontoon: &Pontoon, dir: &Path, id: u64) -> anyhow::Result<f64> {
    let mut admin = pontoon.admin_client(pontoon.leader()?.0).await?;
    let refused = |status: tonic::Status| anyhow!("{}", status.message());
    let applied = admin.status(Empty {}).await?.into_inner().applied;
    let node = join::Node::start(dir, &pontoon.status()?.cluster_id, id).await?;
    let connect = || async {
        Ok(pontoon
            .admin_client_at(id, &node.member.peer_addr)
            .await
            .ok())
    };
    let new = poll_until("the new node to start", OPERATION_TIMEOUT, connect).await?;

    let seconds = timed(async {
        admin
            .add_learner(node.member.clone())
            .await
            .map_err(refused)?;
        poll_until("the new node to catch up", OPERATION_TIMEOUT, || async {
            let status = new.clone().status(Empty {}).await?;
            Ok((status.into_inner().applied > applied).then_some(()))
        })
        .await
    });
    let seconds = seconds.await?;

    admin.remove(NodeRequest { id }).await.map_err(refused)?;
    node.discard()?;
    Ok(seconds)
}
