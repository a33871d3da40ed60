//! Sets up a cluster with its temporary directory and disks, and runs test rounds on it. A round
//! starts a load, injects faults one at a time, and checks the results.

use std::path::Path;
use std::time::Duration;

use anyhow::Context;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::checks::{self, Findings};
use crate::cluster::{self, Cluster, Setup};
use crate::disk::Disks;
use crate::faults::{Fault, FaultInjector, FaultReport};
use crate::load::{self, Load};
use crate::multi_key;

/// A cluster in a temporary directory. The order of the fields matters: dropping stops the
/// processes, then unmounts the disks, then removes the files.
pub(crate) struct Testbed {
    pub cluster: Cluster,
    pub disks: Option<Disks>,
    pub round: u64,
    dir: Option<tempfile::TempDir>,
}

impl Testbed {
    pub(crate) fn open(bin: &Path, setup: &Setup, with_disks: bool) -> anyhow::Result<Testbed> {
        let dir = tempfile::Builder::new()
            .prefix("pontoon-chaos-")
            .tempdir()?;
        let home = dir.path().join("cluster");
        std::fs::create_dir_all(&home)?;

        let disks = if with_disks {
            Some(Disks::create(&home, dir.path(), 3, setup.has_write_caches)?)
        } else {
            None
        };
        let cluster = Cluster::start(bin, &home, setup)?;
        Ok(Testbed {
            cluster,
            disks,
            round: 0,
            dir: Some(dir),
        })
    }

    /// Starts a load, injects `faults` in order, and runs the checks.
    pub(crate) fn round(
        &mut self,
        faults: &[Fault],
        rng: &mut StdRng,
    ) -> anyhow::Result<(Vec<(Fault, FaultReport)>, Findings)> {
        self.round += 1;
        let prefix = format!("r{}", self.round);
        let mut load = Load::start(
            &self.cluster.dir,
            &prefix,
            load::CLIENTS,
            multi_key::STALENESS_LIMIT,
            rng.random(),
        )?;

        let mut reports = Vec::new();
        {
            let mut injector = FaultInjector {
                cluster: &self.cluster,
                load: &load.shared,
                disks: self.disks.as_ref(),
                rng: StdRng::seed_from_u64(rng.random()),
            };
            for fault in faults {
                // Let the load run between faults, so that each one interrupts real activity.
                let enough = load.shared.acknowledged() + 300;
                cluster::wait_for("load", Duration::from_secs(30), || {
                    (load.shared.acknowledged() >= enough).then_some(())
                })
                .with_context(|| format!("before {fault:?}"))?;

                let report = fault
                    .inject(&mut injector)
                    .with_context(|| format!("{fault:?}"))?;
                println!("  {}", describe_fault(&report));
                reports.push((*fault, report));
            }
        }

        load.stop();
        let findings = checks::run_all(&self.cluster, &load.shared)?;
        checks::check_coverage(&load.shared)?;
        Ok((reports, findings))
    }

    /// Keeps the directory from being removed, and prints its path.
    pub(crate) fn keep(&mut self) {
        if let Some(dir) = self.dir.take() {
            println!("  kept: {}", dir.keep().display());
        }
    }
}

fn describe_fault(report: &FaultReport) -> String {
    let ms = |t: u64| t / 1_000_000;
    let gap = report.gap.map_or(String::new(), |g| {
        format!("; next acknowledged write after {} ms", ms(g))
    });
    format!(
        "{}{}: {} writes in flight, {}{gap}; longest time without one {} ms",
        if report.effective {
            ""
        } else {
            "DID NOT STRIKE: "
        },
        report.description,
        report.in_flight,
        if report.leader_changed {
            "another node leads"
        } else {
            "the same node leads"
        },
        ms(report.longest_outage)
    )
}

pub(crate) fn print_findings(findings: &Findings) {
    println!(
        "  {} keys, {} of them contended, {} operations, {} acknowledged writes, {} lost; the slowest history took {} ms",
        findings.keys,
        findings.contended,
        findings.operations,
        findings.acknowledged,
        findings.lost,
        findings.slowest.as_millis()
    );

    for violation in findings.violations.iter().take(10) {
        println!("  WRONG: {violation}");
    }
    if findings.violations.len() > 10 {
        println!("  and {} more", findings.violations.len() - 10);
    }
}
