//! Changes the number of shards, and meanwhile kills, suspends and switches over their primaries.
//!
//! Invariant: a fault lasts until its effect is seen, and the next one waits until every workload
//! has made progress. A slow machine thus tests the same things as a fast one.

use std::ops::Range;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use anyhow::{Context, ensure};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rustix::process::{Pid, Signal, kill_process};

use super::Run;
use super::client::{Client, Interrupted};
use super::service::{Node, SHARDS_MAX, Service, tag_of, wait_for};
use super::worker::{Progress, wait_for_steps};

const KEYS_MOVED: &str = "keys in moved slots";
const DISK_READS: &str = "reads from disk";
/// What every run must have measured.
pub(super) const EFFECTS: &[&str] = &[
    KEYS_MOVED,
    DISK_READS,
    Fault::Kill.effect(),
    Fault::Hang.effect(),
    Fault::Switchover.effect(),
    Fault::Outage.effect(),
];

/// How long writes are paused before a switchover.
const PAUSE_TIME: Duration = Duration::from_millis(500);
/// How long a shard stays down after its first request has failed.
const OUTAGE_TIME: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq)]
enum Fault {
    Kill,
    /// The primary is suspended until it has been replaced.
    Hang,
    /// Writes are paused first, so that the switchover meets waiting requests.
    Switchover,
    /// All nodes of the shard are suspended.
    Outage,
}

/// A change of the number of shards, and the faults that start during it, each with its shard.
pub(super) struct Stage {
    shards: u16,
    /// The time from the start of the first move to the first fault.
    delay: Duration,
    faults: Vec<(Fault, u16)>,
}

/// Chooses the stages of a round. The first two rounds, which are the short form, always hit both
/// shard 0 and another one.
pub(super) fn plan(round: u64, rng: &mut StdRng) -> Vec<Stage> {
    use Fault::{Hang, Kill, Outage, Switchover};

    let mut faults = [Kill, Hang, Switchover, Outage].map(|fault| (fault, rng.random_range(0..12)));
    faults.shuffle(rng);
    let other_count = [1, 2, 2, SHARDS_MAX][rng.random_range(0..4)];
    let stages = match round {
        0 => vec![
            (2, vec![(Switchover, 1), (Kill, 0)]),
            (3, vec![(Hang, 1), (Outage, 1)]),
        ],
        1 => vec![(3, vec![(Switchover, 1)])],
        // A service without shards leaves an outage to the client's timeout.
        _ if other_count == 1 => {
            faults.sort_by_key(|(fault, _)| *fault == Outage);
            vec![
                (1, faults[..2].to_vec()),
                (3, faults[2..3].to_vec()),
                (3, faults[3..].to_vec()),
            ]
        }
        _ => vec![
            (other_count, faults[..2].to_vec()),
            (3, faults[2..].to_vec()),
        ],
    };

    let to_stage = |(shards, faults)| Stage {
        shards,
        delay: Duration::from_millis(rng.random_range(0..800)),
        faults,
    };
    stages.into_iter().map(to_stage).collect()
}

impl Stage {
    pub(super) fn run(&self, run: &Run, workloads: &[Progress]) -> anyhow::Result<()> {
        let service = &run.service;
        let before = service.count();
        wait_for_steps(workloads)?;
        let leaving = count_keys(service, self.shards..before)?;

        run.log(&format!("resharding from {before} to {}", self.shards));
        let command = format!("dev reshard {} --observe 0 --force", self.shards);
        std::thread::scope(|scope| {
            let resharding = scope.spawn(|| wait_for("resharding", || service.manage(0, &command)));
            wait_for("a move", || {
                ensure!(
                    resharding.is_finished() || is_resharding(service),
                    "no slot is moving"
                );
                Ok(())
            })?;
            std::thread::sleep(self.delay);

            for (fault, choice) in &self.faults {
                // An outage shows only at a shard that has slots all the time.
                let is_outage = *fault == Fault::Outage;
                let candidates = if is_outage {
                    before.min(self.shards)
                } else {
                    service.count()
                };
                fault.inject(run, choice % candidates)?;
                wait_for_steps(workloads)?;
            }
            resharding.join().expect("resharding does not panic")
        })?;

        ensure!(
            service.count() == self.shards,
            "the number of shards has not changed"
        );
        let arrived = count_keys(service, before..self.shards)?;
        run.effects.add(KEYS_MOVED, leaving + arrived);
        run.log(&format!("the service has {} shards", self.shards));
        wait_for_steps(workloads)
    }
}

fn is_resharding(service: &Service) -> bool {
    matches!(service.figure(0, "cluster", "cluster_resharding:"), Ok(1))
}

