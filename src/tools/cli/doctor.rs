//! `pontoon doctor`: checks whether a host is fit to run a node, and suggests fixes.
//!
//! The host is inspected first (`Facts`); a pure function then derives the findings. Nothing is
//! changed, except for one temporary file in the data directory.

use std::fs::File;
use std::io::Write;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Context;
use indicatif::HumanBytes;
use serde::Serialize;
use serde_json::json;

use pontoon_config as config;
use pontoon_control::clock::{difference, disagrees};
use pontoon_term::{ExitStatus, Output, print};

/// Check whether this host is fit to run a node, and suggest fixes
///
/// Exits with 3 if a problem must be fixed.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pontoon doctor --data-dir /var/lib/pontoon --memory 4096
  pontoon doctor --data-dir /var/lib/pontoon --listen 0.0.0.0:6379 \\
      --listen 0.0.0.0:7379 --output json")]
pub(super) struct Args {
    /// Data directory of the node; disk latency is measured there, and cluster time is read
    /// from it
    #[arg(long, value_name = "DIR", default_value = ".")]
    data_dir: PathBuf,
    /// Memory of the node's plan, in MiB
    #[arg(long, value_name = "MB", default_value_t = 1024)]
    #[arg(value_parser = pontoon_common::input::mebibytes)]
    memory: u64,
    /// Address on which the node or a gateway will listen; repeat for more
    #[arg(long = "listen", value_name = "ADDR:PORT")]
    listens: Vec<SocketAddr>,
    /// Output format
    #[arg(long, value_enum, default_value_t)]
    output: Output,
}

/// The number of fdatasync calls that are timed to measure the disk's latency.
const SYNCS: usize = 64;
/// Thresholds for the p99 fdatasync latency, in microseconds. The disk is graded [`Grade::Note`]
/// above `SYNC_SLOW_US`, and [`Grade::Bad`] above `SYNC_BAD_US`.
const SYNC_SLOW_US: u64 = 10_000;
const SYNC_BAD_US: u64 = 100_000;
/// The recommended minimum `net.core.somaxconn`, so that many clients can reconnect at once.
const BACKLOG: u64 = 1024;

/// The severity of a finding.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
enum Grade {
    Good,
    /// A node would work, but the host could be improved.
    Note,
    /// The problem must be fixed.
    Bad,
}

/// The result of one check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
struct Finding {
    /// The subject of the check.
    what: &'static str,
    grade: Grade,
    /// The observed state.
    found: String,
    /// The suggested fix; empty if none is needed.
    fix: String,
}

/// The observed properties of the host. A field is `None` if it could not be determined.
#[derive(Debug, Clone)]
struct Facts {
    files: u64,
    /// Sync latencies in microseconds, in ascending order, or the error of the measurement.
    syncs: Result<Vec<u64>, String>,
    /// The data directory is on a memory file system.
    in_memory: bool,
    disk_free: Option<u64>,
    memory_available: Option<u64>,
    memory_total: Option<u64>,
    processors: usize,
    clock_synchronized: Option<bool>,
    clock_source: Option<String>,
    /// How far the wall clock is ahead of the cluster time of the node in the data directory.
    clock_skew_ms: Option<i64>,
    overcommit: Option<u64>,
    huge_pages: Option<String>,
    backlog: Option<u64>,
    swappiness: Option<u64>,
    outgoing_ports: Option<(u16, u16)>,
    /// Each listening address, with the error if it cannot be bound.
    listens: Vec<(SocketAddr, Option<String>)>,
}

pub(super) fn run(args: &Args) -> anyhow::Result<ExitStatus> {
    let dir = args
        .data_dir
        .canonicalize()
        .with_context(|| format!("cannot use the data directory {}", args.data_dir.display()))?;
    eprintln!("doctor: timing {SYNCS} syncs in {}", dir.display());
    let findings = evaluate(&inspect_host(&dir, &args.listens), args.memory);
    let worst = findings.iter().map(|f| f.grade).max();

    let text = || {
        let lines = findings.iter().map(|f| {
            let grade = match f.grade {
                Grade::Good => "good",
                Grade::Note => "note",
                Grade::Bad => "BAD ",
            };
            let fix = if f.fix.is_empty() {
                String::new()
            } else {
                format!("\n        {}", f.fix)
            };
            format!("{grade}  {}: {}{fix}", f.what, f.found)
        });
        lines.collect::<Vec<_>>().join("\n")
    };

    print(args.output, text, || json!(findings));
    Ok(match worst {
        Some(Grade::Bad) => ExitStatus::No,
        _ => ExitStatus::Yes,
    })
}

