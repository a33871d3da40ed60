//! Health checks and the alerts that they raise.
//!
//! A node is checked for reachability, disk state, fsync latency, clock offset, memory usage,
//! certificate expiry and replication lag. A service is checked for overdue backups, the
//! lack of a healthy standby, nodes that share a host, and a cluster time that needs correcting.
//! These checks are built in; `thresholds` adds the alerts that users configure for a service.
//!
//! Invariant: a condition raises one event after it has lasted for its alert delay, and one more
//! after it has been absent for `ALERT_DELAY`. A shorter condition is displayed while it lasts but
//! raises no event.

pub mod rule;
pub mod thresholds;
mod tracker;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use pontoon_backup::schedule::overdue_full_backup;
use pontoon_console_service_state::Report;
use pontoon_control::clock::ClockStatus;
use pontoon_control::events::{Details, PROBLEM, RESOLVED};
use pontoon_control::planner::ServiceStatus;
use pontoon_proto::StatusReply;

/// How long a condition must persist before it is reported, and be absent before it is resolved.
const ALERT_DELAY: Duration = Duration::from_secs(5);
/// The alert delay for an unreachable node, which may only be restarting.
const UNREACHABLE_ALERT_DELAY: Duration = Duration::from_secs(30);
/// The memory usage that raises an alert, in percent of the limit at which writes are refused.
const MEMORY_ALERT_PERCENT: u64 = 90;
/// The tolerated offset between a node's clock and the console's. Cluster time follows a majority
/// of the nodes' clocks.
const CLOCK_MAX_MS: i64 = 1000;
/// The tolerated fsync latency of the log, in microseconds.
const SYNC_MAX_US: u64 = 1_000_000;
/// The remaining certificate lifetime that raises an alert, in seconds. Renewal normally happens
/// much earlier.
const CERTIFICATE_ALERT_S: u64 = 14 * 24 * 3600;
/// The age at which the log archive is overdue. The log is normally archived every five minutes.
const ARCHIVE_LATE_MS: i64 = 15 * 60 * 1000;
/// The alert delay for service-level conditions, which allows for a console or service restart.
const SERVICE_ALERT_DELAY: Duration = Duration::from_secs(60);
/// The tolerated replication lag, in log entries.
pub const LAG_MAX: u64 = 10_000;

/// What an alert condition is about. Each subject is reported independently of the others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Subject {
    Service,
    Node(u64),
    /// A standby region has less memory than its source.
    RegionSmaller,
    /// A standby region lacks its source's encryption.
    RegionUnencrypted,
    /// The password of a standby region has been revoked.
    RegionPassword,
    RegionStopped,
    RegionLag,
    FullBackup,
}

/// The kinds of alert conditions.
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
    fn alert_delay(self) -> Duration {
        match self {
            Kind::Silent => UNREACHABLE_ALERT_DELAY,
            Kind::Archive | Kind::Standby | Kind::Host => SERVICE_ALERT_DELAY,
            _ => ALERT_DELAY,
        }
    }
}

/// Returns the alert conditions of an unreachable node.
pub fn silent() -> BTreeMap<Kind, String> {
    BTreeMap::from([(Kind::Silent, "unreachable".to_string())])
}

