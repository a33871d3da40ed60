//! The combined-fault run (`chaos storm`), which injects all kinds of fault concurrently, each from
//! its own thread. `nemesis.rs` implements the faults, and the testkit's `pace.rs` sets how many of
//! each kind are required.
//!
//! Besides failing on a violation, a run fails if it tested too little. That is the case if a kind
//! of fault took effect too rarely, if a variant of a fault never took effect in a long run, or if
//! most operations were not acknowledged.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::ensure;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};

use crate::checks;
use crate::cluster::{Cluster, Setup, retry};
use crate::load::{Load, Shared};
use crate::members::repair_membership;
use crate::multi_key;
use crate::nemesis::{Injector, injectors};
use crate::net::Net;
use crate::pace::{self, quota};
use crate::testbed::{Testbed, print_findings};

/// A run of at least this many minutes must inject every variant of every kind of fault.
const LONG_RUN_MINUTES: usize = 10;
/// Minimum number of operations that must be checked for linearizability, per planned minute of the
/// run.
const CHECKED_OPS_PER_MINUTE: usize = 10_000;
/// The number of clients whose operations are checked for linearizability. Many are needed to reach
/// `CHECKED_OPS_PER_MINUTE`, because each waits for its reply and the cluster is often unavailable.
const CLIENTS: usize = 36;
/// On a slow machine, a run continues until it has reached the required numbers of faults and
/// operations, for at most this many times its planned length.
const EXTENSION_FACTOR: u32 = 3;
/// How long the cluster may take to recover after the last fault.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);
/// A node setting that makes log segments small, so that some are rotated and purged during the
/// run.
const SEGMENT_SETTING: &str = "log_segment_bytes=4194304";

/// The parameters of a combined-fault run.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Plan {
    pub business: bool,
    pub linearizable: bool,
    pub minutes: u64,
}

impl Plan {
    /// The name of the service plan, for `pontoon dev`.
    pub(crate) fn name(&self) -> &'static str {
        if self.business { "business" } else { "premium" }
    }
}

/// The number of injected faults that had their intended effect, by kind and variant.
type FaultCounts = BTreeMap<&'static str, BTreeMap<&'static str, usize>>;

/// The state that all fault threads share.
pub(crate) struct Nemesis<'a> {
    pub cluster: &'a Cluster,
    pub net: &'a Net,
    pub load: &'a Shared,
    pub plan: Plan,
    started: Instant,
    planned_end: Instant,
    /// The time at which the run stops even if it has had too few faults or operations.
    deadline: Instant,
    /// A lock that allows only one fault at a time to change the cluster's membership.
    pub members: Mutex<()>,
    /// A lock that allows only one fault at a time to have iptables rules installed.
    pub firewall: Mutex<()>,
    fault_counts: Mutex<FaultCounts>,
    /// For each kind of fault, the number of attempts that failed or had no effect, and the reason
    /// for the latest one.
    failed: Mutex<BTreeMap<&'static str, (usize, String)>>,
}

/// Starts a cluster, injects all kinds of fault concurrently under load, and then checks the data
/// and the clients' histories.
///
/// # Errors
/// Fails if a check finds a violation, or if the run had too few faults or operations.
pub(crate) fn run(
    bin: &Path,
    other: Option<&Path>,
    mut setup: Setup,
    plan: Plan,
    rng: &mut StdRng,
    keep: bool,
) -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let net = Net::create(bin, other, dir.path())?;
    setup.program = Some(net.programs[0].wrapper.clone());
    setup.settings.insert(0, SEGMENT_SETTING.into());

    let mut staleness_limit = multi_key::STALENESS_LIMIT;
    if plan.linearizable {
        setup.settings.push("standby_reads=linearizable".into());
        staleness_limit = Duration::ZERO;
    }

    println!("{plan:?}");
    let mut testbed = Testbed::open(bin, &setup, false)?;
    let result = run_faults(&testbed.cluster, &net, plan, staleness_limit, rng);
    if result.is_err() && keep {
        testbed.keep();
    }
    result?;
    testbed.cluster.stop()
}

