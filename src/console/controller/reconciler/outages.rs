//! Raises events for outages of a service's gateway and supervisor, which the nodes cannot report.
//!
//! Invariants:
//! - An outage raises one `problem` event when it is detected and one when it is over, however
//!   often the process restarts in between.
//! - The last observed state is saved in the database, so an outage that begins or ends while the
//!   console is down is reported when the console next starts.
//! - A stop that the console itself carries out does not count as an outage.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use futures_util::FutureExt;
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, ToSocketAddrs};
use tokio::task::JoinHandle;

use pontoon_admin_client::Topology;
use pontoon_console_provisioning::{Error, now_ms};
use pontoon_console_service_state::Report;
use pontoon_control::events::{Cause, Details, Outage, PROBLEM, RESOLVED};
use pontoon_control::model::DesiredState;
use pontoon_control::planner::Action;
use pontoon_supervisor::{Liveness, ProcessIdentity, SupervisorState};

use super::Reconciler;

/// How often the service endpoint is probed.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout for one probe of the service endpoint. It is shorter than the time for which a
/// gateway without a primary keeps a connection open, so such a gateway does not pass the probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the endpoint may fail its probes before that is reported.
const ALERT_DELAY: Duration = Duration::from_secs(3);
/// How long the supervisor or gateway must stay healthy, without restarting, before its outage is
/// reported as resolved.
const RESOLVE_DELAY: Duration = Duration::from_secs(2);

/// The result of probing the service endpoint.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Probe {
    Answered,
    /// The endpoint did not answer, but the primary did.
    Failed,
    /// There is no result yet, or the primary did not answer either.
    #[default]
    Unknown,
}

/// The last observed supervisor and gateway processes and their ongoing outages, stored in the
/// setting `outages/ID`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Record {
    /// The last known supervisor process; `None` once it has exited or the console has stopped it.
    supervisor: Option<ProcessIdentity>,
    /// The last known process of each gateway.
    gateways: Vec<Option<ProcessIdentity>>,
    /// Whether an outage of the supervisor has been reported and is still ongoing.
    supervisor_down: bool,
    /// Whether an outage of the gateway has been reported and is still ongoing.
    gateway_down: bool,
    /// The supervisor's outage, if it took the service endpoint down.
    supervisor_outage: Option<Outage>,
    /// The start time and cause of the gateway's ongoing outage. `None` if there is no outage, or
    /// if it was reported by an earlier release, which did not store these details.
    gateway_outage: Option<Outage>,
}

/// Turns observations of the supervisor and the gateways into outage events. It uses no clock and
/// no network.
#[derive(Debug, Default)]
struct Detector {
    record: Record,
    supervised_since: Option<Instant>,
    answering_since: Option<Instant>,
    failing_since: Option<Instant>,
}

/// Returns how long the condition `holds` has been true, tracking its start in `since`.
fn duration_held(since: &mut Option<Instant>, holds: bool, now: Instant) -> Duration {
    *since = holds.then(|| since.unwrap_or(now));
    since.map_or(Duration::ZERO, |since| now.duration_since(since))
}

/// Builds the event that resolves an outage. `healthy` is the time since the outage ended.
fn resolved(text: &str, outage: Option<Outage>, healthy: Duration, now_ms: i64) -> Report {
    let outage = outage.map(|outage| outage.until(now_ms - healthy.as_millis() as i64));
    Report::new(text, Details::of(RESOLVED).with_outage(outage))
}

impl Detector {
    /// Forgets the known processes, so that their exit is not reported as a crash. Outages that
    /// were already reported stay open until the service runs again.
    fn expect_stop(&mut self) {
        self.record.supervisor = None;
        self.record.gateways = Vec::new();
        self.supervised_since = None;
        self.answering_since = None;
        self.failing_since = None;
    }

    /// Processes one observation and probe result, and returns the events that are due.
    fn update(
        &mut self,
        liveness: &Liveness,
        probe: Probe,
        now: Instant,
        now_ms: i64,
    ) -> Vec<Report> {
        let mut events = self.check_supervisor(liveness, now, now_ms);
        if self.record.supervisor.is_some() && liveness.supervisor != SupervisorState::Changing {
            events.extend(self.check_gateways(liveness, probe, now, now_ms));
        }
        events
    }