/// Finds the alert conditions in a node's status, received at `received_ms` on the console's clock.
pub fn troubles(reply: &StatusReply, received_ms: i64, lag: u64) -> BTreeMap<Kind, String> {
    let mut found = BTreeMap::new();
    match reply.state.as_str() {
        "" | "running" | "loading" => {}
        // The function `standby` below reports this alarm once for the whole service.
        "alarm: no standby" => {}
        state => drop(found.insert(Kind::Disk, format!("reported state: {state}"))),
    }

    if reply.sync_worst_us > SYNC_MAX_US {
        let seconds = reply.sync_worst_us / 1_000_000;
        found.insert(
            Kind::Sync,
            format!("slow disk: an fsync took at least {seconds} s"),
        );
    }

    // Nodes of earlier releases do not report their clock, so `wall_ms` is 0.
    let offset = reply.wall_ms.cast_signed() - received_ms;
    if reply.wall_ms != 0 && offset.abs() > CLOCK_MAX_MS {
        let seconds = offset.abs() / 1000;
        let direction = if offset > 0 { "ahead of" } else { "behind" };
        found.insert(
            Kind::Clock,
            format!("clock is {seconds} s {direction} the console's"),
        );
    }

    let left_s = reply
        .certificate_ends_s
        .saturating_sub(received_ms.unsigned_abs() / 1000);
    if reply.certificate_ends_s != 0 && left_s < CERTIFICATE_ALERT_S {
        let text = format!("a certificate expires in {} hours", left_s / 3600);
        found.insert(Kind::Certificate, text);
    }

    if lag > LAG_MAX {
        found.insert(
            Kind::Lag,
            format!("replication lag exceeds {LAG_MAX} log entries"),
        );
    }

    if reply.refuses_at > 0 && reply.used_memory > reply.refuses_at / 100 * MEMORY_ALERT_PERCENT {
        found.insert(
            Kind::Memory,
            format!("memory usage is above {MEMORY_ALERT_PERCENT}% and eviction is disabled"),
        );
    }
    found
}

/// Checks whether a running service's log archive is overdue. `last_ms` is when it was last
/// written.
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

/// Checks whether a running service's daily full backup is overdue. `verified_ms` is when a full
/// backup was last verified.
pub fn full_backup(
    verified_ms: Option<i64>,
    created_ms: i64,
    now_ms: i64,
) -> BTreeMap<Kind, String> {
    let since_ms = verified_ms.unwrap_or(created_ms).cast_unsigned();
    let overdue = overdue_full_backup(since_ms, now_ms.cast_unsigned());
    BTreeMap::from_iter(overdue.map(|text| (Kind::Archive, text)))
}

/// Checks whether the service has standbys but none that could be promoted.
pub fn standby(status: &ServiceStatus) -> Option<(Kind, String)> {
    let primary = status.primary?;
    let others = status.nodes.iter();
    let others = others.filter(|n| n.id != primary && n.voter && !n.witness);
    let (up, down): (Vec<_>, Vec<_>) = others.partition(|n| n.answers && !n.lost);
    let text = "no healthy standby: if the primary fails, the service goes down";
    (up.is_empty() && !down.is_empty()).then(|| (Kind::Standby, text.into()))
}

/// Checks whether the cluster time of service `id` disagrees with a majority of its nodes' clocks.
pub fn cluster_time(id: &str, status: Option<&ClockStatus>) -> Option<(Kind, String)> {
    let text = status?.error_text(&format!("pontoon service correct-clock {id}"))?;
    Some((Kind::Clock, text))
}

/// Combines the warnings about nodes that share a host into one condition.
pub fn hosts(shared: &[String]) -> Option<(Kind, String)> {
    (!shared.is_empty()).then(|| (Kind::Host, shared.join("; ")))
}

/// Tracks a service's alert conditions and which of them have been reported.
#[derive(Debug, Default)]
pub struct Record(BTreeMap<(Subject, Kind), Condition>);

#[derive(Debug)]
struct Condition {
    text: String,
    /// When `is_active` last changed.
    since: Instant,
    is_active: bool,
    is_reported: bool,
}

fn report(event: &str, subject: Subject, text: &str) -> Report {
    let mut details = Details::of(event);
    let Subject::Node(node) = subject else {
        return Report::new(text, details);
    };

    details.node = Some(node);
    Report::new(format!("node {node}: {text}"), details)
}

impl Record {
    /// Whether the condition is active on the node and has been reported.
    pub fn lasts(&self, node: u64, kind: Kind) -> bool {
        let condition = self.0.get(&(Subject::Node(node), kind));
        condition.is_some_and(|t| t.is_active && t.is_reported)
    }

    /// When the condition became active on the node, or `None` if it is not active.
    pub fn since(&self, node: u64, kind: Kind) -> Option<Instant> {
        let condition = self
            .0
            .get(&(Subject::Node(node), kind))
            .filter(|t| t.is_active)?;
        Some(condition.since)
    }

