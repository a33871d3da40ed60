//! The checks after the load has stopped: no acknowledged write is missing, the nodes agree, and
//! every history is linearizable. The data is read at the current leader, and again after all nodes
//! were killed and have recovered from their disks.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::process::Signal;

use pontoon_resp::Value;

use crate::client::{Client, Request, request};
use crate::cluster::{Cluster, signal, wait_for};
use crate::linearizability::{Verdict, check};
use crate::load::{Shared, value_of};
use crate::model::{Op, Reply};
use crate::order;

/// The results and statistics of the checks.
#[derive(Debug, Default)]
pub(crate) struct Findings {
    /// A description of each violation that was found. It is empty if the run passed.
    pub violations: Vec<String>,
    pub keys: usize,
    /// The number of keys that were used by at least [`CONTENDED_CLIENTS_MIN`] clients.
    pub contended: usize,
    pub operations: usize,
    pub acknowledged: usize,
    pub lost: usize,
    /// The longest time that checking one key's history took.
    pub slowest: Duration,
}

/// Minimum number of clients that must use a key for the key to count as contended.
const CONTENDED_CLIENTS_MIN: usize = 4;
/// Number of requests in one pipeline.
const PIPELINE: usize = 100;
/// The time limit for checking all histories, which grows by `CHECK_TIME_PER_OPERATION` for each
/// operation.
const CHECK_TIMEOUT: Duration = Duration::from_secs(60);
const CHECK_TIME_PER_OPERATION: Duration = Duration::from_micros(200);

/// Runs every check on a cluster whose load has stopped.
///
/// # Errors
/// Fails if the cluster does not recover or its data cannot be read. A consistency violation is not
/// an error: it is returned in [`Findings::violations`].
pub(crate) fn run_all(cluster: &Cluster, load: &Shared) -> anyhow::Result<Findings> {
    let mut findings = Findings::default();
    check_data_with_retry(
        cluster,
        load,
        "at the leader after the faults",
        &mut findings,
    )?;

    let nodes = cluster.service()?.nodes;
    for pid in nodes.iter().filter_map(|n| n.pid) {
        signal(pid, Signal::KILL);
    }
    wait_for("new processes", Duration::from_secs(30), || {
        let now = cluster.service().ok()?.nodes;
        let fresh =
            |n: &crate::cluster::Node| n.pid.is_some() && !nodes.iter().any(|o| o.pid == n.pid);
        now.iter().all(fresh).then_some(())
    })?;

    check_data_with_retry(
        cluster,
        load,
        "after all nodes were killed and restarted",
        &mut findings,
    )?;

    check_histories(load, &mut findings);
    findings.acknowledged = load.acknowledged();
    findings.violations.extend(load.take_violations());
    Ok(findings)
}

/// Fails unless every kind of operation succeeded at least once, because its checks would otherwise
/// pass trivially.
pub(crate) fn check_coverage(load: &Shared) -> anyhow::Result<()> {
    let (exchanges, audits) = load.transactions();
    let missing = match (exchanges, audits) {
        (0, _) => Some("exchange took place"),
        (_, 0) => Some("audit took place"),
        _ => load.counts().missing(),
    };
    match missing {
        Some(missing) => anyhow::bail!("no {missing}: nothing was tested of it"),
        None => Ok(()),
    }
}

/// Runs [`check_data`], and retries once after an error: on a busy machine, an election can close
/// the connection at any time.
fn check_data_with_retry(
    cluster: &Cluster,
    load: &Shared,
    when: &str,
    findings: &mut Findings,
) -> anyhow::Result<()> {
    match check_data(cluster, load, when, findings) {
        Err(error) => {
            println!("  {when}: once more: {error:#}");
            check_data(cluster, load, when, findings)
        }
        done => done,
    }
}