    fn check_supervisor(&mut self, liveness: &Liveness, now: Instant, now_ms: i64) -> Vec<Report> {
        const CRASHED: &str = "the supervisor exited unexpectedly";
        let known = self.record.supervisor.clone();
        let has_gateway = liveness.gateways.iter().any(Option::is_some);
        let mut events = Vec::new();
        let mut problem = None;

        match &liveness.supervisor {
            SupervisorState::Changing => {}
            SupervisorState::Crashed => {
                self.expect_stop();
                problem = Some(if has_gateway {
                    format!("{CRASHED}; the service keeps running, and a new one is being started")
                } else {
                    format!(
                        "{CRASHED} and no gateway is running, so the service endpoint is down; \
                         both are being started"
                    )
                });
            }
            SupervisorState::Stopped => {
                self.expect_stop();
                problem = known.map(|_| {
                    "the supervisor was stopped outside the console, so the service is down; it \
                     is being started again"
                        .into()
                });
            }
            SupervisorState::Running {
                process,
                after_crash,
            } => {
                if known.as_ref() != Some(process) {
                    self.expect_stop();
                    self.record.supervisor = Some(process.clone());
                    let was_missed = known.is_some() && *after_crash;
                    problem = was_missed.then(|| format!("{CRASHED} and was started again"));
                }

                let healthy = duration_held(&mut self.supervised_since, true, now);
                if healthy >= RESOLVE_DELAY && std::mem::take(&mut self.record.supervisor_down) {
                    let text = "resolved: the supervisor is running again";
                    let outage = self.record.supervisor_outage.take();
                    events.push(resolved(text, outage, healthy, now_ms));
                }
            }
        }

        if let Some(text) = problem
            && !std::mem::replace(&mut self.record.supervisor_down, true)
        {
            let outage = (!has_gateway).then(|| Outage::since(now_ms, Cause::Supervisor));
            self.record.supervisor_outage = outage;
            events.push(Report::new(text, Details::of(PROBLEM).with_outage(outage)));
        }
        events
    }

    fn check_gateways(
        &mut self,
        liveness: &Liveness,
        probe: Probe,
        now: Instant,
        now_ms: i64,
    ) -> Option<Report> {
        let record = &mut self.record;
        // A changed gateway process means a crash, because a supervisor never restarts a running
        // gateway. The exception is a new supervisor, which replaces outdated gateways; that is
        // part of the supervisor outage that was already reported.
        let mut restarted = false;
        record.gateways.resize(liveness.gateways.len(), None);
        for (known, current) in record.gateways.iter_mut().zip(&liveness.gateways) {
            if current.is_some() {
                restarted |= known.is_some() && known != current && !record.supervisor_down;
                known.clone_from(current);
            }
        }

        let is_missing = liveness.gateways.iter().any(Option::is_none);
        let fails = probe == Probe::Failed || is_missing && probe != Probe::Unknown;
        let answers = probe == Probe::Answered && !is_missing && !restarted;
        let failing = duration_held(&mut self.failing_since, fails, now);
        let answering = duration_held(&mut self.answering_since, answers, now);

        if record.gateway_down {
            record.gateway_down = answering < RESOLVE_DELAY;
            let text = "resolved: the gateway is running, and the service endpoint answers again";
            return (!record.gateway_down)
                .then(|| resolved(text, record.gateway_outage.take(), answering, now_ms));
        }

        let text = if restarted {
            "the gateway exited unexpectedly and was restarted; clients may have been disconnected"
        } else if failing < ALERT_DELAY {
            return None;
        } else if is_missing {
            "the gateway exited and does not start again, so clients cannot connect to the \
             service endpoint; see the logs in the service's directory `gateway`"
        } else {
            "the service endpoint does not answer, although the primary does; kill the gateway, \
             which the supervisor then restarts, or power the service off and on"
        };

        let outage = Outage::since(now_ms - failing.as_millis() as i64, Cause::Gateway);
        record.gateway_down = true;
        record.gateway_outage = Some(outage);
        Some(Report::new(text, Details::of(PROBLEM).with_outage(outage)))
    }
}

/// Probes the endpoint in the background, so that a hung gateway does not delay the reconciler.
#[derive(Default)]
struct Prober {
    last: Probe,
    running: Option<JoinHandle<Probe>>,
    started: Option<Instant>,
}

impl Prober {
    /// Returns the latest result, and starts the next probe if it is due.
    fn poll(&mut self, endpoint: SocketAddr, primary: &str) -> Probe {
        if let Some(task) = &mut self.running
            && let Some(result) = task.now_or_never()
        {
            (self.last, self.running) = (result.unwrap_or_default(), None);
        }
        if self.running.is_none() && self.started.is_none_or(|at| at.elapsed() >= PROBE_INTERVAL) {
            self.started = Some(Instant::now());
            self.running = Some(tokio::spawn(probe(endpoint, primary.to_string())));
        }
        self.last
    }
}