fn count_keys(service: &Service, shards: Range<u16>) -> anyhow::Result<u64> {
    let count = |shard| wait_for("INFO", || service.figure(shard, "keyspace", "db0:keys="));
    shards.map(count).sum()
}

/// Counts the reads of the current primaries since the last call.
pub(super) fn count_disk_reads(run: &Run) -> anyhow::Result<()> {
    let service = &run.service;
    for shard in 0..service.count() {
        let reads = wait_for("INFO", || service.figure(shard, "tiering", "disk_reads:"))?;
        run.effects.add(DISK_READS, reads);
        wait_for("CONFIG RESETSTAT", || {
            service.inspect(shard)?.words(&["CONFIG", "RESETSTAT"])
        })?;
    }
    Ok(())
}

impl Fault {
    const fn effect(self) -> &'static str {
        match self {
            Fault::Kill => "killed primaries replaced",
            Fault::Hang => "hung primaries replaced",
            Fault::Switchover => "switchovers",
            Fault::Outage => "outages of a shard",
        }
    }

    fn inject(self, run: &Run, shard: u16) -> anyhow::Result<()> {
        let service = &run.service;
        service.wait_until_healthy()?;
        run.effects
            .add("faults during a move", is_resharding(service).into());
        run.log(&format!("{self:?} at shard {shard}"));

        run.fault_phase.fetch_add(1, SeqCst);
        match self {
            Fault::Outage => suspend_shard(run, shard)?,
            _ => self.replace_primary(service, shard)?,
        }
        service.wait_until_healthy()?;
        run.fault_phase.fetch_add(1, SeqCst);

        if shard >= service.count() {
            // The shard was removed meanwhile, so the fault may have had no effect.
            return self.inject(run, 0);
        }
        run.effects.add(self.effect(), 1);
        run.log(&format!("shard {shard} has recovered"));
        Ok(())
    }

    fn replace_primary(self, service: &Service, shard: u16) -> anyhow::Result<()> {
        // This is `None` once the shard has been removed.
        let primary = || {
            (shard < service.count())
                .then(|| service.node(shard, "primary"))
                .transpose()
        };
        let Some(old) = wait_for("a primary", primary)? else {
            return Ok(());
        };

        let _suspension = (self == Fault::Hang).then(|| Suspension::new(&old));
        if self == Fault::Kill {
            signal(&old, Signal::KILL);
        }

        wait_for("another primary", || {
            if self == Fault::Switchover && primary()?.as_ref() == Some(&old) {
                return switch_over(service, shard);
            }
            ensure!(
                primary()?.as_ref() != Some(&old),
                "node {} is still the primary",
                old.id
            );
            Ok(())
        })
    }
}

fn switch_over(service: &Service, shard: u16) -> anyhow::Result<()> {
    let standby = service.node(shard, "standby")?;
    let mut conn = service.inspect(shard)?;
    // The pause ends when the primary changes.
    conn.words(&["CLIENT", "PAUSE", "4000", "WRITE"])?;
    std::thread::sleep(PAUSE_TIME);

    service.manage(shard, &format!("admin transfer --to {}", standby.id))
}

/// Suspends a shard until a connection that was already using it gets an error or is closed.
fn suspend_shard(run: &Run, shard: u16) -> anyhow::Result<()> {
    let read = format!("GET {}probe", tag_of(shard));
    let mut client = wait_for("a read before the outage", || {
        let mut client = Client::connect(run, 2)?;
        client.call(&read)?;
        Ok(client)
    })?;

    let nodes = run.service.nodes(shard)?;
    let _suspensions: Vec<Suspension<'_>> = nodes.iter().map(Suspension::new).collect();
    let error = wait_for("the outage", || {
        client.call(&read).err().context("the shard still replies")
    })?;
    if !error.is::<Interrupted>() {
        run.report("requests for a hung shard", &error);
    }

    std::thread::sleep(OUTAGE_TIME);
    Ok(())
}

fn signal(node: &Node, signal: Signal) {
    // The node has already exited if its shard is being removed.
    if let Some(pid) = Pid::from_raw(node.pid) {
        let _ = kill_process(pid, signal);
    }
}

/// Keeps a node suspended until it is dropped.
struct Suspension<'a>(&'a Node);

impl<'a> Suspension<'a> {
    fn new(node: &'a Node) -> Self {
        signal(node, Signal::STOP);
        Suspension(node)
    }
}

impl Drop for Suspension<'_> {
    fn drop(&mut self) {
        signal(self.0, Signal::CONT);
    }
}
