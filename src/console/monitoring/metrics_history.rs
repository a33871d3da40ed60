//! Samples a service's metrics every few seconds from the primary's INFO output. `metric` defines
//! the series, and `store` keeps their history.
//!
//! Invariant: a sample that takes longer than `SAMPLE_TIMEOUT` is skipped, so a slow primary cannot
//! block the caller for longer than that.

pub mod metric;
pub(crate) mod store;
pub(crate) mod total;
mod unapplied;

use std::collections::HashMap;
use std::time::{Duration, Instant};

use serde::Serialize;
use utoipa::ToSchema;

use pontoon_admin_client::resp_client::AdminSession;
use pontoon_console_provisioning::now_ms;
use pontoon_console_provisioning::provider::{DeployedNode, Deployment};
use pontoon_control::clock::ClockStatus;
use pontoon_control::durability::DurabilityStatus;
use pontoon_control::http;
use pontoon_control::tiering::TieringStatus;
use pontoon_net::tls::peer::Credentials;
use pontoon_resp::Value;

use metric::Reading;
pub use metric::{Metric, Metrics, Range, Series, Unit};
use unapplied::UnappliedChanges;

/// How often the primary is sampled.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// The timeout for one sample.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(1);
/// The commands that the console itself sends regularly, as named in `INFO commandstats`.
const CONSOLE_COMMANDS: [&str; 6] = [
    "info:",
    "latency|histogram:",
    "debug:",
    "acl|list:",
    "acl|getuser:",
    "config|get:",
];
/// Number of commands sent to take one sample. The primary counts them like client commands, so
/// they are subtracted from the command rate.
const COMMANDS_PER_SAMPLE: f64 = 2.0;

/// A service's metrics at one point in time.
#[derive(Debug, Clone, PartialEq, Serialize, ToSchema)]
pub struct Sample {
    /// The time of the sample, in Unix milliseconds.
    pub at_ms: i64,
    /// Commands per second.
    pub operations: f64,
    /// Median execution time of the most frequent command since the last sample, in microseconds.
    pub p50_us: f64,
    /// The 99th percentile of that execution time, in microseconds.
    pub p99_us: f64,
    /// Memory used by the data, in bytes.
    pub used_memory: u64,
    /// The memory limit, in bytes.
    pub maxmemory: u64,
    /// The fraction of key lookups that found a key, from 0 to 1.
    pub hit_rate: f64,
    /// Connected clients.
    pub clients: u64,
    /// Replication lag of the slowest standby, in log entries.
    pub lag: u64,
}

/// A cumulative latency histogram: ascending upper bounds in microseconds, each with the number of
/// calls at or below it since the node started.
type Histogram = Vec<(u64, u64)>;

/// A primary's INFO fields and latency histograms at one moment.
struct Snapshot {
    at: Instant,
    /// The INFO fields that have numeric values, by name.
    fields: HashMap<String, f64>,
    /// The most frequent command.
    top_command: String,
    /// The execution times of `top_command`.
    executions: Histogram,
    /// The histogram of commit times; empty if the node's release does not report them.
    commits: Histogram,
}

impl Snapshot {
    /// Parses the output of INFO. Returns `None` if `info` is anything else.
    fn parse(at: Instant, info: &str, executions: Histogram) -> Option<Snapshot> {
        let lines = || info.lines().filter_map(|line| line.split_once(':'));
        let number = |(name, value): (&str, &str)| {
            let value = value.trim().trim_end_matches('%').parse::<f64>().ok();
            Some((name.to_string(), value.filter(|v| v.is_finite())?))
        };
        let commits = lines().find(|(name, _)| *name == "commit_histogram_usec");
        let snapshot = Snapshot {
            at,
            fields: lines().filter_map(number).collect(),
            top_command: top_command(info).to_string(),
            executions,
            commits: commits.map_or_else(Vec::new, |(_, rows)| parse_commit_histogram(rows)),
        };
        snapshot.field("total_commands_processed")?;
        Some(snapshot)
    }

    fn field(&self, name: &str) -> Option<f64> {
        self.fields.get(name).copied()
    }

    fn sum(&self, names: &[&str]) -> Option<f64> {
        names.iter().map(|name| self.field(name)).sum()
    }

