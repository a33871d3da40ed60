//! Samples a service's metrics every few seconds from the primary's INFO output. `metric` defines
//! the series, and `store` keeps their history.
//!
//! Invariant: a sample that does not arrive in time is skipped, and nothing else waits for it.

mod metric;
pub mod released;
mod store;

use std::collections::HashMap;
use std::time::{Duration, Instant};

use serde::Serialize;
use utoipa::ToSchema;

use pontoon_admin_client::resp_client::AdminSession;
use pontoon_control::durability::DurabilityStatus;
use pontoon_net::tls::peer::Credentials;
use pontoon_resp::Value;

use super::now_ms;
use super::provider::{DeployedNode, Deployment};
pub(crate) use metric::Reading;
pub use metric::{Marker, Metric, Metrics, Range, Series, Unit};
pub(crate) use store::History;

/// How often the primary is asked.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// How long it may take to answer.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(1);
/// The commands that the console sends regularly, as INFO has them.
const CONSOLE_COMMANDS: [&str; 5] = [
    "info:",
    "latency|histogram:",
    "debug:",
    "acl|list:",
    "config|get:",
];
/// The commands that one sample sends, which the primary counts like any others.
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

/// How many calls of a command took at most so many microseconds since the process began: microseconds and calls, ascending.
type Curve = Vec<(u64, u64)>;

/// A primary's INFO fields and latency histograms at one moment.
struct Snapshot {
    at: Instant,
    /// The numeric fields.
    fields: HashMap<String, f64>,
    /// The most frequent command.
    most: String,
    /// Its execution times.
    executions: Curve,
    /// Empty if the node's release does not report commit times.
    commits: Curve,
}

impl Snapshot {
    /// None if `info` is not INFO output.
    fn parse(at: Instant, info: &str, executions: Curve) -> Option<Snapshot> {
        let lines = || info.lines().filter_map(|line| line.split_once(':'));
        let number = |(name, value): (&str, &str)| {
            let value = value.trim().parse::<f64>().ok();
            Some((name.to_string(), value.filter(|v| v.is_finite())?))
        };
        let commits = lines().find(|(name, _)| *name == "commit_histogram_usec");
        let snapshot = Snapshot {
            at,
            fields: lines().filter_map(number).collect(),
            most: most(info).to_string(),
            executions,
            commits: commits.map_or_else(Vec::new, |(_, rows)| commit_curve(rows)),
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

    /// What happened between `before` and this snapshot.
    fn since(&self, before: &Snapshot, lag: u64) -> (Sample, Reading) {
        let seconds = self.at.duration_since(before.at).as_secs_f64().max(0.001);
        // CONFIG RESETSTAT makes the counters go down.
        let increase = |names: &[&str]| Some((self.sum(names)? - before.sum(names)?).max(0.0));
        let commands = increase(&["total_commands_processed"]).unwrap_or(0.0);
        let hits = increase(&["keyspace_hits"]).unwrap_or(0.0);
        let lookups = hits + increase(&["keyspace_misses"]).unwrap_or(0.0);
        let executions: &[(u64, u64)] = if before.most == self.most {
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
            let total = |curve: &[(u64, u64)]| curve.last().map_or(0, |(_, calls)| *calls);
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
        });
        (sample, reading)
    }
}

/// Asks a primary now and then.
#[derive(Default)]
pub struct Sampler {
    talk: Option<(u64, AdminSession)>,
    asked: Option<Instant>,
    before: Option<Snapshot>,
    /// The last reading could not be saved, and that was logged.
    pub(super) has_failed_to_save: bool,
    /// Reads the same INFO for changes that an import or REPLICAOF could not apply.
    pub(super) unapplied: super::imports::UnappliedChanges,
    /// The status in the last answer, until the caller takes it.
    pub(super) durability: Option<DurabilityStatus>,
}

impl Sampler {
    /// A sample, where it is time for one and the primary answers.
    pub async fn take(
        &mut self,
        place: &Deployment,
        node: &DeployedNode,
        lag: u64,
    ) -> Option<Sample> {
        let (sample, _) = self.measure(place, node, lag).await?;
        Some(sample)
    }

    /// Closes the session, so that the next primary is asked without delay.
    pub(crate) fn reset(&mut self) {
        self.talk = None;
        self.asked = None;
    }

    /// Like [`Sampler::take`], with the reading for the history.
    pub(crate) async fn measure(
        &mut self,
        place: &Deployment,
        node: &DeployedNode,
        lag: u64,
    ) -> Option<(Sample, Reading)> {
        if self.asked.is_some_and(|at| at.elapsed() < SAMPLE_INTERVAL) {
            return None;
        }
        self.asked = Some(Instant::now());
        let asked = tokio::time::timeout(SAMPLE_TIMEOUT, self.ask(place, node)).await;
        let Ok(Some((info, curve))) = asked else {
            self.talk = None;
            return None;
        };
        self.unapplied.observe(&info);
        self.durability = DurabilityStatus::from_info(&info);
        let before = self.before.take();
        self.before = Snapshot::parse(Instant::now(), &info, curve);
        Some(self.before.as_ref()?.since(&before?, lag))
    }