fn run_faults(
    cluster: &Cluster,
    net: &Net,
    plan: Plan,
    staleness_limit: Duration,
    rng: &mut StdRng,
) -> anyhow::Result<()> {
    let mut load = Load::start(
        &cluster.dir,
        "storm",
        CLIENTS,
        staleness_limit,
        rng.random(),
    )?;
    let started = Instant::now();
    let length = Duration::from_secs(60 * plan.minutes);
    let nemesis = Nemesis {
        cluster,
        net,
        load: &load.shared,
        plan,
        started,
        planned_end: started + length,
        deadline: started + length * EXTENSION_FACTOR,
        members: Mutex::default(),
        firewall: Mutex::default(),
        fault_counts: Mutex::default(),
        failed: Mutex::default(),
    };

    std::thread::scope(|scope| {
        for injector in injectors(plan) {
            let mut rng = StdRng::seed_from_u64(rng.random());
            let nemesis = &nemesis;
            scope.spawn(move || nemesis.run_injector(&injector, &mut rng));
        }
        scope.spawn(|| nemesis.report_progress());
    });
    let lasted = started.elapsed();
    net.set(&[], &[])?;

    let fault_counts = nemesis.fault_counts.into_inner();
    let failed = nemesis.failed.into_inner();
    for (kind, counts) in &fault_counts {
        let total: usize = counts.values().sum();
        println!("  {kind}: {total} strikes: {counts:?}");
    }
    for (what, (count, last_reason)) in failed {
        println!("  {count} times no {what}, at last: {last_reason}");
    }
    let rarest = injectors(plan)
        .iter()
        .map(|t| total_injected(&fault_counts, t.kind))
        .min();
    let (operations, answered) = load.shared.operations();

    let recovery_started = Instant::now();
    wait_recovered(cluster)?;
    println!(
        "  whole again after {} ms",
        recovery_started.elapsed().as_millis()
    );
    let now = load.shared.clock.now();
    load.shared.wait_ack_after(now, RECOVERY_TIMEOUT)?;
    load.stop();

    let findings = checks::run_all(cluster, &load.shared)?;
    print_findings(&findings);
    let counts = load.shared.counts();
    println!(
        "storm of {} minutes that lasted {} s, {}, standby reads {}: each fault {} times or more; \
         {operations} operations, {answered} acknowledged ({} %); {} in histories; {} acknowledged writes, {} lost; {counts:?}; \
         longest time without an acknowledged write {} ms; {} findings",
        plan.minutes,
        lasted.as_secs(),
        if plan.business {
            "two data nodes and a witness"
        } else {
            "three data nodes"
        },
        if plan.linearizable {
            "linearizable"
        } else {
            "at most 1 s stale"
        },
        rarest.unwrap_or(0),
        answered * 100 / operations.max(1),
        findings.operations,
        findings.acknowledged,
        findings.lost,
        load.shared.longest_outage(0) / 1_000_000,
        findings.violations.len()
    );

    ensure!(
        findings.violations.is_empty() && findings.lost == 0,
        "the run is not clean"
    );
    checks::check_coverage(&load.shared)?;

    let unmet_quotas = unmet_quotas(&fault_counts, plan);
    ensure!(unmet_quotas.is_empty(), "{}", unmet_quotas.join("; "));
    ensure!(
        answered * 2 >= operations,
        "most operations were not acknowledged"
    );
    ensure!(
        findings.operations >= CHECKED_OPS_PER_MINUTE * plan.minutes as usize,
        "too few operations to check"
    );
    ensure!(
        findings.contended * 2 >= findings.keys,
        "only {} of {} keys were contended",
        findings.contended,
        findings.keys
    );
    Ok(())
}

/// Returns the number of faults of this kind that had their intended effect.
fn total_injected(fault_counts: &FaultCounts, kind: &str) -> usize {
    let counts = fault_counts.get(kind).into_iter();
    counts.flat_map(BTreeMap::values).sum()
}

/// Returns a message for each kind of fault that took effect too rarely. In a long run, it also
/// reports a variant that never took effect.
fn unmet_quotas(fault_counts: &FaultCounts, plan: Plan) -> Vec<String> {
    let minutes = plan.minutes as usize;
    let mut unmet_quotas = Vec::new();
    for Injector { kind, variants, .. } in injectors(plan) {
        let total = total_injected(fault_counts, kind);
        if total < quota(minutes) {
            unmet_quotas.push(format!("{kind} struck only {total} times"));
        }
        let counts = fault_counts.get(kind).cloned().unwrap_or_default();
        let mut variants = variants.into_iter();
        let never = variants.find(|n| minutes >= LONG_RUN_MINUTES && !counts.contains_key(n));
        unmet_quotas.extend(never.map(|never| format!("{kind} never struck as: {never}")));
    }
    unmet_quotas
}