    /// Computes the metrics for the period between `before` and this snapshot.
    fn since(&self, before: &Snapshot, lag: u64) -> (Sample, Reading) {
        let seconds = self.at.duration_since(before.at).as_secs_f64().max(0.001);
        // Clamp the difference at zero, because CONFIG RESETSTAT resets the counters.
        let increase = |names: &[&str]| Some((self.sum(names)? - before.sum(names)?).max(0.0));
        let commands = increase(&["total_commands_processed"]).unwrap_or(0.0);
        let hits = increase(&["keyspace_hits"]).unwrap_or(0.0);
        let lookups = hits + increase(&["keyspace_misses"]).unwrap_or(0.0);
        let executions: &[(u64, u64)] = if before.top_command == self.top_command {
            &before.executions
        } else {
            &[]
        };

        let gauge = |name: &str| self.field(name).unwrap_or(0.0) as u64;
        let sample = Sample {
            at_ms: now_ms(),
            operations: commands / seconds,
            p50_us: latency(executions, &self.executions, 0.5),
            p99_us: latency(executions, &self.executions, 0.99),
            used_memory: gauge("used_memory"),
            maxmemory: gauge("maxmemory"),
            hit_rate: if lookups > 0.0 { hits / lookups } else { 0.0 },
            // The sampler's own session is not a client.
            clients: gauge("connected_clients").saturating_sub(1),
            lag,
        };

        let rate = |names: &[&str]| Some((increase(names)? / seconds, seconds));
        let once = |value: f64| (value, 1.0);
        let percentile = |before: &[(u64, u64)], now: &[(u64, u64)], share: f64| {
            let total = |histogram: &[(u64, u64)]| histogram.last().map_or(0, |(_, calls)| *calls);
            let calls = total(now).saturating_sub(total(before));
            Some((latency(before, now, share), calls as f64))
        };
        let estimate = |hits: &str| {
            // The node omits this field while it has sampled too few lookups.
            self.field("estimated_hit_ratio_half")?;
            let sampled = increase(&["hit_estimate_lookups"])?;
            let ratio = increase(&[hits])? / sampled;
            Some((ratio.min(1.0) * 100.0, sampled))
        };

        let if_tiered = |name: &str| {
            self.field(name)
                .filter(|_| self.field("tiered") == Some(1.0))
        };
        let ratio = |part: &str, whole: &str, scale: f64| {
            let whole = increase(&[whole])?;
            Some((increase(&[part])? / whole * scale, whole))
        };

        let reading = Reading::new(|metric| match metric {
            Metric::Operations => {
                let of_clients = (commands - COMMANDS_PER_SAMPLE).max(0.0);
                Some((of_clients / seconds, seconds))
            }
            Metric::CommitP50 => percentile(&before.commits, &self.commits, 0.5),
            Metric::CommitP99 => percentile(&before.commits, &self.commits, 0.99),
            Metric::ExecutionP50 => percentile(executions, &self.executions, 0.5),
            Metric::ExecutionP99 => percentile(executions, &self.executions, 0.99),
            Metric::UsedMemory => self.field("used_memory").map(once),
            Metric::Maxmemory => self.field("maxmemory").filter(|max| *max > 0.0).map(once),
            Metric::Evictions => rate(&["evicted_keys"]),
            Metric::HitRate => Some((sample.hit_rate * 100.0, lookups)),
            Metric::Connections => Some(once(sample.clients as f64)),
            Metric::Cpu => rate(&["used_cpu_sys", "used_cpu_user"])
                .map(|(cores, weight)| (cores * 100.0, weight)),
            Metric::Disk => self.sum(&["log_bytes", "store_disk_bytes"]).map(once),
            Metric::NetworkIn => rate(&["total_net_input_bytes"]),
            Metric::NetworkOut => rate(&["total_net_output_bytes"]),
            Metric::Lag => Some(once(lag as f64)),
            Metric::HitRateHalf => estimate("hit_estimate_hits_half"),
            Metric::HitRateDouble => estimate("hit_estimate_hits_double"),
            Metric::AsyncLag => self.field("async_lag_peak_ms").map(|ms| once(ms * 1000.0)),
            Metric::UsedData => if_tiered("used_data").map(once),
            Metric::Maxdata => if_tiered("maxdata").filter(|max| *max > 0.0).map(once),
            Metric::UsedCapacity => if_tiered("used_capacity_perc").map(once),
            Metric::DiskReads => {
                if_tiered("disk_reads").and(ratio("disk_reads", "value_lookups", 100.0))
            }
            Metric::DiskReadLatency => {
                if_tiered("disk_reads").and(ratio("disk_read_usec", "disk_reads", 1.0))
            }
            Metric::CrossingRequests => ratio(
                "cluster_crossing_requests",
                "total_commands_processed",
                100.0,
            ),
            Metric::LockWaits => rate(&["cluster_lock_waits"]),
            Metric::LockWaitTime => ratio("cluster_lock_wait_usec", "cluster_lock_waits", 1.0),
            Metric::StandbyLag => self.field("region_lag_ms").map(|ms| once(ms * 1000.0)),
            Metric::StandbyLagBytes => self.field("region_lag_bytes").map(once),
        });
        (sample, reading)
    }
}