    /// What INFO says, and the latencies of the command that was sent most.
    async fn ask(&mut self, place: &Deployment, node: &DeployedNode) -> Option<(String, Curve)> {
        if self.talk.as_ref().is_none_or(|(id, _)| *id != node.id) {
            let credentials = Credentials::open(&place.cluster, place.operator.clone()).ok()?;
            let talk =
                AdminSession::open(&credentials, &node.address.peer, node.id, SAMPLE_TIMEOUT)
                    .await
                    .ok()?;
            self.talk = Some((node.id, talk));
            self.before = None;
        }
        let (_, talk) = self.talk.as_mut()?;
        let reply = talk.ask(&["INFO", "everything"]).await.ok()?;
        let info = String::from_utf8_lossy(reply.as_bytes()?).into_owned();
        let told = talk.ask(&["LATENCY", "HISTOGRAM", most(&info)]).await;
        // Where latencies are not tracked there are none.
        let curve = curve(&told.ok()?).unwrap_or_default();
        Some((info, curve))
    }
}

/// The command that was sent most by others, by what INFO says; empty where there is none.
fn most(info: &str) -> &str {
    let calls = |line: &&str| {
        let calls = line.split("calls=").nth(1)?.split(',').next()?;
        calls.parse::<u64>().ok()
    };
    let lines = info.lines().filter_map(|l| l.strip_prefix("cmdstat_"));
    let others = lines.filter(|l| CONSOLE_COMMANDS.iter().all(|own| !l.starts_with(own)));
    let line = others.max_by_key(calls).unwrap_or_default();
    line.split(':').next().unwrap_or_default()
}

/// What LATENCY HISTOGRAM says of one command.
fn curve(told: &Value) -> Option<Curve> {
    let [_, of, ..] = told.as_slice()? else {
        return None;
    };
    let [.., rows] = of.as_slice()? else {
        return None;
    };
    let number = |v: &Value| u64::try_from(v.as_int()?).ok();
    let rows = rows.as_slice()?.chunks_exact(2);
    rows.map(|row| Some((number(&row[0])?, number(&row[1])?)))
        .collect()
}

/// Parses INFO's `le_512=3,le_2048=7`.
fn commit_curve(rows: &str) -> Curve {
    let row = |row: &str| {
        let (us, count) = row.trim().strip_prefix("le_")?.split_once('=')?;
        Some((us.parse().ok()?, count.parse().ok()?))
    };
    rows.split(',').filter_map(row).collect()
}

/// So many microseconds took at most a share of those calls that came between two answers; 0 where none did. What is told are powers of
/// two, and between them calls are taken to be spread evenly.
fn latency(before: &[(u64, u64)], now: &[(u64, u64)], share: f64) -> f64 {
    let earlier = |us: u64| {
        let upto = before.iter().take_while(|(at, _)| *at <= us);
        upto.last().map_or(0, |(_, calls)| *calls)
    };
    let new = |(us, calls): &(u64, u64)| (*us, calls.saturating_sub(earlier(*us)));
    let all = now.last().map_or(0, |last| new(last).1);
    let wanted = all as f64 * share;
    let mut from = 0;
    let mut below = 0;
    for (us, calls) in now.iter().map(new) {
        if calls > below && calls as f64 >= wanted {
            // A power that adds no call is not told: these took more than half of this one all the same.
            let from = (us / 2).max(from);
            let part = (wanted - below as f64) / (calls - below) as f64;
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
    fn a_latency_is_that_of_the_calls_between_two_answers() {
        let reply = Value::Array(vec![
            Value::Bulk(b"get".to_vec()),
            Value::Array(vec![
                Value::Bulk(b"calls".to_vec()),
                Value::Int(190),
                Value::Bulk(b"histogram_usec".to_vec()),
                Value::Array([1, 10, 2, 60, 4, 110, 1024, 190].map(Value::Int).into()),
            ]),
        ]);
        let now = curve(&reply).unwrap();
        assert_eq!(now, [(1, 10), (2, 60), (4, 110), (1024, 190)]);
        // All slow ones are from before.
        let before = [(1, 10), (1024, 90)];
        assert_eq!(latency(&before, &now, 0.5), 2.0);
        assert_eq!(latency(&before, &now, 0.75), 3.0);
        assert_eq!(latency(&now, &now, 0.5), 0.0, "none came");
        assert!(latency(&[], &now, 0.6) > 512.0, "none took 4 to 512");
        assert_eq!(curve(&Value::Array(Vec::new())), None);
    }

    /// INFO output after `n` identical periods of work.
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

    /// The result of two answers that are five seconds apart.
    fn between(before: (&str, Curve), now: (&str, Curve)) -> (Sample, Reading) {
        let start = Instant::now();
        let before = Snapshot::parse(start, before.0, before.1).unwrap();
        let now = Snapshot::parse(start + Duration::from_secs(5), now.0, now.1).unwrap();
        now.since(&before, 7)
    }

    #[test]
    fn two_answers_make_a_sample() {
        assert_eq!(most(&info(1)), "get");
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
    fn what_was_not_measured_has_no_value() {
        // The node does not report commit times, and its counters were reset.
        let (_, reading) = between((&info(2), vec![(2, 9)]), (&info(0), Vec::new()));
        assert_eq!(reading.value(Metric::Operations), Some(0.0));
        for metric in [Metric::CommitP99, Metric::ExecutionP99, Metric::HitRate] {
            assert_eq!(reading.value(metric), None, "{metric:?}");
        }
    }
}
