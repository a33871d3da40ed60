//! Raises `outage` events for the periods in which a service's nodes commit no writes.
//!
//! `observation` reads the nodes' statuses, `detector` finds the outages, and `interruptions`
//! limits the rate of events about short ones.
//!
//! Invariants:
//! - Each service is observed by a task of its own, because a reconciler can be blocked for the
//!   whole of an outage.
//! - The outage state is saved in the database, so a restart of the console neither reports the
//!   start of an outage twice nor fails to report its end.

mod detector;
mod interruptions;
mod observation;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use tokio::sync::watch;
use tokio::time::MissedTickBehavior;

use pontoon_admin_client::{Topology, Watcher};
use pontoon_console_provisioning::now_ms;
use pontoon_console_service_state::{EventLog, Services};
use pontoon_control::events::{Cause, OUTAGE};

use detector::{Detector, Record};
use observation::Observation;

const OBSERVATION_INTERVAL: Duration = Duration::from_millis(500);

/// Which outages a monitor reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    All,
    /// Only interruptions in which the primary closed its epoch. Used for services in Kubernetes,
    /// where the operator reports all other outages, because it can distinguish them from a network
    /// fault between the console and the cluster.
    ClosedEpochs,
}

/// The state in which the console expects a service to be.
#[derive(Clone)]
pub enum Expectation {
    /// The service should accept writes. Holds a live view of the nodes' statuses, or `None` while
    /// the console cannot watch the nodes.
    Running(Option<watch::Receiver<Topology>>),
    /// The service is being stopped for a restore that a user requested.
    Restoring,
    /// The service is powered off or being deleted.
    Off,
}

impl Expectation {
    pub fn running(watcher: Option<&Watcher>) -> Expectation {
        Expectation::Running(watcher.map(Watcher::view))
    }
}

/// A handle to the task that monitors one service's availability. Dropping it stops the task.
pub struct Monitor {
    expectation: watch::Sender<Expectation>,
    lacks_majority: Arc<AtomicBool>,
}

impl Monitor {
    pub fn start(
        services: Arc<Services>,
        events: Arc<EventLog>,
        id: String,
        scope: Scope,
    ) -> Monitor {
        let (expectation, expected) = watch::channel(Expectation::Running(None));
        let lacks_majority = Arc::<AtomicBool>::default();
        tokio::spawn(run(
            services,
            events,
            id,
            scope,
            expected,
            lacks_majority.clone(),
        ));
        Monitor {
            expectation,
            lacks_majority,
        }
    }

    /// Sets the state that the service should be in. Call this on every reconciliation pass, and
    /// before stopping the service, so that the stop is not reported as an outage.
    pub fn expect(&self, expectation: Expectation) {
        self.expectation.send_replace(expectation);
    }

    /// Whether the service is down for lack of a majority, even if a node claims to be its primary.
    pub fn lacks_majority(&self) -> bool {
        self.lacks_majority.load(Ordering::Relaxed)
    }
}

async fn run(
    services: Arc<Services>,
    events: Arc<EventLog>,
    id: String,
    scope: Scope,
    mut expected: watch::Receiver<Expectation>,
    lacks_majority: Arc<AtomicBool>,
) {
    let setting = format!("availability/{id}");
    let loaded = services
        .store
        .json::<Record>(&setting)
        .inspect_err(|error| {
            tracing::warn!(service = id, %error, "cannot load the outage record");
        });
    let mut saved = loaded.ok().flatten().unwrap_or_default();
    let mut detector = Detector::new(saved.clone(), scope, now_ms());

    let mut interval = tokio::time::interval(OBSERVATION_INTERVAL);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let is_tick = tokio::select! {
            biased;
            changed = expected.changed() => match changed {
                Ok(()) => false,
                Err(_) => return,
            },
            _ = interval.tick() => true,
        };

        // React at once to a requested stop and to the service's first primary. Waiting for the
        // next tick could miss either, if it lasts only briefly.
        let expectation = expected.borrow().clone();
        let reports = match expectation {
            Expectation::Running(_) if !is_tick && detector.has_seen_primary() => continue,
            Expectation::Running(view) => {
                let restart_ms = services.status_cache.last_restart_ms(&id);
                let observation = view.map(|view| Observation::of(&view.borrow(), Instant::now()));
                detector.observe(observation, restart_ms, now_ms())
            }
            Expectation::Restoring => detector.expect_stop(),
            Expectation::Off => detector.power_off(now_ms()),
        };

        let cause = detector.current_cause();
        lacks_majority.store(cause == Some(Cause::NoMajority), Ordering::Relaxed);
        for report in reports {
            events.note_report(&id, OUTAGE, report);
        }

        if detector.record != saved {
            saved = detector.record.clone();
            if let Err(error) = services.store.set_json(&setting, &saved) {
                tracing::warn!(service = id, %error, "cannot save the outage record");
            }
        }
    }
}

/// Describes the cause of an outage, as a clause for use in an event's text.
fn describe(cause: Cause) -> &'static str {
    match cause {
        Cause::NoMajority => "no majority of the nodes was reachable",
        Cause::NoPrimary => "no node was the primary",
        Cause::Unreachable => "no node was reachable",
        Cause::Stalled => {
            "the primary committed nothing; check for slow or full disks and long-running commands"
        }
        Cause::ClosedEpoch => {
            "the other nodes responded too late, so the primary closed its epoch and disconnected \
             waiting clients; check for an overloaded host or network"
        }
        Cause::Restart => "the primary restarted unexpectedly",
        Cause::Maintenance => "the console restarted the service's only node",
        Cause::Failover => "the primary failed",
        Cause::Gateway => "the gateway failed",
        Cause::Supervisor => "the supervisor was not running",
        Cause::Unobserved => {
            "the primary changed, restarted or closed its epoch while the console could not \
             observe it"
        }
    }
}