/// Samples a primary periodically over one admin session.
#[derive(Default)]
pub struct Sampler {
    session: Option<(u64, AdminSession)>,
    last_attempt: Option<Instant>,
    before: Option<Snapshot>,
    /// Whether saving the last reading failed, so that a repeated failure is logged only once.
    pub(crate) has_failed_to_save: bool,
    /// Checks each sampled INFO reply for changes that an import or REPLICAOF could not apply.
    pub(crate) unapplied: UnappliedChanges,
    /// The durability status from the last INFO reply, until the caller takes it.
    pub(crate) durability: Option<DurabilityStatus>,
    /// The tiering status from the last INFO reply.
    pub(crate) tiering: Option<TieringStatus>,
    /// Whether the last INFO reply says that the service answers HTTP requests.
    pub(crate) serves_http: bool,
    /// The state of cluster time in the last INFO reply.
    clock: Option<ClockStatus>,
}

impl Sampler {
    /// Closes the admin session and resets the timer, so that the next primary is sampled at once.
    pub(crate) fn reset(&mut self) {
        self.session = None;
        self.last_attempt = None;
    }

    /// Queries the primary if `SAMPLE_INTERVAL` has passed. Returns the metrics since the previous
    /// query twice: as a `Sample` for the status cache and as a `Reading` for the stored history.
    pub(crate) async fn measure(
        &mut self,
        deployment: &Deployment,
        node: &DeployedNode,
        lag: u64,
    ) -> Option<(Sample, Reading)> {
        if self
            .last_attempt
            .is_some_and(|at| at.elapsed() < SAMPLE_INTERVAL)
        {
            return None;
        }

        self.last_attempt = Some(Instant::now());
        let fetched = tokio::time::timeout(SAMPLE_TIMEOUT, self.fetch(deployment, node)).await;
        let Ok(Some((info, histogram))) = fetched else {
            self.session = None;
            return None;
        };

        self.unapplied.observe(&info);
        self.durability = DurabilityStatus::from_info(&info);
        self.tiering = TieringStatus::from_info(&info);
        self.serves_http = http::is_enabled(&info);
        self.clock = ClockStatus::from_info(&info);
        let before = self.before.take();
        self.before = Snapshot::parse(Instant::now(), &info, histogram);
        Some(self.before.as_ref()?.since(&before?, lag))
    }

    /// Fetches INFO and the latency histogram of the most frequent command.
    async fn fetch(
        &mut self,
        deployment: &Deployment,
        node: &DeployedNode,
    ) -> Option<(String, Histogram)> {
        if self.session.as_ref().is_none_or(|(id, _)| *id != node.id) {
            let credentials =
                Credentials::open(&deployment.cluster, deployment.operator.clone()).ok()?;
            let session =
                AdminSession::open(&credentials, &node.address.peer, node.id, SAMPLE_TIMEOUT)
                    .await
                    .ok()?;
            self.session = Some((node.id, session));
            self.before = None;
        }

        let (_, session) = self.session.as_mut()?;
        let reply = session.ask(&["INFO", "everything"]).await.ok()?;
        let info = String::from_utf8_lossy(reply.as_bytes()?).into_owned();
        let reply = session
            .ask(&["LATENCY", "HISTOGRAM", top_command(&info)])
            .await;
        // The histogram is missing if latency tracking is disabled.
        let histogram = histogram(&reply.ok()?).unwrap_or_default();
        Some((info, histogram))
    }
}

/// The state of the cluster time that the primary reported with the last sample.
pub fn clock_status(sampler: &Sampler) -> Option<&ClockStatus> {
    sampler.clock.as_ref()
}

