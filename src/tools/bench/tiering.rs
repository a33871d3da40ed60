//! Compares a tiered service with Kvrocks, and with a service that is not tiered.
//!
//! Each server runs under a cgroup's memory limit of the plan's size, so the page cache cannot hide
//! the disk. Values are random and do not compress.

mod per_key;

use std::path::{Path, PathBuf};
use std::time::Duration;

use serde_json::json;

use pontoon_control::plan::Plan;
use pontoon_term::{ExitStatus, print, table};

use super::client::Client;
use super::cluster::{ClusterArgs, Pontoon};
use super::fill::{self, DataArgs};
use super::goal::Goal;
use super::kvrocks::Kvrocks;
use super::load::{Load, Shape};
use super::memory_limit::{MemoryLimit, own_cgroup};
use super::pairs::{self, Row, Schedule, Server};
use super::workdir::{IoArgs, Scratch};
use super::workload::Workload;

/// The keys that stay in memory take the plan's memory divided by this.
const HOT_SHARE: u64 = 10;
/// The pipeline of the loads on those keys, which would otherwise measure only the network.
const HOT_PIPELINE: u64 = 16;

/// Compare a tiered service with Kvrocks under the same memory limit; needs root
#[derive(Debug, clap::Args)]
#[command(mut_arg("memory", |memory| memory.default_value("1024")), after_help = "\
Examples:
  pontoon bench tiering --dir /var/tmp
  pontoon bench tiering --memory 256 --pairs 3 --kvrocks ./kvrocks --output json")]
pub(crate) struct Args {
    #[command(flatten)]
    pontoon: ClusterArgs,
    /// Size of the values together, in percent of --memory
    #[arg(long, value_name = "PERCENT", default_value_t = 350, value_parser = clap::value_parser!(u64).range(20..=360))]
    data_percent: u64,
    /// Size of each random value, in bytes
    #[arg(long, value_name = "BYTES", default_value_t = 1024, value_parser = clap::value_parser!(u32).range(256..=65_536))]
    value_size: u32,
    /// Requests that a connection sends before it waits for replies, in the comparison with Kvrocks
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..=1024))]
    pipeline: u64,
    /// Path of the Kvrocks server
    #[arg(long, value_name = "PATH", default_value = "kvrocks")]
    kvrocks: PathBuf,
    /// The cgroup in which the memory limits are created [default: that of this process]
    #[arg(long, value_name = "DIR")]
    cgroup: Option<PathBuf>,
    #[command(flatten)]
    schedule: Schedule,
    #[command(flatten)]
    io: IoArgs,
}

impl Args {
    fn data(&self, mib: u64) -> DataArgs {
        DataArgs {
            keys: (mib << 20) / u64::from(self.value_size),
            value_size: self.value_size,
        }
    }

    fn limit(&self) -> anyhow::Result<MemoryLimit> {
        let parent = self.cgroup.clone().map_or_else(own_cgroup, Ok)?;
        MemoryLimit::create(&parent, self.pontoon.memory)
    }
}

/// One node under a memory limit. The fields are dropped in this order.
struct Limited {
    pontoon: Pontoon,
    _limit: MemoryLimit,
}

impl Limited {
    async fn start(args: &Args, dir: &Path, is_tiered: bool) -> anyhow::Result<Limited> {
        let limit = args.limit()?;
        let launcher = limit.node_launcher(&dir.with_extension("sh"))?;
        let mut options = args.pontoon.clone();
        options.unrestricted = true;
        options
            .settings
            .push(("tiered".into(), is_tiered.to_string()));

        let pontoon = Pontoon::start_binary(&launcher, dir, Plan::Hobbyist, &options).await?;
        Ok(Limited {
            pontoon,
            _limit: limit,
        })
    }

    async fn client(&self) -> anyhow::Result<Client> {
        Client::connect(&self.pontoon.leader()?.1).await
    }
}

