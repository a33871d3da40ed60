//! Validates the chaos tests by enabling deliberate bugs in the server. Each bug must be detected
//! under the faults listed for it.
//!
//! As a control, each run is repeated with the same faults and failpoint but without the bug, and
//! must then find no violation.

use std::path::Path;

use anyhow::ensure;
use rand::rngs::StdRng;

use crate::cluster::Setup;
use crate::disk;
use crate::faults::Fault;
use crate::testbed::{Testbed, print_findings};

/// An injected bug, and the faults that expose it.
struct Case {
    bug: &'static str,
    failpoint: Option<&'static str>,
    faults: &'static [Fault],
    /// The bug counts as caught only if a violation's message contains one of these texts.
    findings: &'static [&'static str],
    /// The number of rounds within which the bug must be caught.
    rounds: usize,
}

const CASES: [Case; 6] = [
    Case {
        bug: "reply-before-sync",
        failpoint: None,
        faults: &[Fault::CutAll],
        findings: &["acknowledged writes are lost"],
        // A cut that closely follows any node's late sync may lose nothing.
        rounds: 10,
    },
    Case {
        bug: "stale-read-after-pause",
        failpoint: None,
        faults: &[Fault::PauseLong],
        findings: &["is not linearizable"],
        rounds: 3,
    },
    Case {
        bug: "apply-twice",
        failpoint: None,
        faults: &[Fault::Transfer],
        findings: &["is not linearizable"],
        rounds: 1,
    },
    Case {
        bug: "apply-over-gap",
        failpoint: Some("refused-proposal"),
        faults: &[Fault::KillLeader, Fault::KillLeader],
        // With this bug, only the second of two dependent writes takes effect. That shows in
        // transfers that share an account, or in appends to one string.
        findings: &["together instead of", "is not linearizable"],
        // Many rounds are needed: the failpoint refuses few batches per round, and the bug shows
        // only if the next batch depends on a refused one.
        rounds: 15,
    },
    Case {
        bug: "skip-undo",
        failpoint: None,
        faults: &[Fault::HoldAndDepose],
        findings: &["digests differ"],
        rounds: 3,
    },
    Case {
        bug: "early-execution",
        failpoint: Some("slow-apply"),
        // No node is restarted: one that has run early finds its store damaged, and refuses to
        // start.
        faults: &[Fault::Transfer, Fault::Transfer],
        findings: &["is not linearizable"],
        // The bug shows only if a command arrives before the new primary has applied its log.
        rounds: 10,
    },
];

/// Tests the bugs in `only`, or all if it is empty.
///
/// # Errors
/// Fails if an injected bug is not detected, or if the control run without the bug finds a
/// violation.
pub(crate) fn run(
    bin: &Path,
    setup: &Setup,
    only: &[String],
    rng: &mut StdRng,
) -> anyhow::Result<()> {
    ensure!(
        cfg!(feature = "planted-bugs"),
        "built without the feature planted-bugs: there is nothing to catch"
    );
    for name in only {
        ensure!(
            CASES.iter().any(|c| c.bug == name),
            "no bug is called {name}"
        );
    }

    let mut failed = Vec::new();
    for case in CASES
        .iter()
        .filter(|c| only.is_empty() || only.iter().any(|o| o == c.bug))
    {
        let disks = case
            .faults
            .iter()
            .any(|f| matches!(f, Fault::CutAll | Fault::CutLeader));
        if disks && !disk::can_mount() {
            ensure!(
                std::env::var("CI").as_deref() != Ok("true"),
                "{} needs root",
                case.bug
            );
            println!("SKIPPED: {}: power cuts need root", case.bug);
            continue;
        }

        println!("{}: planted", case.bug);
        let rounds = match run_rounds(bin, setup, case, Some(case.bug), disks, case.rounds, rng) {
            Ok((true, rounds)) => rounds,
            Ok((false, rounds)) => {
                failed.push(format!("{} was not caught", case.bug));
                rounds
            }
            Err(e) => {
                failed.push(format!("{} was not caught: {e:#}", case.bug));
                1
            }
        };

        println!("{}: not planted", case.bug);
        let (found, _) = run_rounds(bin, setup, case, None, disks, rounds, rng)?;
        if found {
            failed.push(format!("something was found without {}", case.bug));
        }
    }

    ensure!(failed.is_empty(), "{}", failed.join("; "));
    Ok(())
}

/// Runs rounds until a violation is found, up to `rounds_max`. Returns whether a violation was
/// found, and the number of rounds that ran.
fn run_rounds(
    bin: &Path,
    setup: &Setup,
    case: &Case,
    bug: Option<&'static str>,
    disks: bool,
    rounds_max: usize,
    rng: &mut StdRng,
) -> anyhow::Result<(bool, usize)> {
    let setup = Setup {
        bug,
        failpoint: case.failpoint,
        has_write_caches: true,
        ..setup.clone()
    };
    let mut testbed = Testbed::open(bin, &setup, disks)?;
    if let Some(disks) = &testbed.disks {
        // A bug that skips syncs could also lose the entries that form the cluster. No node would
        // then lead again, and no check could find the lost writes.
        disks.sync()?;
    }

    for round in 1..=rounds_max {
        // A cluster that fails to recover is an error, and does not count as catching the bug.
        let (reports, found) = testbed.round(case.faults, rng)?;
        print_findings(&found);
        ensure!(
            reports.iter().all(|s| s.1.effective),
            "the fault did not strike"
        );
        if found
            .violations
            .iter()
            .any(|w| bug.is_none() || case.findings.iter().any(|f| w.contains(f)))
        {
            return Ok((true, round));
        }
    }

    testbed.cluster.stop()?;
    Ok((false, rounds_max))
}