async fn probe(endpoint: SocketAddr, primary: String) -> Probe {
    if hangs_up(endpoint).await {
        Probe::Answered
    } else if hangs_up(primary).await {
        Probe::Failed
    } else {
        Probe::Unknown
    }
}

/// Sends plain text to `addr`, and returns whether the peer closes the connection. A live node
/// closes any connection that does not start with a TLS handshake, so this probe needs no password
/// and works regardless of the allow-list.
async fn hangs_up(addr: impl ToSocketAddrs) -> bool {
    let closed = async {
        let mut tcp = TcpStream::connect(addr).await.ok()?;
        let _ = tcp.write_all(b"PING\r\n").await;
        tcp.read_u8().await.err()
    };
    matches!(
        tokio::time::timeout(PROBE_TIMEOUT, closed).await,
        Ok(Some(_))
    )
}

/// The outage monitor of one service.
#[derive(Default)]
pub(super) struct Monitor {
    detector: Detector,
    prober: Prober,
    /// The detector's state as last saved in the database; `None` until it has been loaded.
    saved: Option<Record>,
}

impl Monitor {
    /// Whether the service endpoint has a reported outage and still fails.
    pub(super) fn is_endpoint_down(&self) -> bool {
        self.detector.record.gateway_down && self.detector.failing_since.is_some()
    }
}

impl Reconciler {
    /// Raises events for outages of the gateway and the supervisor. Call this before carrying out
    /// `action`, which may start or stop those processes.
    pub(super) fn note_outages(&mut self, view: &Topology, action: Option<&Action>) {
        let checked = self.check_outages(view, action).map_err(Error::from);
        self.debug_once("cannot check the gateway and the supervisor", checked);
    }