/// The most frequent command in `info`, excluding the console's own; empty if there is none.
fn top_command(info: &str) -> &str {
    let calls = |line: &&str| {
        let calls = line.split("calls=").nth(1)?.split(',').next()?;
        calls.parse::<u64>().ok()
    };
    let lines = info.lines().filter_map(|l| l.strip_prefix("cmdstat_"));
    let others = lines.filter(|l| CONSOLE_COMMANDS.iter().all(|own| !l.starts_with(own)));
    let line = others.max_by_key(calls).unwrap_or_default();
    line.split(':').next().unwrap_or_default()
}

/// Parses the reply to LATENCY HISTOGRAM for one command.
fn histogram(reply: &Value) -> Option<Histogram> {
    let [_, details, ..] = reply.as_slice()? else {
        return None;
    };
    let [.., rows] = details.as_slice()? else {
        return None;
    };
    let number = |v: &Value| u64::try_from(v.as_int()?).ok();
    let rows = rows.as_slice()?.as_chunks::<2>().0.iter();
    rows.map(|row| Some((number(&row[0])?, number(&row[1])?)))
        .collect()
}

/// Parses the INFO field `commit_histogram_usec`, such as `le_512=3,le_2048=7`.
fn parse_commit_histogram(rows: &str) -> Histogram {
    let row = |row: &str| {
        let (us, count) = row.trim().strip_prefix("le_")?.split_once('=')?;
        Some((us.parse().ok()?, count.parse().ok()?))
    };
    rows.split(',').filter_map(row).collect()
}

