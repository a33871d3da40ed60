//! Turns observations of a service's nodes into outage events. It uses no clock and no network.
//!
//! Invariants:
//! - A service is available while its primary's commit index advances, whatever its nodes claim.
//! - Time without a commit is measured as a number of observations, not by the clock, so a console
//!   that was itself stalled, or whose clock jumped, does not report an outage.
//! - No outage starts before a service first has a primary, or between a requested stop and the
//!   moment when it has a primary again.

use serde::{Deserialize, Serialize};

use pontoon_common::time::stamp;
use pontoon_console_service_state::Report;
use pontoon_control::events::{Cause, Details, OUTAGE, Outage, RESOLVED, Severity};

use super::interruptions::Interruptions;
use super::observation::{Observation, Position};
use super::{OBSERVATION_INTERVAL, Scope, describe};

const OBSERVATIONS_PER_SECOND: u32 = 1000 / OBSERVATION_INTERVAL.as_millis() as u32;
/// Number of consecutive observations without a commit that count as an interruption (a short
/// outage). Shorter gaps are normal, because nodes report their status only once a second.
const INTERRUPTION_THRESHOLD: u32 = 3 * OBSERVATIONS_PER_SECOND;
/// Number of consecutive observations without a commit after which an ongoing outage is reported.
/// By then the nodes' statuses show the cause.
const OUTAGE_THRESHOLD: u32 = 5 * OBSERVATIONS_PER_SECOND;
/// Replaces `OUTAGE_THRESHOLD` for `FLAPPING_PERIOD_MS` after an outage, so that the short outages
/// of a flapping service are summarized instead of reported one by one.
const FLAPPING_THRESHOLD: u32 = 15 * OBSERVATIONS_PER_SECOND;
const FLAPPING_PERIOD_MS: u64 = 10 * 60 * 1000;
/// How close to a requested restart an outage must start to be attributed to it.
const MAINTENANCE_WINDOW_MS: u64 = 5000;
/// How often `Record::available_ms` is updated while the service stays available.
const RECORD_INTERVAL_MS: u64 = 5 * 60 * 1000;

/// The state that survives a restart of the console, stored in the setting `availability/ID`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Record {
    /// The node ID and epoch of the last known primary; `None` if the service was stopped since.
    primary: Option<(u64, u64)>,
    /// A recent time at which `primary` was available, in Unix milliseconds.
    available_ms: i64,
    /// The ongoing outage: its start has been reported, but not yet its end.
    outage: Option<Outage>,
    interruptions: Interruptions,
}

/// The period since the last observed commit.
#[derive(Default)]
struct Gap {
    started_ms: i64,
    observations: u32,
    /// The reason why nothing is being committed, according to the latest observation.
    cause: Option<Cause>,
    /// Whether the console was not watching the nodes for part of this period.
    is_unobserved: bool,
    /// Whether this period began with a requested restart of the service's only node.
    is_planned: bool,
}

pub(super) struct Detector {
    pub record: Record,
    scope: Scope,
    position: Option<Position>,
    is_single_node: bool,
    gap: Gap,
    last_outage_ms: Option<i64>,
}

impl Detector {
    pub(super) fn new(record: Record, scope: Scope, now_ms: i64) -> Detector {
        Detector {
            record,
            scope,
            position: None,
            is_single_node: false,
            gap: Gap {
                started_ms: now_ms,
                is_unobserved: true,
                ..Gap::default()
            },
            last_outage_ms: None,
        }
    }

    /// Whether the service has had a primary since it was last stopped.
    pub(super) fn has_seen_primary(&self) -> bool {
        self.record.primary.is_some()
    }

    /// The current cause of the reported outage, if there is one.
    pub(super) fn current_cause(&self) -> Option<Cause> {
        self.record.outage.and(self.gap.cause)
    }

    /// Records that the console is stopping the service. A reported outage lasts until the service
    /// runs again.
    pub(super) fn expect_stop(&mut self) -> Vec<Report> {
        self.record.primary = None;
        self.record.interruptions.take_all()
    }

