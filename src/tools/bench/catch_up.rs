//! Measures how long a restarted standby takes to catch up while clients write at their peak rate.
//!
//! The clients write from before the standby stops until it has caught up. The benchmark fails if a
//! Raft election happens in that time.

use std::time::{Duration, Instant};

use anyhow::Context;
use rustix::process::Signal;
use serde_json::json;

use pontoon_control::plan::Plan;
use pontoon_proto::Empty;
use pontoon_term::{ExitStatus, print};

use super::cluster::{self, Pontoon};
use super::impact::OPERATION_TIMEOUT;
use super::load::{Load, Shape};
use super::process::signal_pid;
use super::stats::{rate, rounded};
use super::workdir::IoArgs;
use super::workload::Workload;
use super::{fill, poll_until};

/// Measure how fast a restarted standby catches up under peak writes, and count elections
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pontoon bench catch-up
  pontoon bench catch-up --before 600      also look for elections for ten minutes")]
pub(crate) struct Args {
    #[command(flatten)]
    pontoon: cluster::ClusterArgs,
    #[command(flatten)]
    data: fill::DataArgs,
    /// Time at peak load before the outage, in seconds
    #[arg(long, value_name = "S", default_value_t = 5, value_parser = clap::value_parser!(u64).range(0..=3600))]
    before: u64,
    /// Time for which the standby is down, in seconds
    #[arg(long, value_name = "S", default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=600))]
    outage: u64,
    #[command(flatten)]
    io: IoArgs,
}

/// Maximum replication lag at which a standby counts as caught up.
const LAG_MAX: Duration = Duration::from_millis(100);

pub(crate) async fn run(args: &Args) -> anyhow::Result<ExitStatus> {
    let scratch = args.io.scratch()?;
    let dir = scratch.path.join("pontoon");
    let pontoon = &Pontoon::start(&dir, Plan::Premium, &args.pontoon).await?;
    let (leader, target) = pontoon.leader()?;
    fill::fill(&target, "pontoon", args.data).await?;

    let status = async |id| {
        let reply = pontoon.admin_client(id).await?.status(Empty {}).await?;
        anyhow::Ok(reply.into_inner())
    };
    let mut nodes = pontoon.status()?.nodes.into_iter();
    let standby = nodes.find_map(|node| (node.id != leader).then_some((node.id, node.pid?)));
    let (standby, pid) = standby.context("no standby is running")?;
    let term = status(leader).await?.term;

    let shape = Shape {
        mix: Workload::Set,
        connections: 50,
        pipeline: 16,
        value_size: args.data.value_size as usize,
        keys: args.data.keys,
        warm_up: Duration::ZERO,
        duration: Duration::from_secs(args.before + args.outage) + OPERATION_TIMEOUT,
        rate: None,
    };
    let load = Load::start(target, shape, 1)?;
    progress!("writing for {} s", args.before);
    tokio::time::sleep(Duration::from_secs(args.before)).await;

    // The supervisor restarts a killed node at once, so the node spends the outage suspended.
    progress!("node {standby} is down for {} s", args.outage);
    let suspended = Suspended::new(pid);
    tokio::time::sleep(Duration::from_secs(args.outage)).await;
    drop(suspended);

    let restarted = Instant::now();
    poll_until("the standby to catch up", OPERATION_TIMEOUT, || async {
        let committed = status(leader).await?.committed;
        tokio::time::sleep(LAG_MAX).await;
        Ok(status(standby)
            .await
            .ok()
            .filter(|own| own.applied >= committed))
    })
    .await?;
    let seconds = rounded(restarted.elapsed().as_secs_f64());

    load.finish();
    let load = load.wait().await?;
    let elections = status(leader).await?.term - term;

    print(
        args.io.output,
        || {
            format!(
                "After {} s down, the standby caught up in {seconds:.1} s\n\
                 {} writes/s for {:.0} s; elections: {elections}",
                args.outage,
                rate(load.rate()),
                load.seconds
            )
        },
        || {
            json!({
                "outage_s": args.outage, "catch_up_s": seconds, "rate": rounded(load.rate()),
                "load_s": rounded(load.seconds), "elections": elections,
            })
        },
    );
    Ok(if elections == 0 {
        ExitStatus::Yes
    } else {
        ExitStatus::No
    })
}

/// A suspended process, which is killed when this is dropped.
struct Suspended(u32);

impl Suspended {
    fn new(pid: u32) -> Suspended {
        signal_pid(pid, Signal::STOP);
        Suspended(pid)
    }
}

impl Drop for Suspended {
    fn drop(&mut self) {
        signal_pid(self.0, Signal::KILL);
    }
}