/// Estimates the quantile `share` of the calls between two histograms, in microseconds, or returns
/// 0 if there were none. Buckets are powers of two, and values within one are interpolated
/// linearly.
fn latency(before: &[(u64, u64)], now: &[(u64, u64)], share: f64) -> f64 {
    let earlier = |us: u64| {
        let upto = before.iter().take_while(|(at, _)| *at <= us);
        upto.last().map_or(0, |(_, calls)| *calls)
    };
    let new = |(us, calls): &(u64, u64)| (*us, calls.saturating_sub(earlier(*us)));
    let all = now.last().map_or(0, |last| new(last).1);
    let rank = all as f64 * share;

    let mut from = 0;
    let mut below = 0;
    for (us, calls) in now.iter().map(new) {
        if calls > below && calls as f64 >= rank {
            // Empty buckets are omitted, so this bucket starts at half its upper bound or later.
            let from = (us / 2).max(from);
            let part = (rank - below as f64) / (calls - below) as f64;
            return from as f64 + (us - from) as f64 * part;
        }
        (from, below) = (us, calls);
    }
    0.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latency_covers_only_the_calls_between_two_snapshots() {
        let reply = Value::Array(vec![
            Value::Bulk(b"get".to_vec()),
            Value::Array(vec![
                Value::Bulk(b"calls".to_vec()),
                Value::Int(190),
                Value::Bulk(b"histogram_usec".to_vec()),
                Value::Array([1, 10, 2, 60, 4, 110, 1024, 190].map(Value::Int).into()),
            ]),
        ]);
        let now = histogram(&reply).unwrap();
        assert_eq!(now, [(1, 10), (2, 60), (4, 110), (1024, 190)]);

        // The 80 slow calls are already in the earlier snapshot, so they must not affect the
        // result.
        let before = [(1, 10), (1024, 90)];
        assert_eq!(latency(&before, &now, 0.5), 2.0);
        assert_eq!(latency(&before, &now, 0.75), 3.0);
        assert_eq!(latency(&now, &now, 0.5), 0.0, "no new calls");
        assert!(latency(&[], &now, 0.6) > 512.0, "none took 4 to 512");
        assert_eq!(histogram(&Value::Array(Vec::new())), None);
    }

    /// Returns INFO output whose counters are `n` times a fixed amount of work.
    fn info(n: u64) -> String {
        let counters = [
            ("total_commands_processed", 1002),
            ("keyspace_hits", 3),
            ("keyspace_misses", 1),
            ("evicted_keys", 50),
            ("hit_estimate_lookups", 8),
            ("hit_estimate_hits_half", 4),
            ("hit_estimate_hits_double", 7),
            ("used_cpu_sys", 1),
            ("used_cpu_user", 2),
            ("total_net_input_bytes", 500),
            ("total_net_output_bytes", 5000),
        ];
        let counters = counters.map(|(name, each)| format!("{name}:{}\r\n", each * n));
        counters.concat()
            + "used_memory:1024\r\nmaxmemory:4096\r\nconnected_clients:3\r\nlog_bytes:10\r\n\
               store_disk_bytes:20\r\ncmdstat_set:calls=8,usec=1\r\ncmdstat_get:calls=9,usec=1\r\n\
               cmdstat_info:calls=99,usec=1\r\ncmdstat_latency|histogram:calls=99,usec=1\r\n"
    }

    /// The metrics between two snapshots that are five seconds apart.
    fn between(before: (&str, Histogram), now: (&str, Histogram)) -> (Sample, Reading) {
        let start = Instant::now();
        let before = Snapshot::parse(start, before.0, before.1).unwrap();
        let now = Snapshot::parse(start + Duration::from_secs(5), now.0, now.1).unwrap();
        now.since(&before, 7)
    }

    #[test]
    fn two_snapshots_make_a_sample() {
        assert_eq!(top_command(&info(1)), "get");
        let before = info(1) + "commit_histogram_usec:le_512=4\r\n";
        let now = info(2) + "commit_histogram_usec:le_512=4,le_2048=14\r\n";
        let now = now + "estimated_hit_ratio_half:0.4\r\nasync_lag_peak_ms:12\r\n";
        let (sample, reading) =
            between((&before, vec![(2, 100)]), (&now, vec![(2, 100), (4, 200)]));

        assert_eq!(sample.operations, 200.4);
        assert_eq!((sample.p50_us, sample.hit_rate), (3.0, 0.75));
        assert!(sample.p99_us > 3.9, "{sample:?}");
        assert_eq!(
            (sample.used_memory, sample.clients, sample.lag),
            (1024, 2, 7)
        );

        for (metric, value) in [
            (Metric::Operations, 200.0),
            (Metric::CommitP50, 1536.0),
            (Metric::ExecutionP50, 3.0),
            (Metric::Maxmemory, 4096.0),
            (Metric::Evictions, 10.0),
            (Metric::HitRate, 75.0),
            (Metric::Connections, 2.0),
            (Metric::Cpu, 60.0),
            (Metric::Disk, 30.0),
            (Metric::NetworkIn, 100.0),
            (Metric::NetworkOut, 1000.0),
            (Metric::Lag, 7.0),
            (Metric::HitRateHalf, 50.0),
            (Metric::HitRateDouble, 87.5),
            (Metric::AsyncLag, 12_000.0),
        ] {
            assert_eq!(reading.value(metric), Some(value), "{metric:?}");
        }
        assert!(Snapshot::parse(Instant::now(), "nothing", Vec::new()).is_none());
    }

    #[test]
    fn only_a_tiered_service_has_tiering_metrics() {
        let tiering = |n: u64, tiered: u8| {
            let [lookups, reads, usec] = [100 * n, 25 * n, 5000 * n];
            format!(
                "{}tiered:{tiered}\r\nused_data:8192\r\nused_capacity_perc:50.00%\r\n\
                 value_lookups:{lookups}\r\ndisk_reads:{reads}\r\ndisk_read_usec:{usec}\r\n",
                info(n)
            )
        };
        let reading = |tiered| {
            between(
                (&tiering(1, tiered), Vec::new()),
                (&tiering(2, tiered), Vec::new()),
            )
            .1
        };

        for (metric, value) in [
            (Metric::UsedData, 8192.0),
            (Metric::UsedCapacity, 50.0),
            (Metric::DiskReads, 25.0),
            (Metric::DiskReadLatency, 200.0),
        ] {
            assert_eq!(reading(1).value(metric), Some(value), "{metric:?}");
            assert_eq!(reading(0).value(metric), None, "{metric:?}");
        }
    }

    #[test]
    fn what_was_not_measured_has_no_value() {
        // The node does not report commit times, and its counters were reset.
        let (_, reading) = between((&info(2), vec![(2, 9)]), (&info(0), Vec::new()));
        assert_eq!(reading.value(Metric::Operations), Some(0.0));
        for metric in [Metric::CommitP99, Metric::ExecutionP99, Metric::HitRate] {
            assert_eq!(reading.value(metric), None, "{metric:?}");
        }
    }
}