    fn check_outages(&mut self, view: &Topology, action: Option<&Action>) -> anyhow::Result<()> {
        let context = &self.context;
        let id = &self.service.id;
        let monitor = &mut self.outages;
        let Some(liveness) = context.services.provider.liveness(id) else {
            return Ok(());
        };

        let setting = format!("outages/{id}");
        if monitor.saved.is_none() {
            let text = context.store.setting(&setting)?.unwrap_or_default();
            monitor.detector.record = serde_json::from_str(&text).unwrap_or_default();
            monitor.saved = Some(monitor.detector.record.clone());
        }

        if self.service.wanted != DesiredState::On || action == Some(&Action::Restore) {
            monitor.prober = Prober::default();
            monitor.detector.expect_stop();
        } else {
            let probe = if let Some((_, primary)) = view.target() {
                monitor.prober.poll(liveness.endpoint, primary)
            } else {
                monitor.prober = Prober::default();
                Probe::Unknown
            };
            let detector = &mut monitor.detector;
            for report in detector.update(&liveness, probe, Instant::now(), now_ms()) {
                context.events.note_report(id, PROBLEM, report);
            }
        }

        let record = &monitor.detector.record;
        if monitor.saved.as_ref() != Some(record) {
            context
                .store
                .set(&setting, &serde_json::to_string(record)?)?;
            monitor.saved = Some(record.clone());
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::Probe::{Answered, Failed, Unknown};
    use super::SupervisorState::{Changing, Crashed, Stopped};
    use super::*;

    fn process(pid: u32) -> ProcessIdentity {
        serde_json::from_value(serde_json::json!({"pid": pid, "started": 1, "boot": "b"})).unwrap()
    }

    fn running(pid: u32, after_crash: bool) -> SupervisorState {
        let process = process(pid);
        SupervisorState::Running {
            process,
            after_crash,
        }
    }

    /// A detector with a simulated clock, which advances by one second per observation.
    struct Timeline(Detector, Instant);

    impl Timeline {
        /// Starts with a healthy service whose supervisor has PID 1 and whose gateway has PID 10.
        fn new() -> Timeline {
            let mut timeline = Timeline(Detector::default(), Instant::now());
            timeline.expect(Stopped, None, Unknown, &[]);
            timeline.expect(running(1, false), Some(10), Answered, &[]);
            timeline
        }

        fn step(
            &mut self,
            state: SupervisorState,
            gateway: Option<u32>,
            probe: Probe,
        ) -> Vec<String> {
            self.1 += Duration::from_secs(1);
            let liveness = Liveness {
                supervisor: state,
                gateways: vec![gateway.map(process)],
                endpoint: ([127, 0, 0, 1], 7100).into(),
            };
            let reports = self.0.update(&liveness, probe, self.1, 0);
            reports.into_iter().map(|report| report.text).collect()
        }

        /// Observes the same state for ten seconds, and checks that the raised events begin with
        /// the prefixes in `starts`.
        #[track_caller]
        fn expect(
            &mut self,
            state: SupervisorState,
            gateway: Option<u32>,
            probe: Probe,
            starts: &[&str],
        ) {
            let steps = (0..10).flat_map(|_| self.step(state.clone(), gateway, probe));
            let events: Vec<String> = steps.collect();
            assert_eq!(events.len(), starts.len(), "{events:?}");
            for (event, start) in events.iter().zip(starts) {
                assert!(event.starts_with(start), "{events:?}");
            }
        }

        fn restart_console(&mut self) {
            let saved = serde_json::to_string(&self.0.record).unwrap();
            self.0 = Detector {
                record: serde_json::from_str(&saved).unwrap(),
                ..Detector::default()
            };
        }
    }

    #[test]
    fn a_gateway_that_keeps_crashing_is_one_outage() {
        let mut t = Timeline::new();
        let events: Vec<_> = (11..30)
            .flat_map(|pid| t.step(running(1, false), Some(pid), Answered))
            .collect();
        assert!(
            matches!(&events[..], [one] if one.contains("was restarted")),
            "{events:?}"
        );

        t.restart_console();
        t.expect(
            running(1, false),
            Some(29),
            Answered,
            &["resolved: the gateway"],
        );

        t.restart_console();
        let both = ["the gateway exited unexpectedly", "resolved: the gateway"];
        t.expect(running(1, false), Some(30), Answered, &both);
    }

    #[test]
    fn a_dead_endpoint_is_reported_only_while_the_primary_answers() {
        let mut t = Timeline::new();
        let up = || running(1, false);
        assert!(t.step(up(), Some(10), Failed).is_empty());
        t.expect(up(), Some(10), Unknown, &[]);
        t.expect(
            up(),
            Some(10),
            Failed,
            &["the service endpoint does not answer"],
        );
        t.expect(up(), Some(10), Unknown, &[]);
        t.expect(up(), Some(10), Answered, &["resolved: the gateway"]);

        t.expect(
            up(),
            None,
            Failed,
            &["the gateway exited and does not start"],
        );
        t.expect(up(), Some(11), Answered, &["resolved: the gateway"]);
    }

    #[test]
    fn a_supervisor_that_exits_is_reported_once_whoever_starts_the_next() {
        const OVER: &str = "resolved: the supervisor";
        let mut t = Timeline::new();
        t.expect(
            Crashed,
            Some(10),
            Unknown,
            &["the supervisor exited unexpectedly; the service keeps"],
        );
        t.restart_console();
        t.expect(Crashed, None, Unknown, &[]);
        t.expect(running(2, true), Some(11), Answered, &[OVER]);

        t.restart_console();
        let both = ["the supervisor exited unexpectedly and was started", OVER];
        t.expect(running(3, true), Some(12), Answered, &both);

        t.expect(
            Stopped,
            None,
            Unknown,
            &["the supervisor was stopped outside"],
        );
        t.expect(running(4, false), Some(13), Answered, &[OVER]);

        // Simulate a console without a saved outage record, such as one that was just upgraded.
        t.0 = Detector::default();
        t.expect(
            Crashed,
            None,
            Unknown,
            &["the supervisor exited unexpectedly and no gateway"],
        );
    }

    #[test]
    fn planned_stops_raise_nothing() {
        let mut t = Timeline::new();
        t.0.expect_stop();
        t.restart_console();
        t.expect(Changing, None, Unknown, &[]);
        t.expect(Stopped, None, Unknown, &[]);
        t.expect(running(2, false), None, Unknown, &[]);
        t.expect(running(2, false), Some(11), Answered, &[]);
        // An administrator cleanly restarts a supervisor together with the console that it runs.
        t.restart_console();
        t.expect(running(3, false), Some(12), Answered, &[]);
    }

    #[tokio::test]
    async fn a_probe_blames_the_endpoint_only_if_the_primary_answers() {
        // A dedicated address keeps other tests from reusing the closed port.
        let bind = || TcpListener::bind("127.0.0.7:0");
        let alive = bind().await.unwrap();
        let hung = bind().await.unwrap();
        let alive_at = alive.local_addr().unwrap();
        let hung_at = hung.local_addr().unwrap();
        let closed_at = bind().await.unwrap().local_addr().unwrap();
        tokio::spawn(async move { while alive.accept().await.is_ok() {} });

        let results = tokio::join!(
            probe(alive_at, closed_at.to_string()),
            probe(hung_at, alive_at.to_string()),
            probe(closed_at, alive_at.to_string()),
            probe(closed_at, hung_at.to_string()),
        );
        assert_eq!(results, (Answered, Failed, Failed, Unknown));
    }
}