/// Completes any interrupted membership change, and waits until the cluster is healthy.
fn wait_recovered(cluster: &Cluster) -> anyhow::Result<()> {
    retry("a calm cluster", RECOVERY_TIMEOUT, || {
        repair_membership(cluster)
    })?;
    cluster.wait_healthy().map(drop)
}

impl<'a> Nemesis<'a> {
    pub(crate) fn is_over(&self) -> bool {
        let now = Instant::now();
        now >= self.deadline || now >= self.planned_end && self.quotas_met()
    }

    /// Whether the run has checked enough operations and injected enough faults.
    fn quotas_met(&self) -> bool {
        self.recorded_operations() >= CHECKED_OPS_PER_MINUTE * self.plan.minutes as usize
            && unmet_quotas(&self.fault_counts.lock(), self.plan).is_empty()
    }

    fn recorded_operations(&self) -> usize {
        self.load.keys.all().iter().map(|t| t.history_len()).sum()
    }

    /// Repeatedly injects one kind of fault until the run is over. It cycles through the fault's
    /// variants, and shuffles them for each round.
    fn run_injector(&self, injector: &Injector<'a>, rng: &mut StdRng) {
        let kind = injector.kind;
        let mut round = Vec::new();
        while !self.is_over() {
            if round.is_empty() {
                round.clone_from(&injector.variants);
                round.shuffle(rng);
            }

            let variant = round.pop().unwrap_or_default();
            let missed = match (injector.inject)(self, variant, rng) {
                Ok(Some(what)) => {
                    let mut fault_counts = self.fault_counts.lock();
                    *fault_counts
                        .entry(kind)
                        .or_default()
                        .entry(what)
                        .or_default() += 1;
                    None
                }
                // The end of the run interrupted the fault.
                Ok(None) if self.is_over() => None,
                Ok(None) => Some(format!("{variant}: it hit nothing")),
                Err(error) => Some(format!("{variant}: {error:#}")),
            };

            if let Some(why) = missed {
                let mut failed = self.failed.lock();
                let entry = failed.entry(kind).or_default();
                *entry = (entry.0 + 1, why);
            }

            // If this variant has never taken effect, queue it again at the end of the round.
            let fault_counts = self.fault_counts.lock();
            if !fault_counts
                .get(kind)
                .is_some_and(|t| t.contains_key(variant))
            {
                round.insert(0, variant);
            }
            let injected = total_injected(&fault_counts, kind);
            drop(fault_counts);

            let normal_ms = rng.random_range(injector.pause_ms.clone());
            let minutes = self.plan.minutes as usize;
            self.sleep_ms(pace::pause_ms(
                normal_ms,
                injected,
                self.started.elapsed(),
                minutes,
            ));
        }
    }

    /// Sleeps, but returns early if the run is over.
    pub(crate) fn sleep_ms(&self, ms: u64) {
        let end = Instant::now() + Duration::from_millis(ms);
        while !self.is_over() {
            let left = end.saturating_duration_since(Instant::now());
            if left.is_zero() {
                break;
            }
            std::thread::sleep(left.min(Duration::from_millis(100)));
        }
    }

    /// Prints the progress every ten seconds.
    fn report_progress(&self) {
        while !self.is_over() {
            self.sleep_ms(10_000);
            let (operations, answered) = self.load.operations();
            let history_len = self.recorded_operations();
            let fault_counts = self.fault_counts.lock();
            let counts: usize = fault_counts.values().flat_map(BTreeMap::values).sum();
            println!(
                "  {} s: {operations} operations, {answered} acknowledged, {history_len} in histories, {counts} strikes",
                self.started.elapsed().as_secs()
            );
            if Instant::now() >= self.planned_end {
                for quota in unmet_quotas(&fault_counts, self.plan) {
                    println!("    {quota}");
                }
            }
        }
    }
}