    /// Like [`Self::expect_stop`], for a service that stays stopped. Also ends any ongoing outage.
    pub(super) fn power_off(&mut self, now_ms: i64) -> Vec<Report> {
        let mut reports = self.expect_stop();
        reports.extend(self.end_outage("the service was powered off or deleted", now_ms));
        reports
    }

    /// Processes one observation, and returns the events that are due. `restart_ms` is when a
    /// restart was last requested.
    pub(super) fn observe(
        &mut self,
        observation: Option<Observation>,
        restart_ms: Option<i64>,
        now_ms: i64,
    ) -> Vec<Report> {
        let is_near = |at_ms: i64| at_ms.abs_diff(self.gap.started_ms) < MAINTENANCE_WINDOW_MS;
        self.gap.is_planned |= self.is_single_node && restart_ms.is_some_and(is_near);
        self.gap.is_unobserved |= observation.is_none();

        let observation = observation.unwrap_or_default();
        let previous = self.position;
        self.position = observation.primary.or(previous);
        let has_committed = previous.is_some() && previous != self.position;

        let report = match observation.primary {
            Some(primary) if has_committed || !self.has_seen_primary() => {
                self.close_gap(primary, &observation, now_ms)
            }
            _ => self.extend_gap(&observation, now_ms),
        };
        let mut reports = self.record.interruptions.take_due(now_ms);
        reports.extend(report);
        reports
    }

    /// Handles an observation without a new commit. Returns the event for the start of an outage
    /// once commits have been missing for long enough.
    fn extend_gap(&mut self, observation: &Observation, now_ms: i64) -> Option<Report> {
        let cause = if self.gap.is_planned {
            Cause::Maintenance
        } else {
            observation.cause()
        };
        self.gap.cause = Some(cause);
        self.gap.observations = self.gap.observations.saturating_add(1);

        let threshold = match self.last_outage_ms {
            Some(at_ms) if now_ms.abs_diff(at_ms) < FLAPPING_PERIOD_MS => FLAPPING_THRESHOLD,
            _ => OUTAGE_THRESHOLD,
        };
        let is_new = self.has_seen_primary() && self.record.outage.is_none();
        if !is_new || self.gap.observations < threshold || self.scope != Scope::All {
            return None;
        }

        let outage = Outage::since(self.gap.started_ms, cause);
        self.record.outage = Some(outage);
        Some(self.report_start(outage, &observation.unreachable))
    }

    fn report_start(&self, outage: Outage, unreachable: &[u64]) -> Report {
        let mut text = format!(
            "the service has been unavailable since {}{}: {}",
            stamp(outage.started_ms.cast_unsigned()),
            if self.gap.is_unobserved {
                " or earlier"
            } else {
                ""
            },
            describe(outage.cause)
        );
        if !unreachable.is_empty() {
            let nodes: Vec<String> = unreachable.iter().map(|id| format!("node {id}")).collect();
            text += &format!(" (unreachable: {})", nodes.join(", "));
        }

        let mut details = Details::of(OUTAGE).with_outage(outage);
        if outage.cause == Cause::Maintenance {
            details.severity = Severity::Warning;
        }
        Report::new(text, details)
    }

    /// Handles an observation that shows the service as available. Returns the event for the end of
    /// the reported outage, if there is one.
    fn close_gap(
        &mut self,
        primary: Position,
        observation: &Observation,
        now_ms: i64,
    ) -> Option<Report> {
        if self.record.outage.is_none()
            && let Some(cause) = self.interruption(primary, observation.primary_uptime_s, now_ms)
            && (self.scope == Scope::All || cause == Cause::ClosedEpoch)
        {
            let started_ms = match cause {
                Cause::Unobserved => self.record.available_ms,
                _ => self.gap.started_ms,
            };
            let outage = Outage::since(started_ms, cause).until(now_ms);
            self.record.interruptions.add(outage);
        }

        let current = Some((primary.node, primary.epoch));
        let is_old = now_ms.abs_diff(self.record.available_ms) >= RECORD_INTERVAL_MS;
        if self.record.primary != current || is_old {
            self.record.primary = current;
            self.record.available_ms = now_ms;
        }

        self.is_single_node = observation.voters == 1;
        self.gap = Gap {
            started_ms: now_ms,
            ..Gap::default()
        };
        self.end_outage("the service is available again", now_ms)
    }