/// Runs the benchmark.
pub(crate) async fn run(args: &Args) -> anyhow::Result<ExitStatus> {
    let scratch = args.io.scratch()?;
    let data = args.data(args.pontoon.memory * args.data_percent / 100);
    let kvrocks_limit = args.limit()?;
    let launcher = kvrocks_limit.launcher(&scratch.path.join("kvrocks.sh"), &args.kvrocks)?;
    let kvrocks = Kvrocks::start(
        &launcher,
        &scratch.create_dir("kvrocks")?,
        args.pontoon.memory,
    )
    .await?;
    let version = kvrocks.version().await?;

    let tiered = Limited::start(args, &scratch.path.join("tiered"), true).await?;
    fill::fill(&tiered.pontoon.leader()?.1, "pontoon", data).await?;
    let (mut rows, mut goals) = in_memory(args, &scratch, &tiered, data).await?;

    fill::fill_in_groups(&kvrocks.target, "kvrocks", data).await?;
    let mut servers = [Server::Pontoon(&tiered.pontoon), Server::Kvrocks(&kvrocks)];
    for (name, mix, goal) in [
        ("GET, Zipf 0.99 ÷ Kvrocks", Workload::GetZipf, 1.2),
        ("GET, uniform ÷ Kvrocks", Workload::Get, 0.8),
        ("SET, uniform ÷ Kvrocks", Workload::Set, 0.6),
    ] {
        let shape = args
            .schedule
            .shape(mix, args.pipeline, data.keys, data.value_size);
        if mix == Workload::GetZipf {
            for server in &servers {
                warm_up(server, shape).await?;
            }
        }
        rows.push(pairs::measure(name.into(), &mut servers, shape, args.schedule.pairs).await?);
        goals.push(Goal::AtLeast(goal));
    }
    drop((kvrocks, tiered));

    let per_key = per_key::measure(args, &scratch).await?;
    let verdicts = rows.iter().zip(&goals);
    let text = || {
        let line = |(row, goal): (&Row, &Goal)| vec![row.load.clone(), goal.text(row.ratio.median)];
        let mut cells = vec![vec![String::new(), "target".into()]];
        cells.extend(verdicts.clone().map(line));
        format!(
            "A tiered {} MiB plan with {} values of {} bytes, beside Kvrocks {version} with synced \
             writes; pipelines of {}\n\n{}\n{}\n{}",
            args.pontoon.memory,
            data.keys,
            data.value_size,
            args.pipeline,
            pairs::table(&rows, "other"),
            table(&cells),
            per_key.text()
        )
    };
    print(args.io.output, text, || {
        let with_target = |(row, goal): (&Row, &Goal)| {
            let mut json = row.json();
            json["target"] = goal.json(row.ratio.median);
            json
        };
        json!({
            "kvrocks_version": version,
            "memory_mib": args.pontoon.memory,
            "keys": data.keys,
            "value_size": data.value_size,
            "pipeline": args.pipeline,
            "rows": verdicts.clone().map(with_target).collect::<Vec<_>>(),
            "per_key": per_key.json(),
        })
    });
    Ok(ExitStatus::Yes)
}

/// Compares reads of keys that stay in memory with those of a service that holds only these keys.
async fn in_memory(
    args: &Args,
    scratch: &Scratch,
    tiered: &Limited,
    all: DataArgs,
) -> anyhow::Result<(Vec<Row>, Vec<Goal>)> {
    let hot = args.data(args.pontoon.memory / HOT_SHARE);
    let plain = Limited::start(args, &scratch.path.join("plain"), false).await?;
    fill::fill(&plain.pontoon.leader()?.1, "not tiered", hot).await?;

    let shape = args
        .schedule
        .shape(Workload::Get, HOT_PIPELINE, hot.keys, hot.value_size);
    let cold = Shape {
        connections: 1,
        keys: all.keys,
        ..shape
    };
    let mut servers = [
        Server::Pontoon(&tiered.pontoon),
        Server::Pontoon(&plain.pontoon),
    ];
    warm_up(&servers[0], shape).await?;

    let mut rows = Vec::new();
    for (name, beside) in [
        ("GET in memory ÷ not tiered", None),
        ("the same beside reads from disk", Some(cold)),
    ] {
        let pairs = args.schedule.pairs;
        rows.push(pairs::measure_beside(name.into(), &mut servers, (shape, beside), pairs).await?);
    }
    Ok((rows, vec![Goal::AtLeast(0.9), Goal::AtLeast(0.6)]))
}

/// Runs a load in pipelines for eight times its duration, so that its popular keys are in memory.
async fn warm_up(server: &Server<'_>, shape: Shape) -> anyhow::Result<()> {
    progress!("bringing the popular keys into memory");
    let shape = Shape {
        warm_up: Duration::ZERO,
        duration: 8 * shape.duration,
        pipeline: HOT_PIPELINE,
        ..shape
    };
    Load::start(server.target()?, shape, rand::random())?
        .wait()
        .await
        .map(drop)
}
