//! Metric history for the charts, sampled every few seconds from the primary's INFO output.
//!
//! Invariant: a sample that does not arrive in time is skipped, and nothing else waits for it.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use serde::Serialize;
use utoipa::ToSchema;

use pontoon_admin_client::resp_client::AdminSession;
use pontoon_net::tls::peer::Credentials;
use pontoon_resp::Value;

use super::now_ms;
use super::provider::{DeployedNode, Deployment};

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

/// What a primary had counted at a moment.
struct Counts {
    at: Instant,
    commands: u64,
    hits: u64,
    misses: u64,
    /// The command that was sent most: how long it takes is what its users wait for.
    most: String,
    curve: Curve,
}

/// Asks a primary now and then.
#[derive(Default)]
pub struct Sampler {
    talk: Option<(u64, AdminSession)>,
    asked: Option<Instant>,
    before: Option<Counts>,
    /// Reads the same INFO for changes that an import or REPLICAOF could not apply.
    pub(super) unapplied: super::imports::UnappliedChanges,
}

impl Sampler {
    /// A sample, where it is time for one and the primary answers.
    pub async fn take(
        &mut self,
        place: &Deployment,
        node: &DeployedNode,
        lag: u64,
    ) -> Option<Sample> {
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
        self.sample(&info, curve, lag)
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

    fn sample(&mut self, info: &str, curve: Curve, lag: u64) -> Option<Sample> {
        let fields: HashMap<&str, &str> = info.lines().filter_map(|l| l.split_once(':')).collect();
        let number = |name: &str| fields.get(name).and_then(|v| v.trim().parse::<u64>().ok());
        let now = Counts {
            at: Instant::now(),
            commands: number("total_commands_processed")?,
            hits: number("keyspace_hits")?,
            misses: number("keyspace_misses")?,
            most: most(info).to_string(),
            curve,
        };
        let before = self.before.take();
        let now = self.before.insert(now);
        let before = before?;
        let seconds = now.at.duration_since(before.at).as_secs_f64().max(0.001);
        let hits = now.hits.saturating_sub(before.hits);
        let misses = now.misses.saturating_sub(before.misses);
        let earlier: &[(u64, u64)] = if before.most == now.most {
            &before.curve[..]
        } else {
            &[]
        };
        Some(Sample {
            at_ms: now_ms(),
            operations: now.commands.saturating_sub(before.commands) as f64 / seconds,
            p50_us: latency(earlier, &now.curve, 0.5),
            p99_us: latency(earlier, &now.curve, 0.99),
            used_memory: number("used_memory").unwrap_or(0),
            maxmemory: number("maxmemory").unwrap_or(0),
            hit_rate: match hits + misses {
                0 => 0.0,
                reads => hits as f64 / reads as f64,
            },
            // Its own session is none of a client's.
            clients: number("connected_clients").unwrap_or(0).saturating_sub(1),
            lag,
        })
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
    let (mut from, mut below) = (0, 0);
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

    #[test]
    fn two_answers_make_a_sample() {
        let info = |commands: u64, hits: u64, misses: u64| {
            format!(
                "# Stats\r\ntotal_commands_processed:{commands}\r\nkeyspace_hits:{hits}\r\nkeyspace_misses:{misses}\r\n\
                 used_memory:1024\r\nmaxmemory:4096\r\nconnected_clients:3\r\ncmdstat_set:calls=8,usec=1\r\n\
                 cmdstat_get:calls=9,usec=1\r\ncmdstat_info:calls=99,usec=1\r\ncmdstat_latency|histogram:calls=99,usec=1\r\n"
            )
        };
        assert_eq!(most(&info(10, 0, 0)), "get");
        let mut sampler = Sampler::default();
        let curve = vec![(2, 100)];
        assert_eq!(sampler.sample(&info(10, 0, 0), curve, 0), None);
        std::thread::sleep(Duration::from_millis(2));
        let curve = vec![(2, 100), (4, 200)];
        let sample = sampler.sample(&info(1010, 3, 1), curve, 7).unwrap();
        assert!(sample.operations > 0.0 && sample.operations <= 1_000_000.0);
        assert_eq!((sample.p50_us, sample.hit_rate), (3.0, 0.75));
        assert!(sample.p99_us > 3.9, "{sample:?}");
        assert_eq!(
            (sample.used_memory, sample.clients, sample.lag),
            (1024, 2, 7)
        );
        assert_eq!(sampler.sample("nothing", Vec::new(), 0), None);
    }
}