    /// Returns the cause of the gap between commits that has just ended, if it counts as an
    /// interruption. The usual pause between two status reports does not count, nor does a quick
    /// change of primary, which is reported by a separate event.
    fn interruption(&self, primary: Position, uptime_s: u64, now_ms: i64) -> Option<Cause> {
        let (node, epoch) = self.record.primary?;
        let gap = &self.gap;
        if gap.is_unobserved {
            let has_changed = node != primary.node || epoch != primary.epoch;
            return has_changed.then_some(Cause::Unobserved);
        }

        let has_reopened = node == primary.node && epoch != primary.epoch;
        // Allow an extra second, because a status is observed up to one interval after it was sent.
        let has_restarted = uptime_s <= now_ms.abs_diff(gap.started_ms) / 1000 + 1;
        if has_reopened && gap.is_planned {
            Some(Cause::Maintenance)
        } else if has_reopened && has_restarted && term_of(epoch) != term_of(primary.epoch) {
            Some(Cause::Restart)
        } else if has_reopened && gap.observations < OUTAGE_THRESHOLD {
            Some(Cause::ClosedEpoch)
        } else {
            gap.cause
                .filter(|_| gap.observations >= INTERRUPTION_THRESHOLD)
        }
    }

    fn end_outage(&mut self, how: &str, now_ms: i64) -> Option<Report> {
        let outage = self.record.outage.take()?.until(now_ms);
        self.last_outage_ms = Some(now_ms);

        let text = format!(
            "resolved: {how} after an outage of {} s that started at {}: {}",
            (now_ms - outage.started_ms).max(0) / 1000,
            stamp(outage.started_ms.cast_unsigned()),
            describe(outage.cause)
        );
        Some(Report::new(text, Details::of(RESOLVED).with_outage(outage)))
    }
}

/// The Raft term in which an epoch was opened.
fn term_of(epoch: u64) -> u64 {
    epoch >> 16
}

#[cfg(test)]
mod tests {
    use pontoon_control::events::INTERRUPTION;

    use super::*;

    /// A simulated three-node service and the events raised for it. It starts with ten seconds of
    /// normal operation.
    struct Timeline {
        detector: Detector,
        now_ms: i64,
        primary: Position,
        uptime_s: u64,
        voters: usize,
        restart_ms: Option<i64>,
        reports: Vec<Report>,
    }

    impl Timeline {
        fn new(scope: Scope) -> Timeline {
            let mut timeline = Timeline {
                detector: Detector::new(Record::default(), scope, 0),
                now_ms: 0,
                primary: Position {
                    node: 1,
                    epoch: 1 << 16,
                    committed: 0,
                },
                uptime_s: 3600,
                voters: 3,
                restart_ms: None,
                reports: Vec::new(),
            };
            timeline.commit(10);
            timeline
        }

        fn run(&mut self, seconds: u32, commits: u64, unreachable: &[u64]) {
            for _ in 0..seconds * OBSERVATIONS_PER_SECOND {
                self.now_ms += OBSERVATION_INTERVAL.as_millis() as i64;
                self.primary.committed += commits;
                let observation = Observation {
                    primary: Some(self.primary),
                    primary_uptime_s: self.uptime_s,
                    voters: self.voters,
                    unreachable: unreachable.into(),
                };
                let due = self
                    .detector
                    .observe(Some(observation), self.restart_ms, self.now_ms);
                self.reports.extend(due);
            }
        }

        fn commit(&mut self, seconds: u32) {
            self.run(seconds, 1, &[]);
        }

        fn lose_majority(&mut self, seconds: u32) {
            self.run(seconds, 0, &[2, 3]);
        }

        fn restart_console(&mut self) {
            let saved = serde_json::to_string(&self.detector.record).unwrap();
            let record = serde_json::from_str(&saved).unwrap();
            self.detector = Detector::new(record, self.detector.scope, self.now_ms);
        }

