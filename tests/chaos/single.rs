//! The runs that inject one fault at a time, and the conditions under which each passes.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::ensure;
use rand::rngs::StdRng;

use crate::cluster::Setup;
use crate::disk;
use crate::faults::Fault;
use crate::testbed::{Testbed, print_findings};

/// Faults that had no effect are retried until this many rounds have run in total. On a busy
/// machine, a failover may not happen in time.
const ROUNDS_MAX: u64 = 3;

/// The limits on the median and the longest write outage after the leader is killed.
const GAP_MEDIAN_MAX_MS: u64 = 1000;
const GAP_MAX_MS: u64 = 3000;

/// Returns the `faults` that this process can inject. Disk faults need root: without it they are
/// skipped, or cause an error in CI.
fn available_faults(faults: &[Fault]) -> anyhow::Result<Vec<Fault>> {
    if disk::can_mount() {
        return Ok(faults.to_vec());
    }
    ensure!(
        std::env::var("CI").as_deref() != Ok("true"),
        "disks of a node's own need root, and under CI nothing is skipped"
    );
    println!("SKIPPED: power cuts and full disks: they need root");
    Ok(faults
        .iter()
        .copied()
        .filter(|f| !f.needs_disks())
        .collect())
}

/// Runs rounds of faults for `minutes`, in random order. With 0 minutes, runs the faults once in
/// the given order.
pub(crate) fn run_rounds(
    bin: &Path,
    setup: &Setup,
    faults: &[Fault],
    minutes: u64,
    rng: &mut StdRng,
    keep: bool,
) -> anyhow::Result<()> {
    use rand::seq::SliceRandom;
    let mut faults = available_faults(faults)?;
    if faults.is_empty() {
        return Ok(());
    }

    let until = Instant::now() + Duration::from_secs(60 * minutes);
    let mut testbed = Testbed::open(bin, setup, disk::can_mount())?;
    let mut missed: BTreeMap<Fault, bool> = faults.iter().map(|f| (*f, true)).collect();
    loop {
        let mut order = faults.clone();
        if minutes > 0 {
            order.shuffle(rng);
        }

        println!("round {}", testbed.round + 1);
        let round = testbed.round(&order, rng);
        let failed = match &round {
            Ok((reports, findings)) => {
                print_findings(findings);
                for (fault, _) in reports.iter().filter(|report| report.1.effective) {
                    missed.insert(*fault, false);
                }
                !findings.violations.is_empty()
            }
            Err(_) => true,
        };

        if failed && keep {
            testbed.keep();
        }
        round?;
        ensure!(!failed, "the run is not clean");

        if Instant::now() >= until {
            faults.retain(|fault| missed[fault]);
            if faults.is_empty() || testbed.round >= ROUNDS_MAX {
                break;
            }
        }
    }

    let missed: Vec<Fault> = missed.into_iter().filter(|m| m.1).map(|m| m.0).collect();
    ensure!(missed.is_empty(), "these faults never struck: {missed:?}");
    testbed.cluster.stop()
}