fn read_number<T: std::str::FromStr>(path: &str) -> Option<T> {
    std::fs::read_to_string(path).ok()?.trim().parse().ok()
}

fn inspect_host(dir: &Path, listens: &[SocketAddr]) -> Facts {
    let meminfo = std::fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let cgroup_limit = pontoon_common::memory::cgroup_limit().unwrap_or(u64::MAX);
    let memory = |name: &str| {
        let line = meminfo.lines().find(|l| l.starts_with(name))?;
        let kib: u64 = line.split_whitespace().nth(1)?.parse().ok()?;
        Some(cgroup_limit.min(kib << 10))
    };

    let disk = rustix::fs::statvfs(dir).ok();
    // The file system type, which is compared below with TMPFS_MAGIC and RAMFS_MAGIC of
    // linux/magic.h. These file systems sync instantly, but are not durable.
    let kind = rustix::fs::statfs(dir)
        .map(|s| s.f_type as u64)
        .unwrap_or(0);

    let huge = std::fs::read_to_string("/sys/kernel/mm/transparent_hugepage/enabled").ok();
    let chosen = |text: String| Some(text.split('[').nth(1)?.split(']').next()?.to_string());
    let range = std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").ok();
    let ports = |text: String| {
        let mut ends = text.split_whitespace().filter_map(|n| n.parse().ok());
        Some((ends.next()?, ends.next()?))
    };

    Facts {
        files: pontoon_common::rlimit::open_files_limit(),
        syncs: measure_syncs(dir).map_err(|e| e.to_string()),
        in_memory: [0x0102_1994, 0x8584_58f6].contains(&kind),
        disk_free: disk.map(|d| d.f_bavail * d.f_frsize),
        memory_available: memory("MemAvailable:"),
        memory_total: memory("MemTotal:"),
        processors: std::thread::available_parallelism().map_or(1, std::num::NonZero::get),
        clock_synchronized: clock_synchronized(),
        clock_source: std::fs::read_to_string(
            "/sys/devices/system/clocksource/clocksource0/current_clocksource",
        )
        .ok()
        .map(|t| t.trim().to_string()),
        clock_skew_ms: clock_skew_ms(dir),
        overcommit: read_number("/proc/sys/vm/overcommit_memory"),
        huge_pages: huge.and_then(chosen),
        backlog: read_number("/proc/sys/net/core/somaxconn"),
        swappiness: read_number("/proc/sys/vm/swappiness"),
        outgoing_ports: range.and_then(ports),
        listens: listens
            .iter()
            .map(|at| (*at, TcpListener::bind(at).err().map(|e| e.to_string())))
            .collect(),
    }
}

/// Compares the wall clock with the cluster time that a node has saved. `dir` may be its data
/// directory, or the directory of a node or a cluster that `pontoon cluster` runs.
fn clock_skew_ms(dir: &Path) -> Option<i64> {
    let children = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let nodes = children.filter(|child| child.file_name().to_string_lossy().starts_with("node-"));
    let candidates = [dir.to_path_buf(), dir.join("data")].into_iter();
    let candidates = candidates.chain(nodes.map(|node| node.path().join("data")));
    // Take the smallest skew, because a stopped node has missed any correction of cluster time
    // since it stopped.
    let skews = candidates.filter_map(|dir| pontoon_node::clock_anchor::skew_ms(&dir));
    skews.min_by_key(|skew| skew.unsigned_abs())
}

/// Whether a common time synchronization daemon is running, or has left its marker file.
fn clock_synchronized() -> Option<bool> {
    if Path::new("/run/systemd/timesync/synchronized").exists() {
        return Some(true);
    }
    let daemons = ["chronyd", "ntpd", "systemd-timesyn", "ptp4l", "openntpd"];
    let mut any = false;
    for entry in std::fs::read_dir("/proc").ok()?.flatten() {
        let name = std::fs::read_to_string(entry.path().join("comm")).unwrap_or_default();
        any |= daemons.contains(&name.trim());
    }
    Some(any)
}

