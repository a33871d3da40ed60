//! Measures failover time by repeatedly killing the primary while clients write through the service
//! endpoint.
//!
//! The time runs from the kill to the first acknowledgement of a write sent after it. Each writer
//! stores an increasing number in its own key, which at the end must be at least the last
//! acknowledged number.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::Context;
use rustix::process::Signal;
use serde_json::json;

use pontoon_config as config;
use pontoon_control::plan::Plan;
use pontoon_term::{ExitStatus, print};

use super::client::{Client, Target};
use super::cluster::{self, Pontoon};
use super::stats::Spread;
use super::workdir::IoArgs;
use super::{poll_until, process};

/// Measure how long writes are unavailable after the primary of three nodes is killed
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pontoon bench failover
  pontoon bench failover --count 20 --output json")]
pub(crate) struct Args {
    #[command(flatten)]
    pontoon: cluster::ClusterArgs,
    /// Number of times to kill the primary
    #[arg(long, value_name = "N", default_value_t = 20, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    count: u32,
    /// Number of clients, each with one write in flight
    #[arg(long, value_name = "N", default_value_t = 8, value_parser = clap::value_parser!(u32).range(1..=1000))]
    writers: u32,
    #[command(flatten)]
    io: IoArgs,
}

/// How long writes may be unavailable before the benchmark fails.
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);
const RECONNECT_DELAY: Duration = Duration::from_millis(2);
/// The number of writes that must be acknowledged between two kills.
const WRITES_BETWEEN_KILLS: u64 = 200;

/// The state that the writers share with the task that kills primaries.
#[derive(Default)]
struct WriteTracker {
    acknowledged: AtomicU64,
    /// The time of the latest kill, and of the first acknowledgement of a write sent after it.
    kill: Mutex<(Option<Instant>, Option<Instant>)>,
    stopping: AtomicBool,
}

impl WriteTracker {
    fn record_ack(&self, sent: Instant) {
        self.acknowledged.fetch_add(1, Ordering::Relaxed);
        let mut kill = self.kill.lock().expect("no writer panics");
        if kill.1.is_none() && kill.0.is_some_and(|killed_at| sent >= killed_at) {
            kill.1 = Some(Instant::now());
        }
    }

    fn record_kill(&self, killed_at: Instant) {
        *self.kill.lock().expect("no writer panics") = (Some(killed_at), None);
    }

    fn resumed_at(&self) -> Option<Instant> {
        self.kill.lock().expect("no writer panics").1
    }
}

/// Runs the benchmark.
pub(crate) async fn run(args: &Args) -> anyhow::Result<ExitStatus> {
    let timeouts = timeouts(&args.pontoon.settings)?;
    let scratch = args.io.scratch()?;
    let dir = scratch.path.join("pontoon");
    let pontoon = Pontoon::start(&dir, Plan::Premium, &args.pontoon).await?;
    let target = pontoon.gateway()?;

    let tracker = Arc::new(WriteTracker::default());
    let writers: Vec<_> = (0..args.writers)
        .map(|writer_id| tokio::spawn(run_writer(target.clone(), writer_id, tracker.clone())))
        .collect();

    let mut gaps = Vec::new();
    let mut primary_changes = 0;
    for n in 1..=args.count {
        pontoon.wait_healthy().await?;
        let enough = tracker.acknowledged.load(Ordering::Relaxed) + WRITES_BETWEEN_KILLS;
        poll_until("writes between two kills", WRITE_TIMEOUT, || async {
            Ok((tracker.acknowledged.load(Ordering::Relaxed) >= enough).then_some(()))
        })
        .await?;

        let service = pontoon.status()?;
        let primary = service.nodes.iter().find(|n| n.role == "primary");
        let primary = primary.context("the cluster has no primary")?;
        let pid = primary.pid.context("the primary is not running")?;
        let killed_at = Instant::now();
        process::signal_pid(pid, Signal::KILL);
        tracker.record_kill(killed_at);

        let resumed_at = poll_until("a write after the kill", WRITE_TIMEOUT, || async {
            Ok(tracker.resumed_at())
        })
        .await?;
        let gap = (resumed_at - killed_at).as_secs_f64() * 1000.0;

        pontoon.wait_healthy().await?;
        let new_primary = pontoon.leader()?.0;
        primary_changes += u32::from(new_primary != primary.id);
        progress!(
            "kill {n} of {}: killed node {}, writes resumed after {gap:.0} ms, node {new_primary} is the \
             primary",
            args.count,
            primary.id
        );
        gaps.push(gap);
    }

    tracker.stopping.store(true, Ordering::Relaxed);
    let mut lost = 0;
    let mut client = Client::connect(&target).await?;
    for (writer_id, writer) in writers.into_iter().enumerate() {
        let last = writer.await?;
        let stored = client.ask(&[b"GET", key(writer_id).as_bytes()]).await?;
        let stored = stored
            .as_bytes()
            .and_then(|b| std::str::from_utf8(b).ok()?.parse::<u64>().ok());
        if stored.unwrap_or(0) < last {
            lost += 1;
            progress!(
                "LOST WRITE: writer {writer_id} had {last} acknowledged, but its key holds {stored:?}"
            );
        }
    }

    let acknowledged = tracker.acknowledged.load(Ordering::Relaxed);
    let spread = Spread::of(gaps.iter().copied()).context("nothing was measured")?;
    print(
        args.io.output,
        || {
            format!(
                "Time from killing the primary of three nodes to the next acknowledged write: {} \
                 kills, {} writers\n\
                 median {:.0} ms, worst {:.0} ms, best {:.0} ms; the primary changed {primary_changes} \
                 times\n\
                 {acknowledged} writes acknowledged, {lost} writers lost a write\n\
                 heartbeat {} ms, election timeout {} to {} ms; {} cores",
                args.count,
                args.writers,
                spread.median,
                spread.max,
                spread.min,
                timeouts[0],
                timeouts[1],
                timeouts[2],
                cores(),
            )
        },
        || {
            json!({
                "count": args.count, "writers": args.writers, "median_ms": spread.median, "worst_ms": spread.max,
                "best_ms": spread.min, "gaps_ms": gaps, "another_led": primary_changes, "acknowledged": acknowledged,
                "writers_with_loss": lost, "heartbeat_ms": timeouts[0], "election_timeout_min_ms": timeouts[1],
                "election_timeout_max_ms": timeouts[2], "cores": cores(),
            })
        },
    );
    Ok(if lost == 0 {
        ExitStatus::Yes
    } else {
        ExitStatus::No
    })
}

fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

fn key(writer: usize) -> String {
    format!("failover:{writer}")
}

/// Writes increasing numbers to one key until stopped. Returns the last acknowledged number.
async fn run_writer(target: Target, writer: u32, tracker: Arc<WriteTracker>) -> u64 {
    let key = key(writer as usize);
    let mut client = None;
    let mut count = 0u64;
    let mut last = 0;

    while !tracker.stopping.load(Ordering::Relaxed) {
        let mut connected = match client.take() {
            Some(client) => client,
            None => match Client::connect(&target).await {
                Ok(client) => client,
                Err(_) => {
                    tokio::time::sleep(RECONNECT_DELAY).await;
                    continue;
                }
            },
        };

        count += 1;
        let sent = Instant::now();
        let text = count.to_string();
        // A failed write may or may not have taken effect, so it is not recorded. The writer then
        // reconnects.
        if connected
            .ask(&[b"SET", key.as_bytes(), text.as_bytes()])
            .await
            .is_ok()
        {
            last = count;
            tracker.record_ack(sent);
            client = Some(connected);
        }
    }
    last
}

/// The nodes' heartbeat interval and minimum and maximum election timeouts, in milliseconds.
fn timeouts(settings: &[(String, String)]) -> anyhow::Result<[u64; 3]> {
    let default = config::Node::default();
    let of = |name: &str, default: u64| match settings.iter().rev().find(|(key, _)| key == name) {
        None => Ok(default),
        Some((_, value)) => value
            .parse()
            .with_context(|| format!("--set {name}={value}")),
    };
    Ok([
        of("heartbeat_ms", default.heartbeat_ms)?,
        of("election_timeout_min_ms", default.election_timeout_min_ms)?,
        of("election_timeout_max_ms", default.election_timeout_max_ms)?,
    ])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_write_sent_after_the_kill_ends_the_gap() {
        let tracker = WriteTracker::default();
        let before = Instant::now();
        tracker.record_ack(before);
        assert_eq!(tracker.resumed_at(), None);

        let kill = Instant::now().max(before + Duration::from_nanos(1));
        tracker.record_kill(kill);
        tracker.record_ack(before);
        assert_eq!(tracker.resumed_at(), None, "it was in flight at the kill");

        tracker.record_ack(kill);
        let first = tracker.resumed_at().expect("sent after it");
        tracker.record_ack(kill + Duration::from_millis(1));
        assert_eq!(tracker.resumed_at(), Some(first));
    }

    #[test]
    fn the_timeouts_are_those_that_were_set() {
        let set = |k: &str, v: &str| (k.to_string(), v.to_string());
        let default = config::Node::default();
        let found = timeouts(&[set("heartbeat_ms", "50")]).unwrap();
        assert_eq!(
            found,
            [
                50,
                default.election_timeout_min_ms,
                default.election_timeout_max_ms
            ]
        );
        assert!(timeouts(&[set("heartbeat_ms", "fast")]).is_err());
    }
}