    /// Records the `current` conditions by subject and returns the events that are due. Subjects
    /// that are missing from `current` are forgotten.
    pub(crate) fn take_reports(
        &mut self,
        at: Instant,
        current: &BTreeMap<Subject, BTreeMap<Kind, String>>,
    ) -> Vec<Report> {
        let mut reports = Vec::new();
        self.0
            .retain(|(subject, _), _| current.contains_key(subject));

        for (subject, troubles) in current {
            for (kind, text) in troubles {
                let condition = self.0.entry((*subject, *kind)).or_insert(Condition {
                    text: String::new(),
                    since: at,
                    is_active: true,
                    is_reported: false,
                });
                if !condition.is_active {
                    (condition.is_active, condition.since) = (true, at);
                }
                condition.text.clone_from(text);

                if !condition.is_reported
                    && at.saturating_duration_since(condition.since) >= kind.alert_delay()
                {
                    condition.is_reported = true;
                    reports.push(report(PROBLEM, *subject, text));
                }
            }
        }

        self.0.retain(|(subject, kind), condition| {
            if current[subject].contains_key(kind) {
                return true;
            }
            if condition.is_active {
                (condition.is_active, condition.since) = (false, at);
            }

            let resolved = at.saturating_duration_since(condition.since) >= ALERT_DELAY;
            if resolved && condition.is_reported {
                let text = format!("resolved: {}", condition.text);
                reports.push(report(RESOLVED, *subject, &text));
            }
            condition.is_reported && !resolved
        });
        reports
    }
}

#[cfg(test)]
mod tests {
    use pontoon_control::planner::NodeStatus;

    use super::*;

    fn reply(state: &str, wall_ms: u64, sync_worst_us: u64) -> StatusReply {
        StatusReply {
            state: state.into(),
            wall_ms,
            sync_worst_us,
            ..StatusReply::default()
        }
    }

    impl Record {
        /// The texts of the events that are due.
        fn update(
            &mut self,
            at: Instant,
            current: &BTreeMap<Subject, BTreeMap<Kind, String>>,
        ) -> Vec<String> {
            let reports = self.take_reports(at, current);
            reports.into_iter().map(|report| report.text).collect()
        }
    }

    #[test]
    fn an_expiring_certificate_and_an_overdue_archive_are_reported() {
        let day = 24 * 3600;
        let ends = |s: u64| {
            let reply = StatusReply {
                certificate_ends_s: s,
                ..reply("running", 0, 0)
            };
            troubles(&reply, 1_000_000_000, 0)
        };
        assert!(ends(0).is_empty(), "no certificate");
        assert!(ends(1_000_000 + 15 * day).is_empty());
        assert!(ends(1_000_000 + 13 * day)[&Kind::Certificate].contains("312 hours"));
        assert!(ends(5)[&Kind::Certificate].contains("in 0 hours"));

        let minute = 60_000;
        assert!(archive(None, 0, 15 * minute).is_empty());
        assert!(archive(Some(10 * minute), 0, 25 * minute).is_empty());
        let late = archive(Some(10 * minute), 0, 26 * minute);
        assert!(late[&Kind::Archive].contains("16 minutes"), "{late:?}");

        let mut record = Record::default();
        let start = Instant::now();
        let current = BTreeMap::from([(Subject::Service, late)]);
        assert!(record.update(start, &current).is_empty());
        let reports = record.update(start + SERVICE_ALERT_DELAY, &current);
        assert_eq!(reports, ["the log has not been archived for 16 minutes"]);

        let resolved = BTreeMap::from([(Subject::Service, BTreeMap::new())]);
        assert!(
            record
                .update(start + SERVICE_ALERT_DELAY, &resolved)
                .is_empty()
        );
        let reports = record.update(start + SERVICE_ALERT_DELAY * 2, &resolved);
        assert_eq!(
            reports,
            ["resolved: the log has not been archived for 16 minutes"]
        );
    }