/// Measures the latency of syncing sequential writes, as the write-ahead log makes them.
fn measure_syncs(dir: &Path) -> std::io::Result<Vec<u64>> {
    let path = dir.join(".pontoon-doctor");
    let mut latencies = Vec::with_capacity(SYNCS);
    let mut write = || -> std::io::Result<()> {
        let mut file = File::create(&path)?;
        file.set_len(1 << 20)?;
        file.sync_all()?;
        for _ in 0..SYNCS {
            file.write_all(&[0; 4096])?;
            let started = Instant::now();
            file.sync_data()?;
            latencies.push(started.elapsed().as_micros() as u64);
        }
        Ok(())
    };

    let result = write();
    let _ = std::fs::remove_file(&path);
    result?;
    latencies.sort_unstable();
    Ok(latencies)
}

fn good(what: &'static str, found: impl Into<String>) -> Finding {
    Finding {
        what,
        grade: Grade::Good,
        found: found.into(),
        fix: String::new(),
    }
}

fn problem(
    grade: Grade,
    what: &'static str,
    found: impl Into<String>,
    fix: impl Into<String>,
) -> Finding {
    Finding {
        what,
        grade,
        found: found.into(),
        fix: fix.into(),
    }
}

/// Evaluates the host for a node with `memory_mib` of memory.
fn evaluate(facts: &Facts, memory_mib: u64) -> Vec<Finding> {
    use Grade::{Bad, Note};
    let mut findings = Vec::new();

    let clients = config::maxclients(memory_mib);
    let needed = clients + config::open_files::OWN_FILES;
    let relayed = needed + clients;
    let raise = |files: u64| {
        format!(
            "run `ulimit -n {files}`, set LimitNOFILE={files} in the systemd unit, or raise \
             nofile in /etc/security/limits.conf"
        )
    };
    findings.push(match facts.files {
        limit if limit < needed => problem(
            Bad,
            "open files",
            format!("the limit is {limit}, but the plan's clients need {needed}"),
            raise(needed),
        ),
        limit if limit < relayed => problem(
            Note,
            "open files",
            format!(
                "the limit is {limit}, but a standby that forwards the plan's clients needs \
                 {relayed}"
            ),
            raise(relayed),
        ),
        limit => good(
            "open files",
            format!("the limit is {limit}; {relayed} needed"),
        ),
    });

    findings.push(disk(facts));
    let disk_needed = (memory_mib << 20).saturating_mul(3);
    findings.extend(facts.disk_free.map(|free| match free {
        free if free < disk_needed => problem(
            Note,
            "free disk",
            HumanBytes(free).to_string(),
            format!(
                "the log, the store and compaction can use up to {} with this plan",
                HumanBytes(disk_needed)
            ),
        ),
        free => good("free disk", HumanBytes(free).to_string()),
    }));

    if let (Some(available), Some(total)) = (facts.memory_available, facts.memory_total) {
        let wanted = memory_mib << 20;
        findings.push(match available {
            _ if total < wanted => problem(
                Bad,
                "memory",
                HumanBytes(total).to_string(),
                format!(
                    "the plan needs {}; choose a smaller plan or add memory",
                    HumanBytes(wanted)
                ),
            ),
            a if a < wanted => problem(
                Note,
                "memory",
                format!("{} of {} available", HumanBytes(a), HumanBytes(total)),
                format!(
                    "the plan needs {}; stop other processes to free memory",
                    HumanBytes(wanted)
                ),
            ),
            a => good(
                "memory",
                format!("{} of {} available", HumanBytes(a), HumanBytes(total)),
            ),
        });
    }

    findings.push(match facts.processors {
        1 => problem(
            Note,
            "processors",
            "1",
            "clients and replication share one CPU; use two or more",
        ),
        n => good("processors", n.to_string()),
    });

    findings.extend(facts.clock_synchronized.map(|is_synchronized| {
        if is_synchronized {
            good("clock", "time synchronization is running")
        } else {
            problem(
                Note,
                "clock",
                "no time synchronization detected",
                "run chrony or systemd-timesyncd: key expiry, backup times and certificates depend \
         on the clock",
            )
        }
    }));
    findings.extend(facts.clock_skew_ms.map(cluster_time));
    findings.extend(facts.clock_source.as_deref().map(|source| match source {
        "hpet" | "acpi_pm" | "jiffies" => problem(
            Note,
            "clock source",
            source,
            "this clock source is slow to read; use tsc or kvm-clock if available",
        ),
        source => good("clock source", source),
    }));

    findings.extend(facts.overcommit.map(|mode| match mode {
        2 => problem(
            Note,
            "vm.overcommit_memory",
            "2",
            "run `sysctl vm.overcommit_memory=0`, or allocations may fail while memory is still \
             free",
        ),
        mode => good("vm.overcommit_memory", mode.to_string()),
    }));
    findings.extend(facts.huge_pages.as_deref().map(|mode| match mode {
        "always" => problem(
            Note,
            "transparent huge pages",
            "always",
            "run `echo madvise > /sys/kernel/mm/transparent_hugepage/enabled`, or memory use grows \
         in steps of 2 MiB",
        ),
        mode => good("transparent huge pages", mode),
    }));

    findings.extend(facts.backlog.map(|backlog| match backlog {
        backlog if backlog < BACKLOG => problem(
            Note,
            "net.core.somaxconn",
            backlog.to_string(),
            format!(
                "run `sysctl net.core.somaxconn={BACKLOG}`, or connections are refused when many \
             clients reconnect at once"
            ),
        ),
        backlog => good("net.core.somaxconn", backlog.to_string()),
    }));
    findings.extend(facts.swappiness.filter(|s| *s > 60).map(|s| {
        problem(
            Note,
            "vm.swappiness",
            s.to_string(),
            "run `sysctl vm.swappiness=10`, or rarely used data is swapped to disk",
        )
    }));

    for (addr, refused) in &facts.listens {
        let taken = facts
            .outgoing_ports
            .filter(|(low, high)| (*low..=*high).contains(&addr.port()));
        findings.push(match (refused, taken) {
            (Some(reason), _) => problem(
                Bad,
                "listening",
                format!("{addr}: {reason}"),
                "stop the process that listens there, or choose another address",
            ),
            (None, Some((low, high))) => problem(
                Note,
                "listening",
                format!("{addr} is free, but in the ephemeral port range ({low} to {high})"),
                format!(
                    "run `sysctl net.ipv4.ip_local_reserved_ports={}` or choose another port: an \
                     outgoing connection could take this one during a restart",
                    addr.port()
                ),
            ),
            (None, None) => good("listening", format!("{addr} is free")),
        });
    }
    findings
}

