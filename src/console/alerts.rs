//! Health checks and the alerts that they raise.
//!
//! A node is checked for reachability, disk state, fsync latency, clock offset, memory usage,
//! certificate expiry and replication lag. A service is checked for an overdue log archive, the
//! lack of a healthy standby, and nodes that share a host.
//!
//! Invariant: a condition is reported once after it has persisted for a while, and once more after
//! it has stayed clear for a while. A shorter condition is displayed while it lasts but raises no
//! event.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use pontoon_control::events::{Details, PROBLEM, RESOLVED};
use pontoon_control::planner::ServiceStatus;
use pontoon_proto::StatusReply;

use crate::events::Report;

/// How long a trouble lasts before it is told, and how long it is gone before it is over.
const ALERT_DELAY: Duration = Duration::from_secs(5);
/// As long for silence: a node that is begun anew is silent while it loads.
const UNREACHABLE_ALERT_DELAY: Duration = Duration::from_secs(30);
/// The share of the memory at which writes are refused, %.
const MEMORY_ALERT_PERCENT: u64 = 90;
/// A node's clock may differ by so much from the console's: expiry and restores by time follow it.
const CLOCK_MAX_MS: i64 = 1000;
/// A sync of the log may take as long, microseconds. Writes wait for it.
const SYNC_MAX_US: u64 = 1_000_000;
/// A certificate is renewed long before so much of its time is left, s. That is for nodes of earlier releases, which say when any ends.
const CERTIFICATE_LEFT_S: u64 = 14 * 24 * 3600;
/// The log of a service is archived every five minutes, or is late after so long, milliseconds.
const ARCHIVE_LATE_MS: i64 = 15 * 60 * 1000;
/// As long as a console takes that was begun just now, or begins a service again.
const SERVICE_ALERT_DELAY: Duration = Duration::from_secs(60);
/// The service itself, among its nodes.
pub const SERVICE: u64 = 0;
/// Log entries that a node may lack of what is committed.
pub const LAG_MAX: u64 = 10_000;

/// What may be wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    Disk,
    Sync,
    Clock,
    Lag,
    Memory,
    Certificate,
    Archive,
    Standby,
    Host,
    Silent,
}

impl Kind {
    fn lasting(self) -> Duration {
        match self {
            Kind::Silent => UNREACHABLE_ALERT_DELAY,
            Kind::Archive | Kind::Standby | Kind::Host => SERVICE_ALERT_DELAY,
            _ => ALERT_DELAY,
        }
    }
}

/// What is wrong with a node that does not answer.
pub fn silent() -> BTreeMap<Kind, String> {
    BTreeMap::from([(Kind::Silent, "unreachable".to_string())])
}

/// What is wrong with a node by what it said, heard when the console's clock showed `heard_ms`.
pub fn troubles(said: &StatusReply, heard_ms: i64, lag: u64) -> BTreeMap<Kind, String> {
    let mut found = BTreeMap::new();
    match said.state.as_str() {
        "" | "running" | "loading" => {}
        // The service's own trouble, whatever its plan: see `standby`.
        "alarm: no standby" => {}
        state => drop(found.insert(Kind::Disk, format!("reported state: {state}"))),
    }
    if said.sync_worst_us > SYNC_MAX_US {
        let seconds = said.sync_worst_us / 1_000_000;
        found.insert(
            Kind::Sync,
            format!("slow disk: an fsync took at least {seconds} s"),
        );
    }
    // A node before these fields says nothing of its clock.
    let offset = said.wall_ms.cast_signed() - heard_ms;
    if said.wall_ms != 0 && offset.abs() > CLOCK_MAX_MS {
        let seconds = offset.abs() / 1000;
        let where_ = if offset > 0 { "ahead of" } else { "behind" };
        found.insert(
            Kind::Clock,
            format!("clock is {seconds} s {where_} the console's"),
        );
    }
    let left_s = said
        .certificate_ends_s
        .saturating_sub(heard_ms.unsigned_abs() / 1000);
    if said.certificate_ends_s != 0 && left_s < CERTIFICATE_LEFT_S {
        let text = format!("a certificate expires in {} hours", left_s / 3600);
        found.insert(Kind::Certificate, text);
    }
    if lag > LAG_MAX {
        found.insert(
            Kind::Lag,
            format!("replication lag exceeds {LAG_MAX} log entries"),
        );
    }
    if said.refuses_at > 0 && said.used_memory > said.refuses_at / 100 * MEMORY_ALERT_PERCENT {
        found.insert(
            Kind::Memory,
            format!("memory usage is above {MEMORY_ALERT_PERCENT}% and eviction is disabled"),
        );
    }
    found
}

/// What is wrong with a running service whose log was last archived then, if ever, and that was created then.
pub fn archive(last_ms: Option<i64>, created_ms: i64, now_ms: i64) -> BTreeMap<Kind, String> {
    let since = now_ms - last_ms.unwrap_or(created_ms).max(created_ms);
    let late = (since > ARCHIVE_LATE_MS).then(|| {
        let text = format!(
            "the log has not been archived for {} minutes",
            since / 60_000
        );
        (Kind::Archive, text)
    });
    late.into_iter().collect()
}