/// Reads all keys and checks them against the writes that the clients recorded. Also checks that
/// all nodes have the same digest (checksum of the data set).
fn check_data(
    cluster: &Cluster,
    load: &Shared,
    when: &str,
    findings: &mut Findings,
) -> anyhow::Result<()> {
    cluster.wait_healthy()?;
    let mut client = Client::connect(&cluster.endpoint()?, Duration::from_secs(20))?;

    let entries = load.entries();
    let gets = entries
        .iter()
        .map(|(key, _)| request([b"GET", key]))
        .collect();
    let mut lost = 0;
    for ((key, acknowledged), (value, _, _)) in
        entries.iter().zip(read_pipelined(&mut client, load, gets)?)
    {
        let held = value.as_bytes();
        let is_valid = match acknowledged {
            true => held == Some(key.as_slice()),
            false => value == Value::Null || held == Some(key.as_slice()),
        };
        if !is_valid {
            lost += usize::from(*acknowledged);
            let key = String::from_utf8_lossy(key);
            let text = format!(
                "{when}: {key} was {}, and holds {value:?}",
                if *acknowledged {
                    "acknowledged"
                } else {
                    "sent"
                }
            );
            if findings.violations.len() < 10 {
                findings.violations.push(text);
            }
        }
    }

    findings.lost = findings.lost.max(lost);
    if lost > 0 {
        findings
            .violations
            .push(format!("{when}: {lost} acknowledged writes are lost"));
    }

    let keys = load.keys.all();
    let gets = keys.iter().map(|key| key.get()).collect();
    for (key, (value, call, end)) in keys.iter().zip(read_pipelined(&mut client, load, gets)?) {
        match value_of(value.clone()) {
            Some(value) => key.record(200, Op::Get, Some(Reply::Read(value)), call, end),
            None => findings
                .violations
                .push(format!("{when}: a read of {} was told {value:?}", key.name)),
        }
    }

    load.check_audit(&client.call(&load.audit())?);
    findings
        .violations
        .extend(load.check_queue_and_stream(&mut client, when)?);

    // Retry, because `pontoon admin digest` fails while a node is lagging or unreachable.
    let digests = wait_for("digests", Duration::from_secs(60), || {
        cluster.admin(&["digest"]).ok()
    })?;
    if digests["same"] != true {
        findings
            .violations
            .push(format!("{when}: the nodes' digests differ: {digests}"));
    }
    Ok(())
}

/// Sends `gets` in pipelines. Returns each reply with the times at which its pipeline was sent and
/// completed.
fn read_pipelined(
    client: &mut Client,
    load: &Shared,
    gets: Vec<Request>,
) -> anyhow::Result<Vec<(Value, u64, u64)>> {
    let mut values = Vec::new();
    for gets in gets.chunks(PIPELINE) {
        let call = load.clock.now();
        let replies = client.call(gets)?;
        let end = load.clock.now();
        values.extend(replies.into_iter().map(|v| (v, call, end)));
    }
    Ok(values)
}

/// Checks each key's recorded operations for linearizability and for overly stale standby reads,
/// using all cores.
fn check_histories(load: &Shared, findings: &mut Findings) {
    let keys = load.keys.all();
    let operations: usize = keys.iter().map(|key| key.history().len()).sum();
    let deadline = Instant::now() + CHECK_TIMEOUT + CHECK_TIME_PER_OPERATION * operations as u32;
    let next = AtomicUsize::new(0);
    let violations = Mutex::new(Vec::new());
    let slowest = Mutex::new(Duration::ZERO);
    let cores = std::thread::available_parallelism().map_or(1, usize::from);

    std::thread::scope(|scope| {
        for _ in 0..cores {
            scope.spawn(|| {
                while let Some(key) = keys.get(next.fetch_add(1, SeqCst)) {
                    let history = key.history();
                    let started = Instant::now();
                    let text = match check(&history, deadline) {
                        Verdict::Linearizable => None,
                        Verdict::Undecided => {
                            Some(format!("{}: its history was not decided in time", key.name))
                        }
                        Verdict::Violation(v) => {
                            Some(describe_violation(&key.name, history.len(), &v))
                        }
                    };
                    let mut slowest = slowest.lock();
                    *slowest = started.elapsed().max(*slowest);

                    let stale_reads = order::check_staleness(
                        &history,
                        &key.standby_reads(),
                        load.staleness_limit,
                    );
                    let stale_reads = stale_reads
                        .into_iter()
                        .map(|w| format!("{}: {w}", key.name));
                    violations
                        .lock()
                        .extend(text.into_iter().chain(stale_reads));
                }
            });
        }
    });

    let contended = keys.iter().filter(|key| {
        let clients: BTreeSet<usize> = key.history().iter().map(|o| o.client).collect();
        clients.range(..load.clients).count() >= CONTENDED_CLIENTS_MIN
    });
    findings.keys = keys.len();
    findings.contended = contended.count();
    findings.operations = operations;
    findings.slowest = slowest.into_inner();
    findings.violations.extend(violations.into_inner());
}

fn describe_violation(name: &str, count: usize, v: &crate::linearizability::Violation) -> String {
    let held = v
        .held
        .as_deref()
        .map_or("nothing".into(), String::from_utf8_lossy);
    let tail: String = held
        .chars()
        .rev()
        .take(60)
        .collect::<Vec<_>>()
        .into_iter()
        .rev()
        .collect();

    let mut text = format!(
        "{name} is not linearizable: of {count} operations {} can be ordered, up to the value {tail}; then come (ms):",
        v.explained
    );
    for o in v.blocked.iter().take(12) {
        text.push_str(&format!("\n      {o}"));
    }
    text
}