fn cluster_time(skew_ms: i64) -> Finding {
    if !disagrees(skew_ms) {
        return good("cluster time", "agrees with this host's clock");
    }
    problem(
        Grade::Bad,
        "cluster time",
        format!("this host's clock is {} cluster time", difference(skew_ms)),
        "if the host's clock is wrong, synchronize it; otherwise run `pontoon admin correct-clock`",
    )
}

fn disk(facts: &Facts) -> Finding {
    use Grade::{Bad, Note};
    if facts.in_memory {
        let fix = "choose a directory on a disk: synchronous writes must survive a power failure";
        return problem(Bad, "disk", "the directory is in memory (tmpfs)", fix);
    }

    let latencies = match &facts.syncs {
        Ok(latencies) if !latencies.is_empty() => latencies,
        Ok(_) => return good("disk", "not measured"),
        Err(reason) => {
            return problem(
                Bad,
                "disk",
                reason.clone(),
                "the directory must be writable",
            );
        }
    };

    let percentile =
        |percent: usize| Duration::from_micros(latencies[(latencies.len() - 1) * percent / 100]);
    let found = format!(
        "sync latency is {:?} (median), {:?} (p99)",
        percentile(50),
        percentile(99)
    );
    match latencies[(latencies.len() - 1) * 99 / 100] {
        us if us > SYNC_BAD_US => problem(
            Bad,
            "disk",
            found,
            "every write waits for a sync; use another disk, or move other workloads off this one",
        ),
        us if us > SYNC_SLOW_US => problem(
            Note,
            "disk",
            found,
            "every write waits for a sync; an SSD with power-loss protection stays below 1 ms",
        ),
        _ => good("disk", found),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn healthy_host() -> Facts {
        Facts {
            files: 1 << 20,
            syncs: Ok(vec![300; SYNCS]),
            in_memory: false,
            disk_free: Some(100 << 30),
            memory_available: Some(8 << 30),
            memory_total: Some(16 << 30),
            processors: 4,
            clock_synchronized: Some(true),
            clock_source: Some("tsc".into()),
            clock_skew_ms: Some(3),
            overcommit: Some(0),
            huge_pages: Some("madvise".into()),
            backlog: Some(4096),
            swappiness: Some(60),
            outgoing_ports: Some((32_768, 60_999)),
            listens: vec![("127.0.0.1:6379".parse().unwrap(), None)],
        }
    }

    fn finding_for(facts: &Facts, what: &str) -> Finding {
        let all = evaluate(facts, 1024);
        all.into_iter().find(|f| f.what == what).unwrap()
    }

    #[test]
    fn a_healthy_host_has_no_problems() {
        let all = evaluate(&healthy_host(), 1024);
        assert!(all.iter().all(|f| f.grade == Grade::Good), "{all:?}");
        assert!(all.len() >= 11);
    }

    /// A change to a healthy host's facts, and the expected finding's subject, grade and fix.
    type Case = (fn(&mut Facts), &'static str, Grade, &'static str);

    #[test]
    fn each_problem_is_reported_with_its_fix() {
        let cases: [Case; 18] = [
            (
                |f| f.files = 1024,
                "open files",
                Grade::Bad,
                "ulimit -n 11056",
            ),
            (
                |f| f.files = 21_055,
                "open files",
                Grade::Note,
                "ulimit -n 21056",
            ),
            (|f| f.in_memory = true, "disk", Grade::Bad, "on a disk"),
            (
                |f| f.syncs = Err("Permission denied".into()),
                "disk",
                Grade::Bad,
                "writable",
            ),
            (
                |f| f.syncs = Ok(vec![20_000; SYNCS]),
                "disk",
                Grade::Note,
                "below 1 ms",
            ),
            (
                |f| f.syncs = Ok(vec![200_000; SYNCS]),
                "disk",
                Grade::Bad,
                "another disk",
            ),
            (
                |f| f.disk_free = Some(1 << 30),
                "free disk",
                Grade::Note,
                "3.00 GiB",
            ),
            (
                |f| f.memory_available = Some(1 << 20),
                "memory",
                Grade::Note,
                "stop other processes",
            ),
            (
                |f| f.memory_total = Some(1 << 20),
                "memory",
                Grade::Bad,
                "smaller plan",
            ),
            (
                |f| f.processors = 1,
                "processors",
                Grade::Note,
                "two or more",
            ),
            (
                |f| f.clock_synchronized = Some(false),
                "clock",
                Grade::Note,
                "chrony",
            ),
            (
                |f| f.clock_skew_ms = Some(-5000),
                "cluster time",
                Grade::Bad,
                "correct-clock",
            ),
            (
                |f| f.clock_source = Some("hpet".into()),
                "clock source",
                Grade::Note,
                "tsc",
            ),
            (
                |f| f.overcommit = Some(2),
                "vm.overcommit_memory",
                Grade::Note,
                "sysctl",
            ),
            (
                |f| f.huge_pages = Some("always".into()),
                "transparent huge pages",
                Grade::Note,
                "madvise",
            ),
            (
                |f| f.backlog = Some(128),
                "net.core.somaxconn",
                Grade::Note,
                "somaxconn=1024",
            ),
            (
                |f| f.listens[0].1 = Some("in use".into()),
                "listening",
                Grade::Bad,
                "another address",
            ),
            (
                |f| f.listens[0].0.set_port(40_000),
                "listening",
                Grade::Note,
                "reserved_ports=40000",
            ),
        ];

        for (change, what, grade, fix) in cases {
            let mut facts = healthy_host();
            change(&mut facts);
            let finding = finding_for(&facts, what);
            assert_eq!(finding.grade, grade, "{finding:?}");
            assert!(finding.fix.contains(fix), "{finding:?}");
        }
    }

    #[test]
    fn inspecting_the_host_leaves_no_files() {
        let dir = tempfile::tempdir().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let facts = inspect_host(dir.path(), &[listener.local_addr().unwrap()]);
        assert_eq!(facts.syncs.as_ref().map(Vec::len), Ok(SYNCS));
        assert!(facts.listens[0].1.is_some() && facts.files > 0);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