/// What is wrong with a service whose primary nobody can take the place of, though others with data vote.
pub fn standby(seen: &ServiceStatus) -> Option<(Kind, String)> {
    let primary = seen.primary?;
    let others = seen.nodes.iter();
    let others = others.filter(|n| n.id != primary && n.voter && !n.witness);
    let (up, down): (Vec<_>, Vec<_>) = others.partition(|n| n.answers && !n.lost);
    let text = "no healthy standby: if the primary fails, the service goes down";
    (up.is_empty() && !down.is_empty()).then(|| (Kind::Standby, text.into()))
}

/// What is wrong with a service of which nodes share a host; `shared` says which, for people.
pub fn hosts(shared: &[String]) -> Option<(Kind, String)> {
    (!shared.is_empty()).then(|| (Kind::Host, shared.join("; ")))
}

/// The troubles of a service's nodes, and which were told.
#[derive(Debug, Default)]
pub struct Record(BTreeMap<(u64, Kind), Trouble>);

#[derive(Debug)]
struct Trouble {
    text: String,
    /// Since when it is there, or, where it was told, gone.
    since: Instant,
    there: bool,
    told: bool,
}

fn report(event: &str, node: u64, text: &str) -> Report {
    let mut details = Details::of(event);
    if node == SERVICE {
        return Report::new(text, details);
    }

    details.node = Some(node);
    Report::new(format!("node {node}: {text}"), details)
}

impl Record {
    /// Whether that is wrong with a node, and was told.
    pub fn lasts(&self, node: u64, kind: Kind) -> bool {
        let trouble = self.0.get(&(node, kind));
        trouble.is_some_and(|t| t.there && t.told)
    }

    /// Since when that is wrong with a node, if it is.
    pub fn since(&self, node: u64, kind: Kind) -> Option<Instant> {
        let trouble = self.0.get(&(node, kind)).filter(|t| t.there)?;
        Some(trouble.since)
    }

    /// What is to be told now that the nodes have these troubles. Of a node that is not in `now` nothing is known any more.
    pub fn update(
        &mut self,
        at: Instant,
        now: &BTreeMap<u64, BTreeMap<Kind, String>>,
    ) -> Vec<String> {
        let reports = self.take_reports(at, now);
        reports.into_iter().map(|report| report.text).collect()
    }

    /// Like [`Record::update`], with each event's classification.
    pub(crate) fn take_reports(
        &mut self,
        at: Instant,
        now: &BTreeMap<u64, BTreeMap<Kind, String>>,
    ) -> Vec<Report> {
        let mut told = Vec::new();
        self.0.retain(|(node, _), _| now.contains_key(node));
        for (node, troubles) in now {
            for (kind, text) in troubles {
                let trouble = self.0.entry((*node, *kind)).or_insert(Trouble {
                    text: String::new(),
                    since: at,
                    there: true,
                    told: false,
                });
                if !trouble.there {
                    (trouble.there, trouble.since) = (true, at);
                }
                trouble.text.clone_from(text);
                if !trouble.told && at.saturating_duration_since(trouble.since) >= kind.lasting() {
                    trouble.told = true;
                    told.push(report(PROBLEM, *node, text));
                }
            }
        }
        self.0.retain(|(node, kind), trouble| {
            if now[node].contains_key(kind) {
                return true;
            }
            if trouble.there {
                (trouble.there, trouble.since) = (false, at);
            }
            let over = at.saturating_duration_since(trouble.since) >= ALERT_DELAY;
            if over && trouble.told {
                let text = format!("resolved: {}", trouble.text);
                told.push(report(RESOLVED, *node, &text));
            }
            trouble.told && !over
        });
        told
    }
}

#[cfg(test)]
mod tests {
    use pontoon_control::planner::NodeStatus;

    use super::*;

    fn said(state: &str, wall_ms: u64, sync_worst_us: u64) -> StatusReply {
        StatusReply {
            state: state.into(),
            wall_ms,
            sync_worst_us,
            ..StatusReply::default()
        }
    }

    #[test]
    fn a_certificate_that_ends_soon_is_told_and_an_archive_that_is_late() {
        let day = 24 * 3600;
        let ends = |s: u64| {
            let said = StatusReply {
                certificate_ends_s: s,
                ..said("running", 0, 0)
            };
            troubles(&said, 1_000_000_000, 0)
        };
        assert!(ends(0).is_empty(), "one without");
        assert!(ends(1_000_000 + 15 * day).is_empty());
        assert!(ends(1_000_000 + 13 * day)[&Kind::Certificate].contains("312 hours"));
        assert!(ends(5)[&Kind::Certificate].contains("in 0 hours"));
        let minute = 60_000;
        assert!(archive(None, 0, 15 * minute).is_empty());
        assert!(archive(Some(10 * minute), 0, 25 * minute).is_empty());
        let late = archive(Some(10 * minute), 0, 26 * minute);
        assert!(late[&Kind::Archive].contains("16 minutes"), "{late:?}");
        let mut record = Record::default();
        let begin = Instant::now();
        let now = BTreeMap::from([(SERVICE, late)]);
        assert!(record.update(begin, &now).is_empty());
        let told = record.update(begin + SERVICE_ALERT_DELAY, &now);
        assert_eq!(told, ["the log has not been archived for 16 minutes"]);
        let over = BTreeMap::from([(SERVICE, BTreeMap::new())]);
        assert!(record.update(begin + SERVICE_ALERT_DELAY, &over).is_empty());
        let told = record.update(begin + SERVICE_ALERT_DELAY * 2, &over);
        assert_eq!(
            told,
            ["resolved: the log has not been archived for 16 minutes"]
        );
    }