/// Kills the leader `count` times, in rounds of ten on fresh keys.
pub(crate) fn run_kills(
    bin: &Path,
    setup: &Setup,
    count: usize,
    rng: &mut StdRng,
) -> anyhow::Result<()> {
    let mut testbed = Testbed::open(bin, setup, false)?;
    let mut gaps = Vec::new();
    let mut failovers = 0;
    let mut lost = 0;
    let mut violations = 0;
    let mut acknowledged = 0;
    let mut ineffective = 0;

    while gaps.len() < count {
        let n = (count - gaps.len()).min(10);
        let (reports, findings) = testbed.round(&vec![Fault::KillLeader; n], rng)?;
        print_findings(&findings);
        gaps.extend(
            reports
                .iter()
                .filter_map(|report| report.1.gap)
                .map(|g| g / 1_000_000),
        );
        failovers += reports
            .iter()
            .filter(|report| report.1.leader_changed)
            .count();
        ineffective += reports.iter().filter(|report| !report.1.effective).count();
        lost += findings.lost;
        acknowledged += findings.acknowledged;
        violations += findings.violations.len();
    }

    gaps.sort_unstable();
    let config = pontoon_config::Node::default();
    println!(
        "{count} kills of the leader: another node led afterwards in {failovers}; {lost} of {acknowledged} acknowledged writes lost; \
         from the kill to the next acknowledged write sent after it: median {} ms, worst {} ms \
         (heartbeat {} ms, election timeout {} to {} ms, {} cores)",
        gaps[gaps.len() / 2],
        gaps[gaps.len() - 1],
        config.heartbeat_ms,
        config.election_timeout_min_ms,
        config.election_timeout_max_ms,
        std::thread::available_parallelism()?
    );

    ensure!(violations == 0, "{violations} findings");
    ensure!(
        ineffective == 0,
        "{ineffective} kills met no write in flight"
    );
    ensure!(
        failovers * 10 >= count * 9,
        "another node led after only {failovers} of {count} kills"
    );
    ensure!(
        gaps[gaps.len() / 2] <= GAP_MEDIAN_MAX_MS && gaps[gaps.len() - 1] <= GAP_MAX_MS,
        "writes were to be acknowledged again after {GAP_MEDIAN_MAX_MS} ms in the median and {GAP_MAX_MS} ms at worst"
    );
    testbed.cluster.stop()
}

/// Pauses the leader `count` times, mostly for longer than its lease, in rounds of ten.
pub(crate) fn run_pauses(
    bin: &Path,
    setup: &Setup,
    count: usize,
    rng: &mut StdRng,
) -> anyhow::Result<()> {
    let mut testbed = Testbed::open(bin, setup, false)?;
    let mut done = 0;
    let mut failovers = 0;
    let mut violations = 0;

    while done < count {
        let n = (count - done).min(10);
        let (reports, findings) = testbed.round(&vec![Fault::PauseLease; n], rng)?;
        print_findings(&findings);
        done += n;
        failovers += reports
            .iter()
            .filter(|report| report.1.leader_changed)
            .count();
        violations += findings.violations.len();
    }

    println!(
        "{count} pauses of the leader with reads in its sockets; in {failovers} another node acknowledged writes meanwhile; {violations} findings"
    );
    ensure!(violations == 0, "{violations} findings");
    ensure!(
        failovers * 10 >= count * 9,
        "in only {failovers} of {count} pauses another node led"
    );
    testbed.cluster.stop()
}

/// Cuts the power of one, two or all nodes `count` times, in rounds of ten on fresh keys.
pub(crate) fn run_power_cuts(
    bin: &Path,
    setup: &Setup,
    count: usize,
    rng: &mut StdRng,
) -> anyhow::Result<()> {
    ensure!(disk::can_mount(), "power cuts need root");
    let setup = Setup {
        has_write_caches: true,
        ..setup.clone()
    };
    let mut testbed = Testbed::open(bin, &setup, true)?;
    let mut done = 0;
    let mut ineffective = 0;
    let mut lost = 0;
    let mut acknowledged = 0;
    let mut violations = 0;
    let mut nodes = [0; 3];

    while done < count {
        let n = (count - done).min(10);
        let (reports, findings) = testbed.round(&vec![Fault::CutAny; n], rng)?;
        print_findings(&findings);
        done += n;
        for (_, report) in &reports {
            nodes[report.victims.clamp(1, 3) - 1] += 1;
        }
        ineffective += reports.iter().filter(|report| !report.1.effective).count();
        lost += findings.lost;
        acknowledged += findings.acknowledged;
        violations += findings.violations.len();
    }

    println!(
        "{count} power cuts, {} of one node, {} of two, {} of all: {lost} of {acknowledged} acknowledged writes lost; {violations} findings",
        nodes[0], nodes[1], nodes[2]
    );

    ensure!(
        violations == 0 && lost == 0,
        "{violations} findings, {lost} lost"
    );
    ensure!(
        ineffective == 0,
        "{ineffective} cuts met no write in flight, or lost nothing"
    );
    ensure!(
        nodes.iter().all(|n| *n > 0) || count < 10,
        "not each number of nodes was cut off: {nodes:?}"
    );
    testbed.cluster.stop()
}