        fn outages(&self) -> Vec<Outage> {
            self.reports
                .iter()
                .filter_map(|r| r.details.outage)
                .collect()
        }

        fn events(&self) -> Vec<(&str, Cause)> {
            let details = self.reports.iter().map(|report| &report.details);
            details
                .map(|d| (&*d.event, d.outage.unwrap().cause))
                .collect()
        }
    }

    #[test]
    fn an_outage_has_one_start_and_one_end_across_a_restart() {
        let mut t = Timeline::new(Scope::All);
        t.lose_majority(10);
        t.restart_console();
        t.lose_majority(10);
        t.primary.epoch += 1;
        t.commit(10);

        let outage = Outage::since(10_000, Cause::NoMajority);
        assert_eq!(t.outages(), [outage, outage.until(30_500)]);
    }

    #[test]
    fn a_day_of_closed_epochs_is_counted_in_few_events() {
        let mut t = Timeline::new(Scope::All);
        for _ in 0..8640 {
            t.primary.epoch += 1;
            t.commit(10);
        }
        t.restart_console();
        t.commit(2 * 3600);

        assert_eq!(t.events(), [(INTERRUPTION, Cause::ClosedEpoch); 30]);
        assert_eq!(t.outages().iter().map(|o| o.count).sum::<u32>(), 8640);
        assert_eq!(t.detector.record.interruptions, Interruptions::default());
    }

    #[test]
    fn a_flapping_service_is_summarized() {
        let mut t = Timeline::new(Scope::All);
        for _ in 0..50 {
            t.lose_majority(8);
            t.commit(2);
        }
        assert!(t.reports.len() < 10, "{:?}", t.events());

        t.lose_majority(20);
        assert_eq!(t.detector.current_cause(), Some(Cause::NoMajority));
    }

    #[test]
    fn a_crash_is_distinguished_from_a_requested_restart() {
        for (restart_ms, cause) in [(None, Cause::Restart), (Some(11_000), Cause::Maintenance)] {
            let mut t = Timeline::new(Scope::All);
            t.voters = 1;
            t.commit(1);

            t.restart_ms = restart_ms;
            t.uptime_s = 0;
            t.primary.epoch += 1 << 16;
            t.commit(10);
            assert_eq!(t.events(), [(INTERRUPTION, cause)]);
        }
    }

    #[test]
    fn a_failover_while_the_console_is_down_is_reported() {
        let mut t = Timeline::new(Scope::All);
        t.restart_console();
        t.primary.node = 2;
        t.commit(10);
        assert_eq!(t.events(), [(INTERRUPTION, Cause::Unobserved)]);
    }

    #[test]
    fn a_switchover_a_clock_jump_and_a_requested_stop_raise_nothing() {
        let mut t = Timeline::new(Scope::All);
        t.primary.node = 2;
        t.commit(1);
        t.now_ms += 3_600_000;
        t.run(1, 0, &[]);
        t.commit(1);

        assert!(t.detector.power_off(t.now_ms).is_empty());
        assert!((0..100).all(|_| t.detector.observe(None, None, t.now_ms).is_empty()));
        t.primary.epoch += 1 << 16;
        t.commit(10);
        assert_eq!(t.events(), []);
    }

    #[test]
    fn powering_off_ends_an_outage_and_a_restore_does_not() {
        let mut t = Timeline::new(Scope::All);
        t.lose_majority(10);
        assert!(t.detector.expect_stop().is_empty());
        assert_eq!(t.detector.power_off(t.now_ms)[0].details.event, RESOLVED);
    }

    #[test]
    fn in_kubernetes_only_closed_epochs_are_reported() {
        let mut t = Timeline::new(Scope::ClosedEpochs);
        t.lose_majority(20);
        for _ in 0..2 {
            t.primary.epoch += 1;
            t.commit(100);
        }
        assert_eq!(t.events(), [(INTERRUPTION, Cause::ClosedEpoch)]);
    }
}