    #[test]
    fn a_service_that_one_failure_would_stop_is_told_of() {
        let node = |id| NodeStatus {
            id,
            voter: true,
            answers: true,
            ..NodeStatus::default()
        };
        let mut seen = ServiceStatus {
            primary: Some(1),
            nodes: vec![node(1), node(2), node(3)],
            ..ServiceStatus::default()
        };
        seen.nodes[1].answers = false;
        assert_eq!(standby(&seen), None, "node 3 does");
        seen.nodes[2].witness = true;
        let (kind, text) = standby(&seen).unwrap();
        assert!(text.starts_with("no healthy standby"), "{text}");
        (seen.nodes[1].answers, seen.nodes[1].lost) = (true, true);
        assert!(standby(&seen).is_some(), "it answers without its disk");
        seen.nodes[1].voter = false;
        assert_eq!(standby(&seen), None, "it is being given its first one");
        // Told like all else: once it has lasted.
        assert_eq!(hosts(&[]), None);
        let shared = ["nodes 1 and 2 share the host a".to_string()];
        let wrong = BTreeMap::from([(kind, text.clone()), hosts(&shared).unwrap()]);
        let now = BTreeMap::from([(SERVICE, wrong)]);
        let mut record = Record::default();
        let begin = Instant::now();
        assert!(record.update(begin, &now).is_empty());
        let told = record.update(begin + SERVICE_ALERT_DELAY, &now);
        assert_eq!(told, [text, shared[0].clone()]);
    }

    #[test]
    fn a_sound_node_has_none() {
        assert!(troubles(&said("running", 5_000, 900_000), 5_900, 10_000).is_empty());
        assert!(troubles(&said("loading", 0, 0), 1_700_000_000_000, 0).is_empty());
        let full = |used_memory, refuses_at| StatusReply {
            used_memory,
            refuses_at,
            ..said("running", 0, 0)
        };
        assert!(troubles(&full(90_000, 100_000), 0, 0).is_empty());
        assert_eq!(troubles(&full(90_001, 100_000), 0, 0).len(), 1);
        assert!(troubles(&full(100_000, 0), 0, 0).is_empty(), "it evicts");
    }

    #[test]
    fn each_is_found() {
        let found = troubles(&said("disk low", 10_000, 2_500_000), 4_000, 10_001);
        let text: Vec<_> = found.values().map(String::as_str).collect();
        assert_eq!(
            text,
            [
                "reported state: disk low",
                "slow disk: an fsync took at least 2 s",
                "clock is 6 s ahead of the console's",
                "replication lag exceeds 10000 log entries",
            ]
        );
        let behind = troubles(&said("running", 1_000, 0), 3_001, 0);
        assert_eq!(behind[&Kind::Clock], "clock is 2 s behind the console's");
    }

    #[test]
    fn what_lasts_is_told_once_and_once_when_it_is_over() {
        let start = Instant::now();
        let at = |s: u64| start + Duration::from_secs(s);
        let sick = BTreeMap::from([(2, troubles(&said("disk low", 0, 0), 0, 0))]);
        let well = BTreeMap::from([(2, BTreeMap::new())]);
        let mut record = Record::default();
        assert!(record.update(at(0), &sick).is_empty());
        assert!(record.update(at(4), &well).is_empty(), "it was short");
        assert!(record.update(at(10), &sick).is_empty());
        assert!(!record.lasts(2, Kind::Disk));
        assert_eq!(
            record.update(at(15), &sick),
            ["node 2: reported state: disk low"]
        );
        assert!(record.lasts(2, Kind::Disk) && !record.lasts(2, Kind::Silent));
        assert_eq!(record.since(2, Kind::Disk), Some(at(10)));
        assert!(record.update(at(30), &sick).is_empty(), "told already");
        assert!(record.update(at(31), &well).is_empty());
        assert!(!record.lasts(2, Kind::Disk), "it is gone for now");
        assert_eq!(record.since(2, Kind::Disk), None);
        assert!(record.update(at(33), &sick).is_empty(), "still the same");
        assert!(record.update(at(40), &well).is_empty());
        assert_eq!(
            record.update(at(45), &well),
            ["node 2: resolved: reported state: disk low"]
        );
        assert!(record.update(at(50), &well).is_empty());
    }
}