    #[test]
    fn a_single_point_of_failure_is_reported() {
        let node = |id| NodeStatus {
            id,
            voter: true,
            answers: true,
            ..NodeStatus::default()
        };
        let mut status = ServiceStatus {
            primary: Some(1),
            nodes: vec![node(1), node(2), node(3)],
            ..ServiceStatus::default()
        };

        status.nodes[1].answers = false;
        assert_eq!(standby(&status), None, "node 3 can be promoted");
        status.nodes[2].witness = true;
        let (kind, text) = standby(&status).unwrap();
        assert!(text.starts_with("no healthy standby"), "{text}");
        (status.nodes[1].answers, status.nodes[1].lost) = (true, true);
        assert!(standby(&status).is_some(), "the standby has lost its disk");
        status.nodes[1].voter = false;
        assert_eq!(standby(&status), None, "the first standby is still joining");

        // Service-level conditions, like node conditions, are reported only after a delay.
        assert_eq!(hosts(&[]), None);
        let shared = ["nodes 1 and 2 share the host a".to_string()];
        let conditions = BTreeMap::from([(kind, text.clone()), hosts(&shared).unwrap()]);
        let current = BTreeMap::from([(Subject::Service, conditions)]);
        let mut record = Record::default();
        let start = Instant::now();
        assert!(record.update(start, &current).is_empty());
        let reports = record.update(start + SERVICE_ALERT_DELAY, &current);
        assert_eq!(reports, [text, shared[0].clone()]);
    }

    #[test]
    fn a_healthy_node_has_no_conditions() {
        assert!(troubles(&reply("running", 5_000, 900_000), 5_900, 10_000).is_empty());
        assert!(troubles(&reply("loading", 0, 0), 1_700_000_000_000, 0).is_empty());
        let full = |used_memory, refuses_at| StatusReply {
            used_memory,
            refuses_at,
            ..reply("running", 0, 0)
        };
        assert!(troubles(&full(90_000, 100_000), 0, 0).is_empty());
        assert_eq!(troubles(&full(90_001, 100_000), 0, 0).len(), 1);
        assert!(
            troubles(&full(100_000, 0), 0, 0).is_empty(),
            "eviction is enabled"
        );
    }

    #[test]
    fn each_node_condition_is_detected() {
        let found = troubles(&reply("disk low", 10_000, 2_500_000), 4_000, 10_001);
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
        let behind = troubles(&reply("running", 1_000, 0), 3_001, 0);
        assert_eq!(behind[&Kind::Clock], "clock is 2 s behind the console's");
    }

    #[test]
    fn a_lasting_condition_is_reported_once_and_resolved_once() {
        let start = Instant::now();
        let at = |s: u64| start + Duration::from_secs(s);
        let unhealthy =
            BTreeMap::from([(Subject::Node(2), troubles(&reply("disk low", 0, 0), 0, 0))]);
        let healthy = BTreeMap::from([(Subject::Node(2), BTreeMap::new())]);
        let mut record = Record::default();

        assert!(record.update(at(0), &unhealthy).is_empty());
        assert!(
            record.update(at(4), &healthy).is_empty(),
            "too short to report"
        );
        assert!(record.update(at(10), &unhealthy).is_empty());
        assert!(!record.lasts(2, Kind::Disk));
        assert_eq!(
            record.update(at(15), &unhealthy),
            ["node 2: reported state: disk low"]
        );
        assert!(record.lasts(2, Kind::Disk) && !record.lasts(2, Kind::Silent));
        assert_eq!(record.since(2, Kind::Disk), Some(at(10)));
        assert!(
            record.update(at(30), &unhealthy).is_empty(),
            "already reported"
        );

        assert!(record.update(at(31), &healthy).is_empty());
        assert!(!record.lasts(2, Kind::Disk), "no longer active");
        assert_eq!(record.since(2, Kind::Disk), None);
        assert!(
            record.update(at(33), &unhealthy).is_empty(),
            "still the same"
        );

        assert!(record.update(at(40), &healthy).is_empty());
        assert_eq!(
            record.update(at(45), &healthy),
            ["node 2: resolved: reported state: disk low"]
        );
        assert!(record.update(at(50), &healthy).is_empty());
    }
}
